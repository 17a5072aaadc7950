"""What this node trains alone, as far as its worker is with it.

Rules:

1. A stretch is trained in the worker's own memory, and its state written to a region for results in
   the end. That region is nobody else's until the worker has answered, wanted or not.
2. The worker trains on while the others fetch the state. The next stretch goes on from there if
   that very state is committed by then, and nothing came between. It stops as soon as another
   node's result is committed: nobody will want what it comes to.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import ContentDigest
from greedw_p2p.node.effects import BeginAttempt
from greedw_p2p.work.events import AttemptBegan
from greedw_p2p.work.line import WorkerLine
from greedw_p2p.work.requests import CallOff, TrainAlone, TrainedAlone


@dataclass(slots=True, eq=False)
class Stretch:
    """Rounds that the worker trains, to be answered; ``region`` gets their state."""

    order: BeginAttempt
    region: int
    ticket: int


class LoneTraining:
    """Asks the worker for stretches, one at a time."""

    def __init__(self, line: WorkerLine) -> None:
        self._line: Final = line
        self._stretch: Stretch | None = None
        """The one that is wanted and not answered."""

        self._called_off: Stretch | None = None
        """One that was wanted, and that the worker has not answered yet. The next one waits."""

        self._tickets = 0
        self._ended: tuple[ContentDigest, int] | None = None
        """The state of the newest stretch that has ended, and its ticket."""

        self._base: tuple[int, int] = 0, 0
        """The ticket of the stretch that has led to a committed state, and its version."""

    def begin(self, event: AttemptBegan, region: int, version: int) -> None:
        """Have a stretch trained from this version of the committed state."""
        order = event.order
        self._tickets += 1
        ticket, base = self._base
        stretch = self._stretch = Stretch(order, region, self._tickets)
        request = TrainAlone(
            stretch.ticket,
            ticket if base == version else 0,
            order.round_number,
            order.least_us,
            region,
            event.allowed_percent,
        )
        self._line.ask(request, stretch, order.stop - order.start)

    def lets_go(self, region: int) -> bool:
        """Want a stretch no more; tell whether its region is free, or will be with the answer."""
        stretch = self._stretch
        if stretch is None or stretch.region != region:
            return True
        self._stretch = None
        if self._line.withdraw(stretch):
            return True
        assert self._called_off is None, "the worker has one computation at a time"
        self._called_off = stretch
        self._line.hurry(CallOff())
        return False

    def ended(self, stretch: Stretch, report: TrainedAlone) -> bool:
        """Take the answer for a stretch; tell whether it is still wanted."""
        if stretch is self._called_off:
            self._called_off = None
            return False
        self._stretch = None
        if report.rounds:
            self._ended = report.result, stretch.ticket
        return True

    def committed(self, result: ContentDigest | None, version: int) -> None:
        """Take note of the result that has led to this version of the committed state."""
        if self._ended is None:
            return
        if self._ended[0] == result:
            self._base = self._ended[1], version
        elif self._stretch is None and self._called_off is None:
            self._ended = None
            self._line.hurry(CallOff())

    def worker_gone(self) -> int | None:
        """Expect no answer any more; return the region that nobody wanted, if there is one."""
        dropped, self._called_off = self._called_off, None
        self._stretch, self._ended, self._base = None, None, (0, 0)
        return None if dropped is None else dropped.region
