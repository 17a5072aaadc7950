"""Members that do not know the job's state: about to, or never more."""

import msgspec
import pytest

from greedw_p2p.ids import Ballot, EntryIndex, StateDigest
from greedw_p2p.limits import TICK_US
from greedw_p2p.log.entry import Entry
from greedw_p2p.node import effects, events
from greedw_p2p.wire.messages import Accept, Ack, Commit, Prepare, Promise
from tests.node.voters import SECOND_US, Voter, answers, heartbeat, waiting_voter

COMPUTED = StateDigest(b"computed here...")


def change_after(voter: Voter, committed: Entry, state: StateDigest) -> Accept:
    """Return a change of the config right after a round, which names a state."""
    entry = msgspec.structs.replace(
        voter.config_entry(),
        index=EntryIndex(committed.index + 1),
        previous=committed.id(),
        state=state,
        job=committed.job,
    )
    return Accept(voter.accept.ballot, entry, voter.leader.node)


@pytest.mark.parametrize("is_right", [True, False])
def test_change_is_voted_for_when_the_state_that_it_names_is_known_here(is_right: bool) -> None:
    voter = waiting_voter()
    voter.tell(voter.accept)
    voter.tell(Commit(voter.round))
    named = COMPUTED if is_right else StateDigest(b"of a flipped bit")
    assert not answers(voter.tell(change_after(voter, voter.round, named)), Ack)
    applied = events.StateApplied(voter.round.id(), COMPUTED)
    assert bool(answers(voter.node.handle(applied, voter.now_us), Ack)) == is_right


def test_change_is_voted_for_at_once_where_the_worker_is_lost(voter: Voter) -> None:
    voter.tell(voter.accept)
    voter.tell(Commit(voter.round))
    assert voter.round.job is not None
    lost = events.WorkerLost(voter.round.job.spec.id, "worker died: signal 9")
    voter.node.handle(lost, voter.now_us)
    told = voter.tell(change_after(voter, voter.round, COMPUTED))
    assert answers(told, Ack)


def test_of_two_that_cannot_compute_one_gives_the_other_time_for_its_ballot(voter: Voter) -> None:
    job = voter.job_before.spec.id
    voter.node.handle(events.WorkerFailed(job, "worker died: signal 9"), voter.now_us)
    told = pass_time(voter, 2 * SECOND_US)
    assert answers(told, Prepare), "it takes the place of a leader that cannot compute"
    higher = Ballot(7, voter.leader.node)
    told = voter.tell(Prepare(voter.round.index, voter.round.previous, higher))
    told += pass_time(voter, TICK_US)
    assert [p.ballot for p in answers(told, Promise)] == [higher]
    assert not answers(told, Prepare)
    assert answers(pass_time(voter, 3 * SECOND_US), Prepare), "nothing has come of it"


def pass_time(voter: Voter, duration_us: int) -> list[effects.Effect]:
    """Let time pass, while the others say that they are there, and cannot compute."""
    told: list[effects.Effect] = []
    for _ in range(duration_us // TICK_US):
        voter.now_us += TICK_US
        for member in (voter.leader, voter.other):
            told += voter.tell(heartbeat(voter), member)
        told += voter.node.handle(events.Ticked(0), voter.now_us)
    return told
