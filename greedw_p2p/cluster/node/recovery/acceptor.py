"""The recovery acceptor: this node's durable votes on the successor of its lineage.

Every promise and acceptance is synced to disk before it is sent. If this node is to hold the new
lineage's state and has it only in memory, it writes a checkpoint before it accepts: later ballots
must propose an accepted value again, so the state must survive any crash that the vote survives. If
the write fails or times out, the node accepts anyway, because a full disk must not block the
cluster.
"""

from dataclasses import dataclass

from greedw_p2p.cluster.log.durable import Succession
from greedw_p2p.cluster.log.succession import with_accepted, with_promise
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Severity, WriteCheckpoint
from greedw_p2p.cluster.node.events import CheckpointEnded
from greedw_p2p.cluster.node.lineage_state import (
    is_quorum_visible,
    known_record,
    newest_state,
    state_in_memory,
)
from greedw_p2p.cluster.node.recovery.reincarnation import Reincarnation
from greedw_p2p.ids import Ballot, EntryIndex, MemberId
from greedw_p2p.plan.costs.snapshots import disk_allowance_us
from greedw_p2p.wire.messages import (
    RecoveryAccept,
    RecoveryAck,
    RecoveryNack,
    RecoveryPrepare,
    RecoveryPromise,
)

CHECKPOINT_TIMEOUT_US = 20_000_000


@dataclass(frozen=True, slots=True)
class _PendingAccept:
    """An acceptance that waits for the state's checkpoint to be written."""

    to: MemberId
    message: RecoveryAccept
    index: EntryIndex
    deadline_us: int


class RecoveryAcceptor:
    """The acceptor of recovery ballots."""

    def __init__(self, context: Context, reincarnation: Reincarnation) -> None:
        self._context = context
        self._reincarnation = reincarnation
        self._pending: _PendingAccept | None = None
        self._checkpointed_value: Succession | None = None
        self.last_peer_prepare_us: int | None = None
        """Time of the latest ``RecoveryPrepare`` from another node."""

    def tick(self) -> None:
        """Accept a pending value without its checkpoint if the write has timed out."""
        pending = self._pending
        if pending is not None and self._context.now_us >= pending.deadline_us:
            self._finish_pending("writing the checkpoint timed out")

    def on_prepare(self, sender: MemberId, message: RecoveryPrepare) -> None:
        """Promise unless a higher ballot was promised.

        If the recovery needs this incarnation to end, and it may end, end it instead of promising.
        """
        context = self._context
        if is_quorum_visible(context):
            return
        if sender != context.id:
            self.last_peer_prepare_us = context.now_us
        if context.id in message.needed and self._reincarnation.may_end:
            self._reincarnation.end()
            return
        record = with_promise(context.durable, message.ballot)
        if record is None:
            self._send_nack(sender, message.ballot)
            return
        if record != context.durable:
            context.write(record)
        known = known_record(context)
        base = newest_state(context) if known.succession is None else None
        context.out.send(sender, RecoveryPromise(message.ballot, known, base))

    def on_accept(self, sender: MemberId, message: RecoveryAccept) -> None:
        """Accept and acknowledge a successor, after checkpointing its state if necessary."""
        context = self._context
        if message.value.old != context.lineage or is_quorum_visible(context):
            return
        if with_accepted(context.durable, message.ballot, message.value) is None:
            self._send_nack(sender, message.ballot)
            return
        if not self._can_hold(message.value):
            return
        if self._pending is not None and self._pending.message == message:
            return
        if self._is_stored(message.value):
            self._accept(sender, message)
        else:
            self._store(sender, message)

    def checkpoint_ended(self, event: CheckpointEnded) -> None:
        """Accept the value that was waiting for this checkpoint."""
        if self._pending is not None and event.index == self._pending.index:
            self._finish_pending(event.error)

    def _accept(self, sender: MemberId, message: RecoveryAccept) -> None:
        context = self._context
        record = with_accepted(context.durable, message.ballot, message.value)
        if record is None:
            self._send_nack(sender, message.ballot)
            return
        if record != context.durable:
            context.write(record)
        context.out.send(sender, RecoveryAck(message.ballot))

    def _can_hold(self, value: Succession) -> bool:
        """Return False if this node is the value's holder but has lost the state it offered.

        A commit that was in flight may have advanced the state. The holder accepts before all other
        nodes, so no node has accepted such a value, and it can safely be ignored.
        """
        context = self._context
        vote = context.durable.succession
        if value.config.nodes[0] != context.me.node or (vote is not None and vote.value == value):
            return True
        previous = value.genesis.entry.previous
        held = (state_in_memory(context), context.boot.checkpoint)
        return not previous or any(
            base is not None and base.entry.id() == previous for base in held
        )

    def _is_stored(self, value: Succession) -> bool:
        """Return whether accepting needs no new checkpoint; only the holder must write one."""
        context = self._context
        base, genesis = state_in_memory(context), value.genesis
        return (
            value.config.nodes[0] != context.me.node
            or value == self._checkpointed_value
            or base is None
            or not base.state
            or base.entry.id() != genesis.entry.previous
            or base == context.boot.checkpoint
        )

    def _store(self, sender: MemberId, message: RecoveryAccept) -> None:
        context = self._context
        base = state_in_memory(context)
        assert base is not None, "the state to checkpoint is in memory"
        deadline_us = (
            context.now_us + CHECKPOINT_TIMEOUT_US + disk_allowance_us(context.state_bytes)
        )
        self._pending = _PendingAccept(sender, message, base.index, deadline_us)
        context.out.emit(WriteCheckpoint(base))

    def _finish_pending(self, error: str) -> None:
        pending, self._pending = self._pending, None
        assert pending is not None, "an acceptance is pending"
        if error:
            self._context.out.log(
                Severity.ERROR, "state not stored before it is gone on from", reason=error
            )
        value = self._checkpointed_value = pending.message.value
        if value.old == self._context.lineage:
            self._accept(pending.to, pending.message)

    def _send_nack(self, sender: MemberId, ballot: Ballot) -> None:
        promised = self._context.durable.promised
        if promised is not None and promised > ballot:
            self._context.out.send(sender, RecoveryNack(ballot, promised))
