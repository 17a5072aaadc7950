"""Work stealing on a simulated host: the real state machine with a simulated share."""

from collections.abc import Callable, Iterable
from typing import Protocol

from greedw_p2p.cluster.executor.events import OfferShare
from greedw_p2p.cluster.node.scheduling.stealing import (
    AbortStealingAttempt,
    Action,
    SendStealingMessage,
    WorkStealing,
)
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.share import SimShare
from greedw_p2p.wire.messages import StealGrant, StealingMessage, StealRequest, StragglerNotice

STEP_BY_MESSAGE_TYPE: dict[type, str] = {
    StragglerNotice: "straggler-notice",
    StealRequest: "steal-request",
    StealGrant: "steal-grant",
}
"""Name of the protocol step for each message type. A targeted fault can be injected just before
such a message is sent."""


class StealingHost(Protocol):
    """The host interface that work stealing uses."""

    @property
    def node_id(self) -> NodeId:
        """The host's node id."""
        ...

    @property
    def now_us(self) -> int:
        """The current time on the host's clock."""
        ...

    @property
    def unit_us(self) -> int:
        """The host's current compute time per sample, in microseconds."""
        ...

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay, within this incarnation; a pause defers it."""
        ...

    def send_stealing_message(self, to: MemberId, message: StealingMessage) -> None:
        """Send a work-stealing message to another participant."""
        ...

    def at_step(self, step: str) -> bool:
        """Run the fault hook at a step; return False if the host crashed."""
        ...


class SimStealing:
    """Runs work stealing for one share, which may gain or lose units."""

    def __init__(
        self,
        host: StealingHost,
        effect: OfferShare,
        *,
        wake: Callable[[], None],
        is_running: Callable[[], bool],
        on_failure: Callable[[NodeId, str], None],
    ) -> None:
        attempt_spec, blocks = effect.attempt, effect.blocks
        self._host = host
        self._first_unit = attempt_spec.start
        self._is_running = is_running
        self._on_failure = on_failure
        spans = [
            UnitRun(span.start, span.units) for span in attempt_spec.plan.spans_of(host.node_id)
        ]
        position = attempt_spec.start, effect.ticket
        self.share = SimShare(blocks, spans, lambda: host.now_us, wake, *position)
        me = next(m for m in attempt_spec.participants if m.node == host.node_id)
        self._stealing = WorkStealing(me, attempt_spec, blocks, self.share)
        self._schedule_poll()

    @property
    def runs(self) -> tuple[UnitRun, ...]:
        """The samples that currently make up the share."""
        return tuple(
            UnitRun(self._first_unit + run.start, run.units) for run in self.share.runs if run.units
        )

    def on_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant."""
        self._perform(self._stealing.on_message(sender, message, self._host.now_us))
        if isinstance(message, StealGrant) and message.units:
            self._host.at_step("grant-received")

    def end(self) -> None:
        """Stop work stealing, so that the share keeps its current units."""
        self._stealing.end()

    def _schedule_poll(self) -> None:
        self._host.call_later(self._stealing.poll_interval_us, self._poll)

    def _poll(self) -> None:
        if not self._is_running():
            self.end()
        elif not self.share.is_closed:
            self._schedule_poll()
            self._perform(self._stealing.poll(self._host.now_us))

    def _perform(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case SendStealingMessage(to, message):
                    if not self._host.at_step(STEP_BY_MESSAGE_TYPE[type(message)]):
                        return
                    self._host.send_stealing_message(to, message)
                case AbortStealingAttempt(peer, reason):
                    self._on_failure(peer, reason)
