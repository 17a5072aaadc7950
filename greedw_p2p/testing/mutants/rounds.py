"""Mutants of training rounds: partial sums, states, and the messages about them."""

from collections.abc import Sequence
from typing import Final

import msgspec

from greedw_p2p.ids import Ballot, EntryId, EntryIndex, NodeId, StateDigest
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.agreement.voting import Voting
from greedw_p2p.node.effects import ApplyResult, KeepState
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.node.states.catching_up import CatchingUp
from greedw_p2p.plan import planner
from greedw_p2p.plan.plan import NodeUnits
from greedw_p2p.plan.shares import allocation
from greedw_p2p.testing.attempt import SimAttempt, SimStripe
from greedw_p2p.testing.mutants.mutant import Mutant, replaced, together
from greedw_p2p.testing.worker import SimWorker
from greedw_p2p.view import Speed
from greedw_p2p.wire.messages import Ack, Snapshot
from greedw_p2p.work.copies import Application, StateCopies
from greedw_p2p.work.job_work import JobWork

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members


def _key_without_ballot(self: SimAttempt) -> tuple[EntryIndex, Ballot]:
    return self.order.index, Ballot(0, NodeId("0" * 32))


_combine: Final = SimAttempt.combine


def _adds_a_child_twice(self: SimAttempt, stripe: SimStripe, chunk: int) -> None:
    _combine(self, stripe, chunk)
    for child in stripe.slots[:1]:
        start, stop = stripe.chunks[chunk]
        for place in range(start, stop):
            self.result[place] += child[chunk][place - start]


def _open_but_for_the_first(self: SimAttempt) -> list[SimStripe]:
    return [stripe for stripe in self.stripes[:1] if stripe.end is None]


_commit: Final = Voting._commit


def _flips_what_was_computed(self: Voting, entry: OpenEntry, value: Entry) -> None:
    """Commit the speculative state, regardless of the entry that it was computed for."""
    if entry.speculated and value.id() not in entry.speculated:
        entry.speculated = {value.id(): next(iter(entry.speculated.values()))}
    _commit(self, entry, value)


_flip: Final = StateCopies.flip


def _flips_to_anything(self: StateCopies, entry_id: EntryId) -> bool:
    if isinstance(self._use, Application):
        self._use.order = msgspec.structs.replace(self._use.order, entry_id=entry_id)
    return _flip(self, entry_id)


_serve: Final = CatchingUp._serve


def _serves_what_is_computed_ahead(self: CatchingUp, ledger: Ledger) -> None:
    """Serve a speculative state, computed from an accepted but uncommitted entry."""
    opened = self._voting.open
    ahead = () if opened is None else tuple(s for s in opened.speculated.values() if s)
    if not ahead or ledger.running_job is None:
        _serve(self, ledger)
        return
    self._context.out.emit(KeepState(ahead[0]))
    for asker in self._askers:
        told = Checkpoint(ledger.entry, ledger.view, ahead[0], ledger.trail)
        self._context.out.send(asker, Snapshot(told))
    self._askers = []


def _keeps_anything(self: SimWorker, state: StateDigest) -> None:
    self.kept.append(state)


_wake: Final = Voting._wake


def _acknowledges_without_state(self: Voting) -> None:
    """Acknowledge a round without holding the state that it starts from."""
    entry, context = self.open, self._context
    waits = None if entry is None or entry.waiting_commit is not None else entry.waiting_accept
    if entry is None or waits is None or context.state is not None:
        _wake(self)
        return
    sender, message = waits
    value = message.entry
    refuses = entry.acceptor.refuses(message.ballot) or context.id not in self._ledger().config
    if value.kind is not EntryKind.ROUND or refuses:
        _wake(self)
        return
    entry.waiting_accept = None
    self._persist_before_ack(entry, message)
    entry.acceptor.accept(message.ballot, value)
    ack = Ack(entry.index, entry.previous, message.ballot, value.id(), value.state)
    context.out.send(sender, ack)


def _contradicts_nothing(self: Voting, value: Entry) -> bool:
    del self, value
    return False


def _holds_anything(self: OpenEntry, entry: Entry) -> bool:
    del self, entry
    return True


_apply: Final = JobWork._apply


def _applies_what_is_here(self: JobWork, order: ApplyResult) -> None:
    """Apply the newest result, from another round, if the requested one is missing."""
    results = self._sums.results
    if results.find(order.digest) is None:
        max(results._regions, key=lambda region: region.age).digest = order.digest
    _apply(self, order)


_spans_after: Final = allocation.spans_after


def _returns_a_share_twice(
    lists: Sequence[Sequence[NodeId]], units: int, speeds: Sequence[Speed], *limits: int
) -> tuple[NodeUnits, ...]:
    """Reassign a failed node's share to two other nodes."""
    spans = _spans_after(lists, units, speeds, *limits)
    planned = _spans_after(lists[:1], units, speeds, *limits)
    lost = next((span for span in planned if span.node not in lists[-1] and span.units), None)
    if lost is None:
        return spans
    takers = {span.node for span in spans if span.start == lost.start}
    others = [node for node in lists[-1] if node not in takers]
    return (*spans, *(NodeUnits(lost.start, lost.units, other) for other in others[:1]))


ROUNDS: Final = (
    Mutant(
        "sums-not-keyed-by-ballot",
        "partial sums of an earlier attempt are used in the current attempt",
        replaced(SimAttempt, "key", property(_key_without_ballot)),
    ),
    Mutant(
        "child-added-twice",
        "a child's partial sum is added twice",
        replaced(SimAttempt, "combine", _adds_a_child_twice),
    ),
    Mutant(
        "first-stripe-suffices",
        "a result counts as complete as soon as its first stripe is complete",
        replaced(SimAttempt, "open_stripes", property(_open_but_for_the_first)),
        profiles=("stripes",),
    ),
    Mutant(
        "any-state-taken-over",
        "a commit adopts the speculative state even if it was computed for another entry",
        together(
            replaced(Voting, "_commit", _flips_what_was_computed),
            replaced(StateCopies, "flip", _flips_to_anything),
        ),
        profiles=("plots", "mixed", "power"),
    ),
    Mutant(
        "uncommitted-state-served",
        "a joining node receives a state computed from an accepted but uncommitted entry",
        together(
            replaced(CatchingUp, "_serve", _serves_what_is_computed_ahead),
            replaced(SimWorker, "keep_state", _keeps_anything),
        ),
    ),
    Mutant(
        "ack-without-state",
        "a node acknowledges a round without holding the state that it starts from",
        replaced(Voting, "_wake", _acknowledges_without_state),
    ),
    Mutant(
        "state-not-compared",
        "a node votes for a round that starts from a state other than its own",
        replaced(Voting, "_contradicts", _contradicts_nothing),
        profiles=("bad-memory",),
    ),
    Mutant(
        "result-not-compared",
        "a node applies its newest result without comparing the digest",
        together(
            replaced(OpenEntry, "holds", _holds_anything),
            replaced(JobWork, "_apply", _applies_what_is_here),
        ),
    ),
    Mutant(
        "share-returned-twice",
        "a failed node's share is reassigned to two other nodes",
        replaced(planner, "spans_after", _returns_a_share_twice),
    ),
)
