"""Work stealing: a straggler's unstarted units move to nodes that finish them sooner.

This is the dynamic rescheduling of DSANA (Zhang et al., 2020).

Shares are sized so that all nodes finish together. A node that slows down in the middle of a round
would delay all others, because only the shares of later rounds adapt. The protocol:

1. Each node periodically checks its worker's progress. If it will be late by at least a fifth of
   the round, it redistributes its unstarted units with the planner's rule, and notifies each node
   that would get some (``StragglerNotice``).
2. A notified node holds its own share open (its worker does not start the last block), requests the
   units (``StealRequest``), and receives those that are still unstarted (``StealGrant``). The
   straggler first removes them from its own worker, so a unit is never started on both nodes.
3. No consensus is involved, and correctness does not depend on this protocol. The partial sums list
   the units that each node computed, and a round is accepted only if it covers every unit exactly
   once.
4. A node whose request is not answered cannot know whether it owns the units. It aborts the attempt
   while its share is still held, so that it sends no partial sum that lacks those units. Later
   attempts at the same entry do not steal, so stealing cannot abort them again.
5. A node does not steal while it waits for an answer, or if it is late itself.
"""

from dataclasses import dataclass
from typing import Final, Protocol

from greedw_p2p.cluster.node.effects import BeginAttempt
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.plan.shares.allocation import makespan_ns, split
from greedw_p2p.plan.shares.stealable_blocks import StealableBlocks
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.wire.messages import StealGrant, StealingMessage, StealRequest, StragglerNotice

LATENESS_DIVISOR: Final = 5
"""A node offers units if it will be late by a fifth of the round time. Less may be noise."""

LAG_DIVISOR: Final = 10
"""The node must also be a tenth of the round time behind already, because one slow block does not
predict the next. Stealing must save at least a tenth of the round time."""

NOTICE_INTERVAL_DIVISOR: Final = 4
"""A straggler repeats its notice after a quarter of the round time at the earliest."""

STEAL_LATENCY_US: Final = 2_000
"""Delay until another node starts the first stolen unit: the notice, the request and the reply."""

REPLY_TIMEOUT_US: Final = 1_000_000
"""Timeout for a reply on an open connection; a lost connection already aborts the attempt."""


@dataclass(frozen=True, slots=True)
class ShareProgress:
    """A worker's progress in its share, of which ``left`` units are unstarted.

    The worker started the share at ``opened_us``. After ``done`` units, at ``block_started_us``, it
    started the current block of ``block`` units. ``unit_ns`` is the time per unit in the previous
    block, and 0 during the first block.
    """

    left: int
    done: int
    block: int
    opened_us: int
    block_started_us: int
    unit_ns: int


class StealableShare(Protocol):
    """This node's share of units, which its worker consumes block by block.

    Every call is non-blocking and atomic with respect to the worker. Units are counted from the
    first unit of the round.
    """

    def progress(self) -> ShareProgress | None:
        """Return the worker's progress; None before it starts and during its last block."""
        ...

    def hold(self) -> bool:
        """Keep the worker from starting its last block until ``release``; False if too late."""
        ...

    def release(self) -> None:
        """Allow the worker to finish the share."""
        ...

    def remove_tail(self, units: int) -> UnitRun | None:
        """Remove up to ``units`` units from the end and return them; None if impossible."""
        ...

    def add(self, run: UnitRun) -> bool:
        """Add units to a held share. Return False if the worker has finished the share."""
        ...


@dataclass(frozen=True, slots=True)
class SendStealingMessage:
    """Action: send a message to a participant."""

    to: MemberId
    message: StealingMessage


@dataclass(frozen=True, slots=True)
class AbortStealingAttempt:
    """Action: abort the attempt, because the owner of some units is unknown."""

    peer: NodeId
    reason: str


Action = SendStealingMessage | AbortStealingAttempt


