"""A voter waits for a result while it may still arrive, and otherwise fetches it."""

import msgspec

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.consensus.attempt_plan import plan_attempt
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.ids import (
    Ballot,
    ContentDigest,
    EntryIndex,
    StateDigest,
)
from greedw_p2p.wire.messages import (
    Accept,
    Ack,
    Commit,
    Prepare,
    Start,
)
from tests.cluster.node.voters import SECOND_US, Voter, answers, heartbeat


def test_accepted_result_is_kept_when_higher_ballot_starts_another_attempt(
    voter: Voter,
) -> None:
    voter.deliver(voter.accept)
    voter.deliver(start_of_another_attempt(voter))
    ballot = Ballot(2, voter.leader.node)
    voter.deliver(Prepare(voter.round.index, voter.round.previous, ballot))
    again = Accept(ballot, voter.round, voter.leader.node)
    emitted = voter.deliver(again)
    assert len(answers(emitted, Ack)) == 1
    assert not any(isinstance(e, effects.FetchResult | effects.ApplyResult) for e in emitted)


def test_unaccepted_result_is_fetched_after_another_attempt_starts(
    voter: Voter,
) -> None:
    emitted = voter.deliver(start_of_another_attempt(voter))
    assert [type(e) for e in emitted if isinstance(e, effects.BeginAttempt)] == [
        effects.BeginAttempt
    ]
    ballot = Ballot(2, voter.leader.node)
    voter.deliver(Prepare(voter.round.index, voter.round.previous, ballot))
    emitted = voter.deliver(Accept(ballot, voter.round, voter.leader.node))
    assert answers(emitted, Ack) == []
    assert [e.digest for e in emitted if isinstance(e, effects.FetchResult)] == [voter.round.result]
    assert any(isinstance(e, effects.CancelAttempt) for e in emitted)


def test_result_is_fetched_only_after_its_transfer_stalls(
    voter: Voter,
) -> None:
    voter.deliver(start_of_another_attempt(voter))
    ballot = Ballot(1, voter.leader.node)
    voter.deliver(Prepare(voter.round.index, voter.round.previous, ballot))
    emitted = voter.deliver(Accept(ballot, voter.round, voter.leader.node))
    quarter_us, reachable = SECOND_US // 4, (voter.leader.node, voter.other.node)
    for tick in range(1, 100):
        emitted += voter.node.handle(
            events.Ticked(0, tick, reachable), voter.now_us + tick * quarter_us
        )
    assert fetches(emitted) == []
    for tick in range(100, 130):
        emitted += voter.node.handle(
            events.Ticked(0, 99, reachable), voter.now_us + tick * quarter_us
        )
    assert [fetch.digest for fetch in fetches(emitted)][:1] == [voter.round.result]


