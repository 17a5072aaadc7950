"""Voting by members that lack the job's current state, temporarily or permanently."""

import msgspec
import pytest

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.ids import Ballot, EntryIndex, StateDigest
from greedw_p2p.limits import TICK_US
from greedw_p2p.wire.messages import Accept, Ack, Commit, Prepare, Promise
from tests.cluster.node.voters import SECOND_US, Voter, answers, heartbeat, waiting_voter

COMPUTED = StateDigest(b"computed here...")


def change_after(voter: Voter, committed: Entry, state: StateDigest) -> Accept:
    """Return the ACCEPT of a config change that follows a round and names ``state``."""
    entry = msgspec.structs.replace(
        voter.config_entry(),
        index=EntryIndex(committed.index + 1),
        previous=committed.id(),
        state=state,
        job=committed.job,
    )
    return Accept(voter.accept.ballot, entry, voter.leader.node)


@pytest.mark.parametrize("is_right", [True, False])
def test_config_change_gets_vote_once_its_state_digest_matches_local_state(is_right: bool) -> None:
    voter = waiting_voter()
    voter.deliver(voter.accept)
    voter.deliver(Commit(voter.round))
    named = COMPUTED if is_right else StateDigest(b"of a flipped bit")
    assert not answers(voter.deliver(change_after(voter, voter.round, named)), Ack)
    applied = events.StateApplied(voter.round.id(), COMPUTED)
    assert bool(answers(voter.node.handle(applied, voter.now_us), Ack)) == is_right


def test_config_change_gets_vote_immediately_when_worker_is_lost(voter: Voter) -> None:
    voter.deliver(voter.accept)
    voter.deliver(Commit(voter.round))
    assert voter.round.job is not None
    lost = events.WorkerLost(voter.round.job.spec.id, "worker died: signal 9")
    voter.node.handle(lost, voter.now_us)
    emitted = voter.deliver(change_after(voter, voter.round, COMPUTED))
    assert answers(emitted, Ack)


def test_member_without_worker_waits_for_higher_ballot_before_retrying_takeover(
    voter: Voter,
) -> None:
    job = voter.job_before.spec.id
    voter.node.handle(events.WorkerFailed(job, "worker died: signal 9"), voter.now_us)
    emitted = pass_time(voter, 2 * SECOND_US)
    assert answers(emitted, Prepare), "it must try to replace a leader that cannot compute"
    higher = Ballot(7, voter.leader.node)
    emitted = voter.deliver(Prepare(voter.round.index, voter.round.previous, higher))
    emitted += pass_time(voter, TICK_US)
    assert [p.ballot for p in answers(emitted, Promise)] == [higher]
    assert not answers(emitted, Prepare)
    assert answers(pass_time(voter, 3 * SECOND_US), Prepare), "the higher ballot has timed out"


def pass_time(voter: Voter, duration_us: int) -> list[effects.Effect]:
    """Advance time while the other members send heartbeats saying that they cannot compute."""
    emitted: list[effects.Effect] = []
    for _ in range(duration_us // TICK_US):
        voter.now_us += TICK_US
        for member in (voter.leader, voter.other):
            emitted += voter.deliver(heartbeat(voter), member)
        emitted += voter.node.handle(events.Ticked(0), voter.now_us)
    return emitted
