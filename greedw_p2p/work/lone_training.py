"""Track the solo segments that this node has requested from its worker.

Rules:

1. The worker trains a segment in its private memory, and finally writes the state to a result
   region. That region stays reserved until the worker replies, even if the segment is canceled.
2. The worker continues speculatively while the other members fetch the state. The next segment
   continues that work if exactly that state has been committed and nothing else has changed it. The
   worker is stopped as soon as another node's result is committed, because its work is then
   useless.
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
    """A requested solo segment; the worker writes the resulting state to ``region``."""

    order: BeginAttempt
    region: int
    ticket: int


class LoneTraining:
    """Requests solo segments from the worker, one at a time."""

    def __init__(self, line: WorkerLine) -> None:
        self._line: Final = line
        self._stretch: Stretch | None = None
        """The current segment, until the worker replies."""

        self._called_off: Stretch | None = None
        """A canceled segment that the worker has not replied to yet. The next segment waits for it.
        """

        self._tickets = 0
        self._ended: tuple[ContentDigest, int] | None = None
        """The state digest and the ticket of the newest finished segment."""

        self._base: tuple[int, int] = 0, 0
        """The ticket of the segment whose state was committed, and that state's version."""

    def begin(self, event: AttemptBegan, region: int, version: int) -> None:
        """Request a segment that starts from this version of the committed state."""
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
        """Cancel the segment that uses a region, and return whether the region is free now.

        If it is not, it becomes free with the worker's reply.
        """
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
        """Handle the worker's reply for a segment; return False if the segment was canceled."""
        if stretch is self._called_off:
            self._called_off = None
            return False
        self._stretch = None
        if report.rounds:
            self._ended = report.result, stretch.ticket
        return True

    def committed(self, result: ContentDigest | None, version: int) -> None:
        """Record the result that produced this version of the committed state."""
        if self._ended is None:
            return
        if self._ended[0] == result:
            self._base = self._ended[1], version
        elif self._stretch is None and self._called_off is None:
            self._ended = None
            self._line.hurry(CallOff())

    def worker_gone(self) -> int | None:
        """Discard all pending segments; return the region of a canceled one, if any."""
        dropped, self._called_off = self._called_off, None
        self._stretch, self._ended, self._base = None, None, (0, 0)
        return None if dropped is None else dropped.region
