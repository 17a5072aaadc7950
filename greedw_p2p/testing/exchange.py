"""Work stealing on a simulated host: the real state machine with a simulated share."""

from collections.abc import Callable, Iterable
from typing import Protocol

from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.node.jobs.stealing import Action, BreakOff, Stealing, Tell
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.testing.share import SimShare
from greedw_p2p.wire.messages import FellBehind, StealingMessage, TakeUnits, UnitsCeded
from greedw_p2p.work.events import OfferShare

STEP_OF: dict[type, str] = {FellBehind: "behind", TakeUnits: "asked", UnitsCeded: "ceded"}
"""Protocol step for each message type. A targeted fault can fire just before such a message is
sent."""


class ExchangeHost(Protocol):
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

    def when_running(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay, within this incarnation; a pause defers it."""
        ...

    def tell(self, to: MemberId, message: StealingMessage) -> None:
        """Send a work-stealing message to another participant."""
        ...

    def at_step(self, step: str) -> bool:
        """Run the fault hook at a step; return False if the host crashed."""
        ...


class SimExchange:
    """Runs work stealing for one share, which may gain or lose units."""

    def __init__(
        self,
        host: ExchangeHost,
        effect: OfferShare,
        *,
        wake: Callable[[], None],
        is_running: Callable[[], bool],
        broken: Callable[[NodeId, str], None],
    ) -> None:
        order, division = effect.order, effect.division
        self._host = host
        self._first = order.start
        self._is_running = is_running
        self._broken = broken
        spans = [UnitRun(span.start, span.units) for span in order.plan.spans_of(host.node_id)]
        where = order.start, effect.ticket
        self.share = SimShare(division, spans, lambda: host.now_us, wake, *where)
        me = next(m for m in order.participants if m.node == host.node_id)
        self._stealing = Stealing(me, order, division, self.share)
        self._look_later()

    @property
    def runs(self) -> tuple[UnitRun, ...]:
        """The samples that currently make up the share."""
        return tuple(
            UnitRun(self._first + run.start, run.units) for run in self.share.runs if run.units
        )

    def told(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant."""
        self._act(self._stealing.on_message(sender, message, self._host.now_us))
        if isinstance(message, UnitsCeded) and message.units:
            self._host.at_step("taken")

    def end(self) -> None:
        """Stop work stealing, so that the share keeps its current units."""
        self._stealing.end()

    def _look_later(self) -> None:
        self._host.when_running(self._stealing.look_every_us, self._look)

    def _look(self) -> None:
        if not self._is_running():
            self.end()
        elif not self.share.is_closed:
            self._look_later()
            self._act(self._stealing.look(self._host.now_us))

    def _act(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case Tell(to, message):
                    if not self._host.at_step(STEP_OF[type(message)]):
                        return
                    self._host.tell(to, message)
                case BreakOff(peer, reason):
                    self._broken(peer, reason)