def test_result_is_fetched_from_another_member_when_holder_is_silent(voter: Voter) -> None:
    emitted = accept_after_another_attempt(voter)
    for tick in range(1, 7):
        reachable = events.Ticked(0, 0, (voter.other.node,))
        emitted += voter.node.handle(reachable, voter.now_us + tick * SECOND_US // 4)
    assert [fetch.holder for fetch in fetches(emitted)] == [voter.leader.node, voter.other.node]


def test_result_is_fetched_from_another_member_when_holder_cannot_reach_this_node(
    voter: Voter,
) -> None:
    emitted = accept_after_another_attempt(voter)
    for _ in range(6):
        voter.now_us += SECOND_US // 4
        one_way = msgspec.structs.replace(heartbeat(voter), unreachable=(voter.me.node,))
        emitted += voter.deliver(one_way) + voter.deliver(heartbeat(voter), voter.other)
        emitted += voter.node.handle(events.Ticked(0), voter.now_us)
    assert [fetch.holder for fetch in fetches(emitted)] == [voter.leader.node, voter.other.node]


def accept_after_another_attempt(voter: Voter) -> list[effects.Effect]:
    """Send the round's ACCEPT to a voter that is in an attempt with a different ballot."""
    voter.deliver(start_of_another_attempt(voter))
    ballot = Ballot(2, voter.leader.node)
    voter.deliver(Prepare(voter.round.index, voter.round.previous, ballot))
    return voter.deliver(Accept(ballot, voter.round, voter.leader.node))


def start_of_another_attempt(voter: Voter) -> Start:
    """Return the leader's START for the round, without the third member as a participant."""
    plain = Start(
        voter.round.index,
        voter.round.previous,
        Ballot(1, voter.leader.node),
        EntryKind.ROUND,
        (voter.me, voter.leader),
        (tuple(sorted((voter.me, voter.leader, voter.other))),),
        (),
        False,
        b"",
        b"",
    )
    plan = plan_attempt(voter.view, voter.job_before, plain)
    return msgspec.structs.replace(plain, view=plan.view_digest, plan=plan.digest())


def test_failed_fetch_is_retried_after_late_start_for_the_same_ballot(
    voter: Voter,
) -> None:
    voter.node.handle(events.PeerDisconnected(voter.other, "gone"), voter.now_us)
    first = msgspec.structs.replace(voter.round, leader=voter.leader.node)
    voter.deliver(Commit(first))
    state = StateDigest(b"s" * 16)
    voter.node.handle(events.StateApplied(first.id(), state), voter.now_us)
    job = first.job
    assert job is not None
    after = msgspec.structs.replace(
        first,
        index=EntryIndex(first.index + 1),
        previous=first.id(),
        state=state,
        result=ContentDigest(b"x" * 16),
        job=msgspec.structs.replace(job, next_round=job.next_round + 1),
    )
    (fetch,) = fetches(voter.deliver(Commit(after)))
    # The leader's START was still in flight when another member reported the outcome.
    start = Start(
        index=after.index,
        previous=after.previous,
        ballot=Ballot(0, voter.leader.node),
        kind=EntryKind.ROUND,
        participants=tuple(sorted((voter.me, voter.leader, voter.other))),
        earlier_participants=(),
        avoid=(),
        star=False,
        view=b"",
        plan=b"",
    )
    plan = plan_attempt(voter.view, job, start)
    started = voter.deliver(
        msgspec.structs.replace(start, view=plan.view_digest, plan=plan.digest())
    )
    assert any(isinstance(e, effects.BeginAttempt) for e in started)
    failed = events.ResultNotFetched(fetch.index, fetch.digest, fetch.holder, "it is gone")
    emitted = voter.node.handle(failed, voter.now_us)
    for tick in range(1, 40):
        at_us = voter.now_us + tick * SECOND_US // 4
        emitted += voter.node.handle(events.Ticked(0, 0, (voter.leader.node,)), at_us)
    assert [again.digest for again in fetches(emitted)][:1] == [after.result]


def test_speculating_on_another_result_discards_the_previous_result(
    voter: Voter,
) -> None:
    one = voter.round
    other = msgspec.structs.replace(one, result=ContentDigest(b"x" * 16))
    entry = OpenEntry.after(Ledger.founded(voter.lineage, one.config), voter.me)
    entry.held_results |= {one.result, other.result}
    entry.keep(one)
    assert entry.holds(one)
    entry.keep(other)
    assert (entry.holds(one), entry.holds(other)) == (False, True)


def test_result_of_another_ballot_is_fetched_immediately_if_own_attempt_has_finished(
    voter: Voter,
) -> None:
    start = start_of_another_attempt(voter)
    voter.deliver(start)
    assert voter.round.outcome is not None
    finished = events.AttemptFinished(
        start.index, start.ballot, ContentDigest(b"y" * 16), voter.round.outcome
    )
    voter.node.handle(finished, voter.now_us)
    emitted = voter.deliver(Commit(voter.round))
    assert [fetch.digest for fetch in fetches(emitted)] == [voter.round.result]


def fetches(emitted: list[effects.Effect]) -> list[effects.FetchResult]:
    return [effect for effect in emitted if isinstance(effect, effects.FetchResult)]
