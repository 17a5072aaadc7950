"""One voter's replies to handcrafted messages, for rules that a correct cluster rarely hits."""

import msgspec
import pytest

from greedw_p2p.cluster.log.durable import AcceptedConfig
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.ids import (
    Ballot,
    ContentDigest,
    EntryId,
    EntryIndex,
    Incarnation,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.limits import TICK_US
from greedw_p2p.reduction.parts import Contribution, MetricSums
from greedw_p2p.wire.messages import (
    Accept,
    Ack,
    AttemptFailureReport,
    Commit,
    Nack,
    Prepare,
    Promise,
    Start,
)
from tests.cluster.node.voters import SECOND_US, Voter, answers, heartbeat, waiting_voter


def test_round_with_result_is_acknowledged_and_applied_speculatively_but_not_adopted(
    voter: Voter,
) -> None:
    emitted = voter.deliver(voter.accept)
    assert [type(e).__name__ for e in emitted] == ["ApplyResult", "Send"]
    assert answers(emitted, Ack) == [
        Ack(
            voter.round.index,
            voter.round.previous,
            voter.accept.ballot,
            voter.round.id(),
            voter.round.state,
        )
    ]


def test_state_of_chosen_round_is_adopted_before_commit_is_reported(voter: Voter) -> None:
    voter.deliver(voter.accept)
    emitted = voter.deliver(Commit(voter.round))
    kinds = [type(e).__name__ for e in emitted]
    assert kinds.index("CommitResult") < kinds.index("Committed")


def test_state_of_an_accepted_round_is_dropped_when_another_entry_is_chosen(voter: Voter) -> None:
    voter.deliver(voter.accept)
    emitted = voter.deliver(Commit(voter.config_entry()))
    assert any(isinstance(e, effects.Committed) for e in emitted)
    assert not any(isinstance(e, effects.CommitResult) for e in emitted)


def test_round_is_not_acknowledged_without_its_result(voter: Voter) -> None:
    other = msgspec.structs.replace(voter.round, result=ContentDigest(b"x" * 16))
    emitted = voter.deliver(msgspec.structs.replace(voter.accept, entry=other))
    assert answers(emitted, Ack) == []


def test_config_change_is_persisted_before_it_is_acknowledged(voter: Voter) -> None:
    entry = voter.config_entry()
    emitted = voter.deliver(msgspec.structs.replace(voter.accept, entry=entry))
    assert [type(e).__name__ for e in emitted] == ["Persist", "Send"]
    persist = emitted[0]
    assert isinstance(persist, effects.Persist)
    assert persist.durable.accepted == AcceptedConfig(
        entry.index, voter.accept.ballot, entry.config
    )


def test_entry_with_nan_loss_is_not_acknowledged(voter: Voter) -> None:
    assert voter.round.outcome is not None
    outcome = msgspec.structs.replace(voter.round.outcome, loss_sum=float("nan"))
    other = msgspec.structs.replace(voter.round, outcome=outcome)
    assert voter.deliver(msgspec.structs.replace(voter.accept, entry=other)) == []


def notes(emitted: list[effects.Effect]) -> list[str]:
    return [e.event for e in emitted if isinstance(e, effects.Note)]


def test_round_with_different_state_digest_gets_no_vote_and_local_state_is_kept(
    voter: Voter,
) -> None:
    emitted = voter.deliver_accept(state=StateDigest(b"y" * 16))
    assert emitted == []
    assert answers(voter.deliver(voter.accept), Ack) != []


def test_chosen_round_with_different_state_digest_commits_and_discards_local_state(
    voter: Voter,
) -> None:
    emitted = voter.deliver(
        Commit(msgspec.structs.replace(voter.round, state=StateDigest(b"y" * 16)))
    )
    assert "replica diverged" in notes(emitted)
    assert any(isinstance(e, effects.Committed) for e in emitted)
    assert any(isinstance(e, effects.LoadJob) for e in emitted)
    assert not any(isinstance(e, effects.ApplyResult | effects.Stopped) for e in emitted)


@pytest.mark.parametrize("others_have_it", [True, False])
def test_proposer_state_wins_after_timeout_unless_local_state_has_a_quorum(
    voter: Voter, *, others_have_it: bool
) -> None:
    """The third member reports either this node's state or no state."""
    emitted = voter.deliver_accept(state=StateDigest(b"y" * 16))
    peers = voter.node._context.peers  # pyright: ignore[reportPrivateUsage]
    seconds = 0
    while "replica diverged" not in notes(emitted) and seconds < 15:
        voter.now_us += SECOND_US
        seconds += 1
        for sender in (voter.leader, voter.other):
            peer = peers.get(sender)
            assert peer is not None
            assert peer.heartbeat is not None
            has_it = others_have_it and sender == voter.other
            heartbeat = msgspec.structs.replace(
                peer.heartbeat,
                committed=EntryIndex(voter.round.index - 1),
                entry_id=voter.round.previous,
                state=voter.round.state if has_it else StateDigest(b""),
                echo_us=voter.now_us,
            )
            voter.deliver(heartbeat, sender)
        emitted = voter.node.handle(events.Ticked(0, 0, ()), voter.now_us)
    assert seconds == (15 if others_have_it else 6)


def test_entry_on_another_history_stops_the_node(voter: Voter) -> None:
    other = msgspec.structs.replace(voter.round, previous=EntryId(b"z" * 16))
    emitted = voter.deliver(Commit(other))
    assert [e.failed for e in emitted if isinstance(e, effects.Stopped)] == [True]
    assert not any(isinstance(e, effects.Committed) for e in emitted)


def test_ballot_zero_from_non_leader_is_ignored(voter: Voter) -> None:
    ballot = Ballot(0, voter.other.node)
    accept = msgspec.structs.replace(voter.accept, ballot=ballot)
    assert answers(voter.deliver(accept, voter.other), Ack) == []


def test_ballot_not_owned_by_sender_is_ignored(voter: Voter) -> None:
    assert voter.deliver(voter.accept, voter.other) == []


def test_ballot_below_a_promise_is_refused_in_accept_and_start(voter: Voter) -> None:
    entry, ballot = voter.round, voter.accept.ballot
    promised = Ballot(3, voter.leader.node)
    assert answers(voter.deliver(Prepare(entry.index, entry.previous, promised)), Promise) == [
        Promise(entry.index, entry.previous, promised, None, None)
    ]
    nack = Nack(entry.index, entry.previous, ballot, promised)
    assert answers(voter.deliver(voter.accept), Nack) == [nack]
    start = Start(
        entry.index, entry.previous, ballot, EntryKind.ROUND, (voter.me,), (), (), False, b"", b""
    )
    assert answers(voter.deliver(start), Nack) == [nack]


def test_promise_includes_accepted_entry(voter: Voter) -> None:
    voter.deliver(voter.accept)
    entry, promised = voter.round, Ballot(3, voter.leader.node)
    assert answers(voter.deliver(Prepare(entry.index, entry.previous, promised)), Promise) == [
        Promise(entry.index, entry.previous, promised, voter.accept.ballot, entry)
    ]


def test_attempt_with_different_view_is_refused_with_the_reason(voter: Voter) -> None:
    entry, ballot = voter.round, Ballot(1, voter.leader.node)
    ids = tuple(sorted((voter.me, voter.leader, voter.other)))
    start = Start(
        entry.index,
        entry.previous,
        ballot,
        EntryKind.ROUND,
        ids,
        (),
        (),
        False,
        b"v" * 16,
        b"p" * 16,
    )
    emitted = voter.deliver(start)
    assert not any(isinstance(e, effects.BeginAttempt) for e in emitted)
    failure = answers(emitted, AttemptFailureReport)
    assert len(failure) == 1
    assert isinstance(failure[0], AttemptFailureReport)
    assert "derives a different view" in failure[0].reason


def start_after(voter: Voter) -> Start:
    """Return the START of the entry after the round, with a view digest that does not match."""
    index, ballot = EntryIndex(voter.round.index + 1), Ballot(0, voter.round.leader)
    ids = tuple(sorted((voter.me, voter.leader, voter.other)))
    return Start(
        index, voter.round.id(), ballot, EntryKind.ROUND, ids, (), (), False, b"v" * 16, b"p" * 16
    )


def member_of(voter: Voter, entry: Entry) -> MemberId:
    member = entry.config.find(entry.leader)
    assert member is not None
    return member.id


def test_accepted_round_is_committed_by_a_message_that_builds_on_it(voter: Voter) -> None:
    voter.deliver(voter.accept)
    emitted = voter.deliver(start_after(voter), voter.leader)
    assert [e.entry for e in emitted if isinstance(e, effects.Committed)] == [voter.round]


def test_early_message_is_handled_after_previous_entry_commits(
    voter: Voter,
) -> None:
    sender = member_of(voter, voter.round)
    if sender == voter.me:
        sender = voter.leader
    ahead = Prepare(EntryIndex(voter.round.index + 1), voter.round.id(), Ballot(1, sender.node))
    assert answers(voter.deliver(ahead, sender), Promise) == []
    emitted = voter.deliver(Commit(voter.round))
    assert len(answers(emitted, Promise)) == 1


def test_node_that_was_removed_acknowledges_nothing_more(voter: Voter) -> None:
    removal = msgspec.structs.replace(
        voter.config_entry(), config=voter.round.config.changed(removed=(voter.me,))
    )
    voter.deliver(Commit(removal))
    after = msgspec.structs.replace(
        removal, index=EntryIndex(removal.index + 1), previous=removal.id()
    )
    owner = member_of(voter, removal) if removal.leader != voter.me.node else voter.leader
    accept = Accept(Ballot(1, owner.node), after, owner.node)
    assert answers(voter.deliver(accept, owner), Ack) == []


# -- validation before voting -----------------------------------------------------------


def test_round_is_refused_and_logged_unless_each_sample_is_contributed_exactly_once(
    voter: Voter,
) -> None:
    whole = voter.round.contributions
    first, *others = whole
    short = msgspec.structs.replace(first, units=first.units - 1)
    for parts in (
        (),
        others,
        (*whole, first),
        (short, *others),
        (*whole, Contribution(voter.me, 99, 1)),
    ):
        emitted = voter.deliver_accept(contributions=tuple(parts))
        assert answers(emitted, Ack) == []
        notes = [e for e in emitted if isinstance(e, effects.Note)]
        assert [note.event for note in notes] == ["entry refused"]
        assert "each once" in str(notes[0].fields["reason"])
    assert len(answers(voter.deliver(voter.accept), Ack)) == 1


def test_round_with_non_member_contribution_or_wrong_sample_count_is_refused(voter: Voter) -> None:
    non_member = MemberId(voter.other.node, Incarnation(voter.other.incarnation + 1))
    parts = tuple(
        msgspec.structs.replace(part, member=non_member) if part.member == voter.other else part
        for part in voter.round.contributions
    )
    assert answers(voter.deliver_accept(contributions=parts), Ack) == []
    outcome = voter.round.outcome
    assert outcome is not None
    wrong = MetricSums(outcome.samples + 1, outcome.loss_sum, outcome.correct)
    assert answers(voter.deliver_accept(outcome=wrong), Ack) == []


def test_round_that_is_not_the_next_one_is_refused(voter: Voter) -> None:
    job = voter.round.job
    assert job is not None
    skipped = msgspec.structs.replace(job, next_round=job.next_round + 1)
    assert answers(voter.deliver_accept(job=skipped), Ack) == []


def test_entry_with_non_member_leader_is_refused(voter: Voter) -> None:
    assert answers(voter.deliver_accept(leader=NodeId("f" * 32)), Ack) == []


def test_ballot_zero_gets_no_promise(voter: Voter) -> None:
    prepare = Prepare(voter.round.index, voter.round.previous, Ballot(0, voter.leader.node))
    assert voter.deliver(prepare) == []


# -- conditions for a takeover ----------------------------------------------------------


def prepare_of(voter: Voter, member: MemberId) -> Prepare:
    return Prepare(voter.round.index, voter.round.previous, Ballot(1, member.node))


def test_prepare_is_deferred_while_leader_is_reachable_and_makes_progress(voter: Voter) -> None:
    voter.deliver(voter.accept)
    assert voter.deliver(prepare_of(voter, voter.other), voter.other) == []
    assert len(answers(voter.deliver(Commit(voter.round)), Promise)) == 0


def test_deferred_prepare_is_answered_when_leader_disconnects(voter: Voter) -> None:
    voter.deliver(voter.accept)
    voter.deliver(prepare_of(voter, voter.other), voter.other)
    emitted = voter.node.handle(events.PeerDisconnected(voter.leader, "reset"), voter.now_us)
    assert answers(emitted, Promise) == [
        Promise(
            voter.round.index,
            voter.round.previous,
            Ballot(1, voter.other.node),
            voter.accept.ballot,
            voter.round,
        )
    ]


@pytest.mark.parametrize("skipped", [1, None])
def test_config_change_that_advances_or_drops_the_job_is_not_acknowledged(
    voter: Voter, skipped: int | None
) -> None:
    entry, job = voter.config_entry(), voter.job_before
    moved = msgspec.structs.replace(job, next_round=job.next_round + (skipped or 0))
    entry = msgspec.structs.replace(entry, job=None if skipped is None else moved)
    emitted = voter.deliver(msgspec.structs.replace(voter.accept, entry=entry))
    assert answers(emitted, Ack) == []


def test_takeover_starts_one_ballot_above_an_active_one_that_was_never_promised() -> None:
    voter = waiting_voter()
    unknown = msgspec.structs.replace(voter.round, result=bytes(16))
    voter.deliver(Accept(Ballot(500, voter.leader.node), unknown, voter.leader.node))
    emitted = [*voter.node.handle(events.PeerDisconnected(voter.leader, "closed"), voter.now_us)]
    for _ in range(20):
        if not answers(emitted, Prepare):
            voter.now_us += TICK_US
            emitted += voter.deliver(heartbeat(voter), voter.other)
    assert {prepare.ballot.number for prepare in answers(emitted, Prepare)} == {501}