class WorkStealing:
    """One node's side of work stealing between the participants of an attempt."""

    def __init__(
        self,
        me: MemberId,
        attempt_spec: BeginAttempt,
        blocks: StealableBlocks,
        share: StealableShare,
    ) -> None:
        self._me = me.node
        self._attempt_spec = attempt_spec
        self._blocks = blocks
        self._share = share
        self._stolen_work_us = 0
        """Extra time that this node needs for the units that it has stolen."""

        self._next_notice_us = 0
        """Earliest time of the next ``StragglerNotice``, so that a notice is not repeated
        immediately."""

        self._offers: dict[NodeId, int] = {}
        """Number of units offered to each node that has not requested them yet."""

        self._pending_request: tuple[MemberId, int] | None = None
        """The node from which units were requested, and the deadline for its reply."""

        self._request_count = 0
        self._last_answered_request: dict[NodeId, int] = {}
        """For each node, the sequence number of its newest answered request."""

    @property
    def poll_interval_us(self) -> int:
        """Interval at which ``poll`` must be called."""
        return self._blocks.makespan_us // 16

    def end(self) -> None:
        """Release this node's share unchanged, because the attempt has ended."""
        if self._pending_request is not None:
            self._pending_request = None
            self._share.release()

    def poll(self, now_us: int) -> list[Action]:
        """Check whether the worker is late, or a reply is overdue."""
        if self._pending_request is not None:
            peer, until_us = self._pending_request
            if now_us < until_us:
                return []
            self._pending_request = peer, now_us + REPLY_TIMEOUT_US
            return [AbortStealingAttempt(peer.node, "it did not report which units it granted")]
        progress = self._share.progress()
        if progress is None or not progress.left or now_us < self._next_notice_us:
            return []
        if not self._is_straggling(progress, now_us):
            return []
        self._next_notice_us = now_us + self._blocks.makespan_us // NOTICE_INTERVAL_DIVISOR
        return self._offer(progress, now_us)

    def on_message(self, sender: MemberId, message: StealingMessage, now_us: int) -> list[Action]:
        """Handle a participant's message. Messages of other attempts are ignored."""
        attempt_spec = self._attempt_spec
        attempt = (attempt_spec.lineage, attempt_spec.index, attempt_spec.ballot)
        message_attempt = (message.lineage, message.index, message.ballot)
        if message_attempt != attempt or sender not in attempt_spec.participants:
            return []
        match message:
            case StragglerNotice(ends_in_us=ends_in_us):
                return self._request_units(sender, now_us + ends_in_us, now_us)
            case StealRequest(number=number):
                if number <= self._last_answered_request.get(sender.node, 0):
                    return []
                self._last_answered_request[sender.node] = number
                granted = self._grant_units(sender)
                return [
                    SendStealingMessage(
                        sender, StealGrant(*attempt, number, granted.start, granted.units)
                    )
                ]
            case StealGrant(number=number, start=start, units=units):
                if self._pending_request is None or (
                    self._pending_request[0],
                    self._request_count,
                ) != (sender, number):
                    return []
                return self._take(sender, UnitRun(start, units))

    def _current_unit_ns(self, progress: ShareProgress, now_us: int) -> int:
        """Return the previous block's time per unit, or the current block's if it is longer."""
        before = progress.unit_ns or self._blocks.timings[self._me][1]
        return max(before, (now_us - progress.block_started_us) * 1000 // progress.block)

    def _ends_us(self, progress: ShareProgress, now_us: int) -> tuple[int, int]:
        """Return the predicted end times of the current block and of the whole share."""
        current_unit_ns = self._current_unit_ns(progress, now_us)
        block_us = max(progress.block_started_us + progress.block * current_unit_ns // 1000, now_us)
        return block_us, block_us + progress.left * current_unit_ns // 1000

    def _is_straggling(self, progress: ShareProgress, now_us: int) -> bool:
        blocks = self._blocks
        fixed_ns, unit_ns = blocks.timings[self._me]
        planned_us = (fixed_ns + (progress.done + progress.block) * unit_ns) // 1000
        block_us, ends_us = self._ends_us(progress, now_us)
        started_us = progress.opened_us - blocks.compute_start_us
        due_us = started_us + blocks.makespan_us + self._stolen_work_us
        return (
            block_us - started_us - planned_us >= blocks.makespan_us // LAG_DIVISOR
            and ends_us - due_us >= blocks.makespan_us // LATENESS_DIVISOR
        )

    def _offer(self, progress: ShareProgress, now_us: int) -> list[Action]:
        """Redistribute the unstarted units, and notify the nodes that would get some."""
        blocks = self._blocks
        nodes = tuple(blocks.timings)
        block_us, ends_us = self._ends_us(progress, now_us)
        current_unit_ns = self._current_unit_ns(progress, now_us)
        started_us = progress.opened_us - blocks.compute_start_us
        node_timings: list[tuple[int, int]] = []
        for node in nodes:
            unit_ns = blocks.timings[node][1]
            free_us = max(started_us + blocks.ends_us[node] - now_us, 0) + STEAL_LATENCY_US
            if node == self._me:
                free_us, unit_ns = block_us - now_us, current_unit_ns
            node_timings.append((free_us * 1000, unit_ns * blocks.block_units))
        shares = split(node_timings, -(-progress.left // blocks.block_units))
        gain_us = ends_us - now_us - makespan_ns(node_timings, shares) // 1000
        if gain_us < blocks.makespan_us // LAG_DIVISOR:
            return []
        offered_blocks = {
            node: n for node, n in zip(nodes, shares, strict=True) if n and node != self._me
        }
        self._offers = {node: count * blocks.block_units for node, count in offered_blocks.items()}
        attempt_spec = self._attempt_spec
        notice = StragglerNotice(
            attempt_spec.lineage, attempt_spec.index, attempt_spec.ballot, ends_us - now_us
        )
        return [
            SendStealingMessage(member, notice)
            for member in attempt_spec.participants
            if member.node in offered_blocks
        ]

    def _request_units(self, sender: MemberId, ends_us: int, now_us: int) -> list[Action]:
        """Request units if this node will finish earlier and its share can still grow."""
        if self._pending_request is not None:
            return []
        progress = self._share.progress()
        if progress is None or self._ends_us(progress, now_us)[1] >= ends_us:
            return []
        if not self._share.hold():
            return []
        self._pending_request = sender, now_us + REPLY_TIMEOUT_US
        self._request_count += 1
        attempt_spec = self._attempt_spec
        return [
            SendStealingMessage(
                sender,
                StealRequest(
                    attempt_spec.lineage,
                    attempt_spec.index,
                    attempt_spec.ballot,
                    self._request_count,
                ),
            )
        ]

    def _grant_units(self, sender: MemberId) -> UnitRun:
        """Remove the units that were offered to the sender from this node's share."""
        offered = self._offers.pop(sender.node, 0)
        granted = self._share.remove_tail(offered) if offered else None
        return UnitRun(0, 0) if granted is None else granted

    def _take(self, sender: MemberId, run: UnitRun) -> list[Action]:
        """Add the stolen units to this node's share, and release the share."""
        total, micro_batch_size = (
            self._attempt_spec.stop - self._attempt_spec.start,
            self._blocks.micro_batch_size,
        )
        fits = not run.start % micro_batch_size and run.start + run.units <= total
        if run.units and not (fits and self._share.add(run)):
            reason = f"it granted an invalid range of {run.units} units starting at {run.start}"
            return [AbortStealingAttempt(sender.node, reason)]
        self._pending_request = None
        self._share.release()
        self._stolen_work_us += run.units * self._blocks.timings[self._me][1] // 1000
        return []
