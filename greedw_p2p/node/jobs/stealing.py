"""Work stealing: a straggler's unstarted units move to nodes that finish them sooner.

Shares are sized so that all nodes finish together. A node that slows down in the middle of a round
would delay all others, because only the shares of later rounds adapt. The protocol:

1. Each node periodically checks its worker's progress. If it will be late by at least a fifth of
   the round, it redistributes its unstarted units with the planner's rule, and notifies each node
   that would get some (``FellBehind``).
2. A notified node holds its own share open, requests the units (``TakeUnits``), and receives those
   that are still unstarted (``UnitsCeded``). The straggler first removes them from its own worker,
   so a unit is never started on both nodes.
3. No consensus is involved, and correctness does not depend on this protocol. The partial sums list
   the units that each node computed, and a round is accepted only if it covers every unit exactly
   once.
4. A node whose request is not answered cannot know whether it owns the units. It aborts the attempt
   while its share is still held, so that no partial sum is sent without them. Later attempts at the
   same entry do not steal, which guarantees that they end.
5. A node does not steal while it waits for an answer, or if it is late itself.
"""

from dataclasses import dataclass
from typing import Final, Protocol

from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.node.effects import BeginAttempt
from greedw_p2p.plan.shares.allocation import makespan_ns, split
from greedw_p2p.plan.shares.division import Division
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.wire.messages import FellBehind, StealingMessage, TakeUnits, UnitsCeded

LATE_PARTS: Final = 5
"""A node cedes units if it will be late by a fifth of the round time. Less may be noise."""

LAGGING_PARTS: Final = 10
"""The node must also be a tenth of the round time behind already, because one slow block does not
predict the next. Ceding must save at least a tenth of the round time."""

SILENT_PARTS: Final = 4
"""A straggler repeats its notice after a quarter of the round time at the earliest."""

ASKING_US: Final = 2_000
"""Delay until another node starts the first stolen unit: the notice, the request and the reply."""

ANSWER_US: Final = 1_000_000
"""Timeout for a reply. The connection is up, or the attempt would have been aborted."""


@dataclass(frozen=True, slots=True)
class ShareProgress:
    """A worker's progress in its share, of which ``left`` units are unstarted.

    The worker started the share at ``opened_us``. After ``done`` units, at ``began_us``, it started
    the current block of ``block`` units. ``unit_ns`` is the time per unit in the previous block,
    and 0 during the first block.
    """

    left: int
    done: int
    block: int
    opened_us: int
    began_us: int
    unit_ns: int


class OpenShare(Protocol):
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

    def cede(self, units: int) -> UnitRun | None:
        """Remove up to ``units`` units from the end and return them; None if impossible."""
        ...

    def add(self, run: UnitRun) -> bool:
        """Add units to a held share. Return False if the worker has finished the share."""
        ...


@dataclass(frozen=True, slots=True)
class Tell:
    """Action: send a message to a participant."""

    to: MemberId
    message: StealingMessage


@dataclass(frozen=True, slots=True)
class BreakOff:
    """Action: abort the attempt, because the owner of some units is unknown."""

    peer: NodeId
    reason: str


Action = Tell | BreakOff


