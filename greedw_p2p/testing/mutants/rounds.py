"""Mutants of training rounds: partial sums, states, and the messages about them."""

from collections.abc import Sequence
from typing import Final

import msgspec

from greedw_p2p.executor.job_executor import JobExecutor
from greedw_p2p.executor.state_copies import PendingApply, StateCopies
from greedw_p2p.ids import EntryId, NodeId, StateDigest
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.consensus.voting import Voting
from greedw_p2p.node.effects import ApplyResult, KeepState
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.node.state_sync.catch_up import StateCatchUp
from greedw_p2p.plan import planner
from greedw_p2p.plan.plan import NodeUnits
from greedw_p2p.plan.shares import allocation
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt, SimStripe
from greedw_p2p.testing.data_plane import SimDataPlane
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute
from greedw_p2p.testing.worker import SimWorker
from greedw_p2p.view import Speed
from greedw_p2p.wire.messages import Ack, Snapshot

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


def _commits_any_speculative_state(self: Voting, entry: OpenEntry, value: Entry) -> None:
    """Commit the speculative state, regardless of the entry that it was computed for."""
    if entry.speculated and value.id() not in entry.speculated:
        entry.speculated = {value.id(): next(iter(entry.speculated.values()))}
    _original_commit(self, entry, value)


_original_flip: Final = StateCopies.flip


def _flips_to_any_state(self: StateCopies, entry_id: EntryId) -> bool:
    if isinstance(self._pending, PendingApply):
        self._pending.effect = msgspec.structs.replace(self._pending.effect, entry_id=entry_id)
    return _original_flip(self, entry_id)


_original_serve: Final = StateCatchUp._serve


def _serves_speculative_state(self: StateCatchUp, ledger: Ledger) -> None:
    """Serve a speculative state, computed from an accepted but uncommitted entry."""
    opened = self._voting.open
    speculative = () if opened is None else tuple(s for s in opened.speculated.values() if s)
    if not speculative or ledger.running_job is None:
        _original_serve(self, ledger)
        return
    self._context.out.emit(KeepState(speculative[0]))
    for requester in self._requesters:
        checkpoint = Checkpoint(ledger.entry, ledger.view, speculative[0], ledger.trail)
        self._context.out.send(requester, Snapshot(checkpoint))
    self._requesters = []


def _keeps_any_state(self: SimWorker, state: StateDigest) -> None:
    self.kept_states.append(state)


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


_original_apply: Final = JobExecutor._apply


def _applies_newest_result(self: JobExecutor, request: ApplyResult) -> None:
    """Apply the newest result, from another round, if the requested one is missing."""
    results = self._attempts.results
    if results.find(request.digest) is None:
        max(results._regions, key=lambda region: region.completed_at).digest = request.digest
    _original_apply(self, request)


_original_spans_for_attempt: Final = allocation.spans_for_attempt


def _reassigns_share_twice(
    lists: Sequence[Sequence[NodeId]], units: int, speeds: Sequence[Speed], *limits: int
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
        "a commit adopts the speculative state even if it was computed for another entry",
        combine_patches(
            patch_attribute(Voting, "_commit", _commits_any_speculative_state),
            patch_attribute(StateCopies, "flip", _flips_to_any_state),
        ),
        profiles=("plots", "mixed", "power"),
    ),
    Mutant(
        "uncommitted-state-served",
        "a joining node receives a state computed from an accepted but uncommitted entry",
        combine_patches(
            patch_attribute(StateCatchUp, "_serve", _serves_speculative_state),
            patch_attribute(SimWorker, "keep_state", _keeps_any_state),
        ),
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
            patch_attribute(JobExecutor, "_apply", _applies_newest_result),
        ),
    ),
    Mutant(
        "share-returned-twice",
        "a failed node's share is reassigned to two other nodes",
        patch_attribute(planner, "spans_for_attempt", _reassigns_share_twice),
    ),
)
