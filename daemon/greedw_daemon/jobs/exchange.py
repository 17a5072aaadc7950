"""Driver for the work-stealing state machine of one share: timer, messages and actions."""

import asyncio
from collections.abc import Sequence

from greedw_daemon.jobs.open_share import SharedShare
from greedw_daemon.jobs.surroundings import JobSurroundings
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_p2p.ids import MemberId
from greedw_p2p.node.jobs.stealing import Action, BreakOff, Stealing, Tell
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.wire.messages import StealingMessage, UnitsCeded
from greedw_p2p.work.events import OfferShare

log = get_logger()


class Exchange:
    """Work stealing for this node's share, from its first block to the end of the attempt."""

    def __init__(self, around: JobSurroundings, effect: OfferShare, memory: JobMemory) -> None:
        """Start with the share that the plan assigns to this node."""
        order, me = effect.order, around.me
        runs = [UnitRun(span.start, span.units) for span in order.plan.spans_of(me.node)]
        self._key = order.index, order.ballot
        self._around = around
        self._first = order.start
        self._share = SharedShare(memory, effect.ticket, order.start, order.spec.grain, runs)
        self._stealing = Stealing(me, order, effect.division, self._share)
        self._loop = asyncio.get_running_loop()
        self._timer = self._look_later()

    @property
    def runs(self) -> tuple[UnitRun, ...]:
        """The runs of samples that the share currently consists of."""
        return tuple(
            UnitRun(self._first + run.start, run.units) for run in self._share.runs if run.units
        )

    def received(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a participant's message."""
        self._act(self._stealing.on_message(sender, message, monotonic_us()))

    def end(self) -> None:
        """Freeze the share. Steal requests from peers are still answered."""
        self._timer.cancel()
        self._stealing.end()

    def _look_later(self) -> asyncio.TimerHandle:
        return self._loop.call_later(self._stealing.look_every_us / 1e6, self._look)

    def _look(self) -> None:
        if not self._around.data_plane.is_running(*self._key):
            self.end()
            return
        self._timer = self._look_later()
        self._act(self._stealing.look(monotonic_us()))

    def _act(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case Tell(to, message):
                    if isinstance(message, UnitsCeded) and message.units:
                        log.info(
                            "units ceded", entry=message.index, units=message.units, to=to.node
                        )
                    self._around.tell(to, message)
                case BreakOff(peer, reason):
                    self._around.data_plane.own_failed(*self._key, reason, peer)