class Stealing:
    """One node's side of work stealing between the participants of an attempt."""

    def __init__(
        self, me: MemberId, order: BeginAttempt, division: Division, share: OpenShare
    ) -> None:
        self._me = me.node
        self._order = order
        self._division = division
        self._share = share
        self._late_us = 0
        """Extra time that this node needs for the units that it has stolen."""

        self._silent_until_us = 0
        """Earliest time of the next ``FellBehind``; the nodes that could help have the last one."""

        self._portions: dict[NodeId, int] = {}
        """Number of units offered to each node that has not requested them yet."""

        self._asked: tuple[MemberId, int] | None = None
        """The node from which units were requested, and the deadline for its reply."""

        self._questions = 0
        self._answered: dict[NodeId, int] = {}
        """Number of the newest answered request of each node."""

    @property
    def look_every_us(self) -> int:
        """Interval at which ``look`` must be called."""
        return self._division.due_us // 16

    def end(self) -> None:
        """Release this node's share unchanged, because the attempt has ended."""
        if self._asked is not None:
            self._asked = None
            self._share.release()

    def look(self, now_us: int) -> list[Action]:
        """Check whether the worker is late, or a reply is overdue."""
        if self._asked is not None:
            peer, until_us = self._asked
            if now_us < until_us:
                return []
            self._asked = peer, now_us + ANSWER_US
            return [BreakOff(peer.node, "it did not report which units it ceded")]
        progress = self._share.progress()
        if progress is None or not progress.left or now_us < self._silent_until_us:
            return []
        if not self._falls_behind(progress, now_us):
            return []
        self._silent_until_us = now_us + self._division.due_us // SILENT_PARTS
        return self._offer(progress, now_us)

    def on_message(self, sender: MemberId, message: StealingMessage, now_us: int) -> list[Action]:
        """Handle a participant's message. Messages of other attempts are ignored."""
        order = self._order
        attempt = (order.lineage, order.index, order.ballot)
        told = (message.lineage, message.index, message.ballot)
        if told != attempt or sender not in order.participants:
            return []
        match message:
            case FellBehind(ends_in_us=ends_in_us):
                return self._ask(sender, now_us + ends_in_us, now_us)
            case TakeUnits(number=number):
                if number <= self._answered.get(sender.node, 0):
                    return []
                self._answered[sender.node] = number
                ceded = self._cede(sender)
                return [Tell(sender, UnitsCeded(*attempt, number, ceded.start, ceded.units))]
            case UnitsCeded(number=number, start=start, units=units):
                if self._asked is None or (self._asked[0], self._questions) != (sender, number):
                    return []
                return self._take(sender, UnitRun(start, units))

    def _pace_ns(self, progress: ShareProgress, now_us: int) -> int:
        """Return the time per unit: that of the previous block, or more if this block is slower."""
        before = progress.unit_ns or self._division.paces[self._me][1]
        return max(before, (now_us - progress.began_us) * 1000 // progress.block)

    def _ends_us(self, progress: ShareProgress, now_us: int) -> tuple[int, int]:
        """Return the predicted end times of the current block and of the whole share."""
        pace_ns = self._pace_ns(progress, now_us)
        block_us = max(progress.began_us + progress.block * pace_ns // 1000, now_us)
        return block_us, block_us + progress.left * pace_ns // 1000

    def _falls_behind(self, progress: ShareProgress, now_us: int) -> bool:
        division = self._division
        fixed_ns, unit_ns = division.paces[self._me]
        planned_us = (fixed_ns + (progress.done + progress.block) * unit_ns) // 1000
        block_us, ends_us = self._ends_us(progress, now_us)
        began_us = progress.opened_us - division.opens_us
        due_us = began_us + division.due_us + self._late_us
        return (
            block_us - began_us - planned_us >= division.due_us // LAGGING_PARTS
            and ends_us - due_us >= division.due_us // LATE_PARTS
        )

    def _offer(self, progress: ShareProgress, now_us: int) -> list[Action]:
        """Redistribute the unstarted units, and notify the nodes that would get some."""
        division = self._division
        nodes = tuple(division.paces)
        block_us, ends_us = self._ends_us(progress, now_us)
        pace_ns = self._pace_ns(progress, now_us)
        began_us = progress.opened_us - division.opens_us
        paces: list[tuple[int, int]] = []
        for node in nodes:
            unit_ns = division.paces[node][1]
            free_us = max(began_us + division.ends_us[node] - now_us, 0) + ASKING_US
            if node == self._me:
                free_us, unit_ns = block_us - now_us, pace_ns
            paces.append((free_us * 1000, unit_ns * division.block))
        shares = split(paces, -(-progress.left // division.block))
        gain_us = ends_us - now_us - makespan_ns(paces, shares) // 1000
        if gain_us < division.due_us // LAGGING_PARTS:
            return []
        given = {node: n for node, n in zip(nodes, shares, strict=True) if n and node != self._me}
        self._portions = {node: count * division.block for node, count in given.items()}
        order = self._order
        notice = FellBehind(order.lineage, order.index, order.ballot, ends_us - now_us)
        return [Tell(member, notice) for member in order.participants if member.node in given]

    def _ask(self, sender: MemberId, ends_us: int, now_us: int) -> list[Action]:
        """Request units if this node will finish earlier and its share can still grow."""
        if self._asked is not None:
            return []
        progress = self._share.progress()
        if progress is None or self._ends_us(progress, now_us)[1] >= ends_us:
            return []
        if not self._share.hold():
            return []
        self._asked = sender, now_us + ANSWER_US
        self._questions += 1
        order = self._order
        return [Tell(sender, TakeUnits(order.lineage, order.index, order.ballot, self._questions))]

    def _cede(self, sender: MemberId) -> UnitRun:
        """Remove the units that were offered to the sender from this node's share."""
        portion = self._portions.pop(sender.node, 0)
        ceded = self._share.cede(portion) if portion else None
        return UnitRun(0, 0) if ceded is None else ceded

    def _take(self, sender: MemberId, run: UnitRun) -> list[Action]:
        """Add the stolen units to this node's share, and release the share."""
        total, grain = self._order.stop - self._order.start, self._division.grain
        fits = not run.start % grain and run.start + run.units <= total
        if run.units and not (fits and self._share.add(run)):
            reason = f"it ceded an invalid range of {run.units} units starting at {run.start}"
            return [BreakOff(sender.node, reason)]
        self._asked = None
        self._share.release()
        self._late_us += run.units * self._division.paces[self._me][1] // 1000
        return []
