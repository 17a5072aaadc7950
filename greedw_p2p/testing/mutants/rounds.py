"""Mutants of training rounds: partial sums, states, and the messages about them."""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.cluster.executor.attempt_executor import AttemptExecutor
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.effects import ApplyResult, CommitResult
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.state_sync.catch_up import StateCatchUp
from greedw_p2p.ids import NodeId, StateDigest
from greedw_p2p.plan import planner
from greedw_p2p.plan.plan import NodeUnits
from greedw_p2p.plan.shares import allocation
from greedw_p2p.plan.view import Speed
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt, SimStripe
from greedw_p2p.testing.data_plane import SimDataPlane
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute
from greedw_p2p.wire.messages import Ack, SnapshotOffer

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members

_original_on_item: Final = SimDataPlane.on_item


def _ignores_ballot_of_item(
    self: SimDataPlane, sender: NodeId, key: AttemptKey, item: BulkItem
) -> None:
    """Match an item to the running attempt by lineage and entry index only."""
    running = self._attempt
    if running is not None and running.key[:2] == key[:2]:
        key = running.key
    _original_on_item(self, sender, key, item)


_original_combine: Final = SimAttempt.combine


def _adds_a_child_twice(self: SimAttempt, stripe: SimStripe, chunk: int) -> None:
    _original_combine(self, stripe, chunk)
    for child in stripe.slots[:1]:
        start, stop = stripe.chunks[chunk]
        for position in range(start, stop):
            self.result[position] += child[chunk][position - start]


def _checks_only_first_stripe(self: SimAttempt) -> list[SimStripe]:
    return [stripe for stripe in self.stripes[:1] if stripe.outcome is None]


_original_commit: Final = Voting._commit


def _commits_any_kept_result(self: Voting, entry: OpenEntry, value: Entry) -> None:
    """Apply the kept result, regardless of the entry that it belongs to."""
    if entry.kept is not None and entry.kept.id() != value.id():
        self._context.out.emit(CommitResult(entry.kept.id()))
        entry.kept = value
    _original_commit(self, entry, value)


_original_serve: Final = StateCatchUp._serve


def _serves_accepted_segment(self: StateCatchUp, ledger: Ledger) -> None:
    """Wait for the solo segment in progress, and serve its state as soon as it is accepted."""
    kept = None if self._voting.open is None else self._voting.open.kept
    if ledger.view.solo_trainer is None or ledger.running_job is None:
        _original_serve(self, ledger)
        return
    if kept is None or kept.kind is not EntryKind.SEGMENT:
        return
    for requester in self._requesters:
        checkpoint = Checkpoint(ledger.entry, ledger.view, StateDigest(kept.result), ledger.trail)
        self._context.out.send(requester, SnapshotOffer(checkpoint))
    self._requesters = []


_original_process_pending: Final = Voting._process_pending


def _acknowledges_without_state(self: Voting) -> None:
    """Acknowledge a round without holding the state that it starts from."""
    entry, context = self.open, self._context
    pending = None if entry is None or entry.waiting_commit is not None else entry.waiting_accept
    if entry is None or pending is None or context.state is not None:
        _original_process_pending(self)
        return
    sender, message = pending
    value = message.entry
    refuses = entry.acceptor.refuses(message.ballot) or context.id not in self._ledger().config
    if value.kind is not EntryKind.ROUND or refuses:
        _original_process_pending(self)
        return
    entry.waiting_accept = None
    self._persist_before_ack(entry, message)
    entry.acceptor.accept(message.ballot, value)
    ack = Ack(entry.index, entry.previous, message.ballot, value.id(), value.state)
    context.out.send(sender, ack)


def _ignores_state_mismatch(self: Voting, value: Entry) -> bool:
    del self, value
    return False


def _claims_any_result(self: OpenEntry, entry: Entry) -> bool:
    del self, entry
    return True


_original_accept: Final = AttemptExecutor.accept


def _accepts_newest_result(self: AttemptExecutor, request: ApplyResult) -> bool:
    """Keep the newest result, from another round, if the requested one is missing."""
    results = self.results
    if results.find(request.digest) is None:
        max(results._regions, key=lambda region: region.completed_at).digest = request.digest
    return _original_accept(self, request)


_original_spans_for_attempt: Final = allocation.spans_for_attempt


def _reassigns_share_twice(
    lists: Sequence[Sequence[NodeId]],
    units: int,
    speeds: Sequence[Speed],
    *limits: int,
) -> tuple[NodeUnits, ...]:
    """Reassign a failed node's share to two other nodes."""
    spans = _original_spans_for_attempt(lists, units, speeds, *limits)
    planned = _original_spans_for_attempt(lists[:1], units, speeds, *limits)
    lost = next((span for span in planned if span.node not in lists[-1] and span.units), None)
    if lost is None:
        return spans
    assignees = {span.node for span in spans if span.start == lost.start}
    others = [node for node in lists[-1] if node not in assignees]
    return (*spans, *(NodeUnits(lost.start, lost.units, other) for other in others[:1]))


ROUNDS: Final = (
    Mutant(
        "sums-not-keyed-by-ballot",
        "partial sums of an earlier attempt are used in the current attempt",
        patch_attribute(SimDataPlane, "on_item", _ignores_ballot_of_item),
    ),
    Mutant(
        "child-added-twice",
        "a child's partial sum is added twice",
        patch_attribute(SimAttempt, "combine", _adds_a_child_twice),
    ),
    Mutant(
        "first-stripe-suffices",
        "a result counts as complete as soon as its first stripe is complete",
        patch_attribute(SimAttempt, "incomplete_stripes", property(_checks_only_first_stripe)),
        profiles=("stripes",),
    ),
    Mutant(
        "any-state-taken-over",
        "a commit applies the accepted result even if it belongs to another entry",
        patch_attribute(Voting, "_commit", _commits_any_kept_result),
        profiles=("plots", "mixed", "power"),
    ),
    Mutant(
        "uncommitted-state-served",
        "a joining node receives the state of an accepted but uncommitted solo segment",
        patch_attribute(StateCatchUp, "_serve", _serves_accepted_segment),
        profiles=("alone",),
    ),
    Mutant(
        "ack-without-state",
        "a node acknowledges a round without holding the state that it starts from",
        patch_attribute(Voting, "_process_pending", _acknowledges_without_state),
    ),
    Mutant(
        "state-not-compared",
        "a node votes for a round that starts from a state other than its own",
        patch_attribute(Voting, "_has_state_mismatch", _ignores_state_mismatch),
        profiles=("bad-memory",),
    ),
    Mutant(
        "result-not-compared",
        "a node applies its newest result without comparing the digest",
        combine_patches(
            patch_attribute(OpenEntry, "holds", _claims_any_result),
            patch_attribute(AttemptExecutor, "accept", _accepts_newest_result),
        ),
    ),
    Mutant(
        "share-returned-twice",
        "a failed node's share is reassigned to two other nodes",
        patch_attribute(planner, "spans_for_attempt", _reassigns_share_twice),
    ),
)
