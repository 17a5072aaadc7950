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

from greedw_p2p.executor.events import AttemptStarted
from greedw_p2p.executor.reports import SegmentTrained
from greedw_p2p.executor.request_queue import WorkerQueue
from greedw_p2p.executor.requests import CancelComputation, TrainSegment
from greedw_p2p.ids import ContentDigest
from greedw_p2p.node.effects import BeginAttempt


@dataclass(slots=True, eq=False)
class SoloSegment:
    """A requested solo segment; the worker writes the resulting state to ``region``."""

    attempt: BeginAttempt
    region: int
    ticket: int


class SoloTraining:
    """Requests solo segments from the worker, one at a time."""

    def __init__(self, queue: WorkerQueue) -> None:
        self._queue: Final = queue
        self._segment: SoloSegment | None = None
        """The current segment, until the worker replies."""

        self._canceled: SoloSegment | None = None
        """A canceled segment that the worker has not replied to yet. The next segment waits for it.
        """

        self._last_ticket = 0
        self._last_finished: tuple[ContentDigest, int] | None = None
        """The state digest and the ticket of the newest finished segment."""

        self._committed_segment: tuple[int, int] = 0, 0
        """The ticket of the segment whose state was committed, and that state's version."""

    def begin(self, event: AttemptStarted, region: int, version: int) -> None:
        """Request a segment that starts from this version of the committed state."""
        attempt = event.attempt
        self._last_ticket += 1
        ticket, committed_version = self._committed_segment
        segment = self._segment = SoloSegment(attempt, region, self._last_ticket)
        request = TrainSegment(
            segment.ticket,
            ticket if committed_version == version else 0,
            attempt.round_number,
            attempt.min_duration_us,
            region,
            event.allowed_percent,
        )
        self._queue.submit(request, segment, attempt.stop - attempt.start)

    def release_region(self, region: int) -> bool:
        """Cancel the segment that uses a region, and return whether the region is free now.

        If it is not, it becomes free with the worker's reply.
        """
        segment = self._segment
        if segment is None or segment.region != region:
            return True
        self._segment = None
        if self._queue.withdraw(segment):
            return True
        assert self._canceled is None, "the worker has one computation at a time"
        self._canceled = segment
        self._queue.send_immediately(CancelComputation())
        return False

    def on_finished(self, segment: SoloSegment, report: SegmentTrained) -> bool:
        """Handle the worker's reply for a segment; return False if the segment was canceled."""
        if segment is self._canceled:
            self._canceled = None
            return False
        self._segment = None
        if report.rounds:
            self._last_finished = report.result, segment.ticket
        return True

    def on_committed(self, result: ContentDigest | None, version: int) -> None:
        """Record the result that produced this version of the committed state."""
        if self._last_finished is None:
            return
        if self._last_finished[0] == result:
            self._committed_segment = self._last_finished[1], version
        elif self._segment is None and self._canceled is None:
            self._last_finished = None
            self._queue.send_immediately(CancelComputation())

    def on_worker_lost(self) -> int | None:
        """Discard all pending segments; return the region of a canceled one, if any."""
        dropped, self._canceled = self._canceled, None
        self._segment, self._last_finished, self._committed_segment = None, None, (0, 0)
        return None if dropped is None else dropped.region
