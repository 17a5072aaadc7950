"""Driver for the work-stealing state machine of one share: timer, messages and actions."""

import asyncio
from collections.abc import Sequence

from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.stealable_share import SharedMemoryShare
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_p2p.cluster.executor.events import OfferShare
from greedw_p2p.cluster.node.scheduling.stealing import (
    AbortStealingAttempt,
    Action,
    SendStealingMessage,
    WorkStealing,
)
from greedw_p2p.ids import MemberId
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.wire.messages import StealGrant, StealingMessage

log = get_logger()


class StealingDriver:
    """Work stealing for this node's share, from its first block to the end of the attempt."""

    def __init__(self, context: JobContext, effect: OfferShare, memory: JobMemory) -> None:
        """Start with the share that the plan assigns to this node."""
        attempt, me = effect.attempt, context.me
        runs = [UnitRun(span.start, span.units) for span in attempt.plan.spans_of(me.node)]
        self._key = attempt.index, attempt.ballot
        self._context = context
        self._first = attempt.start
        self._share = SharedMemoryShare(
            memory, effect.ticket, attempt.start, attempt.spec.unit_samples, runs
        )
        self._stealing = WorkStealing(me, attempt, effect.blocks, self._share)
        self._loop = asyncio.get_running_loop()
        self._timer = self._schedule_poll()

    @property
    def runs(self) -> tuple[UnitRun, ...]:
        """The ranges of samples that the share currently consists of."""
        return tuple(
            UnitRun(self._first + run.start, run.units) for run in self._share.runs if run.units
        )

    def handle_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a participant's message."""
        self._perform(self._stealing.on_message(sender, message, monotonic_us()))

    def end(self) -> None:
        """Freeze the share. Steal requests from peers are still answered."""
        self._timer.cancel()
        self._stealing.end()

    def _schedule_poll(self) -> asyncio.TimerHandle:
        return self._loop.call_later(self._stealing.poll_interval_us / 1e6, self._poll)

    def _poll(self) -> None:
        if not self._context.data_plane.is_running(*self._key):
            self.end()
            return
        self._timer = self._schedule_poll()
        self._perform(self._stealing.poll(monotonic_us()))

    def _perform(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case SendStealingMessage(to, message):
                    if isinstance(message, StealGrant) and message.units:
                        log.info(
                            "units ceded", entry=message.index, units=message.units, to=to.node
                        )
                    self._context.send_stealing_message(to, message)
                case AbortStealingAttempt(peer, reason):
                    self._context.data_plane.own_failed(*self._key, reason, peer)
