"""Track the solo segments that this node has requested from its worker, and their results.

Rules:

1. A segment's result is a snapshot, which the caller holds. The snapshot of an accepted segment is
   kept until the next commit or until another result is accepted. The newest unaccepted snapshots
   are kept too, because the node may be about to accept one.
2. The worker continues speculatively while the other members fetch the state. The next segment
   continues that work if exactly that state has been committed and nothing else has changed it. The
   worker is stopped as soon as another node's result is committed, because its work is then
   useless.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.executor.events import AttemptStarted
from greedw_p2p.cluster.executor.reports import SegmentTrained
from greedw_p2p.cluster.executor.request_queue import WorkerQueue
from greedw_p2p.cluster.executor.requests import CancelComputation, TrainSegment
from greedw_p2p.cluster.node.effects import BeginAttempt
from greedw_p2p.ids import ContentDigest, StateDigest

UNACCEPTED_KEPT: Final = 2
"""Number of unaccepted segment results that are kept: a trained one and a fetched one."""


@dataclass(slots=True, eq=False)
class SoloSegment:
    """A requested solo segment."""

    attempt: BeginAttempt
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

        self._accepted: ContentDigest | None = None
        self._unaccepted: deque[ContentDigest] = deque(maxlen=UNACCEPTED_KEPT)
        self._last_ticket = 0
        self._last_finished: tuple[ContentDigest, int] | None = None
        """The state digest and the ticket of the newest finished segment."""

        self._committed_segment: tuple[int, int] = 0, 0
        """The ticket of the segment whose state was committed, and that state's version."""

    @property
    def snapshots(self) -> list[StateDigest]:
        """The results of the open entry that the caller must hold."""
        return [StateDigest(digest) for digest in (self._accepted, *self._unaccepted) if digest]

    def add_result(self, digest: ContentDigest) -> None:
        """Record that the caller holds a segment's snapshot."""
        if digest in self._unaccepted:
            self._unaccepted.remove(digest)
        self._unaccepted.append(digest)

    def accept(self, digest: ContentDigest | None) -> None:
        """Keep the snapshot of the accepted segment; None if a round was accepted instead."""
        self._accepted = digest

    def begin(self, event: AttemptStarted, version: int) -> None:
        """Request a segment that starts from this version of the committed state."""
        attempt = event.attempt
        self._last_ticket += 1
        ticket, committed_version = self._committed_segment
        segment = self._segment = SoloSegment(attempt, self._last_ticket)
        request = TrainSegment(
            segment.ticket,
            ticket if committed_version == version else 0,
            attempt.round_number,
            attempt.min_duration_us,
            event.allowed_percent,
            attempt.evaluation,
        )
        self._queue.submit(request, segment, attempt.stop - attempt.start)

    def cancel(self) -> None:
        """Cancel the current segment, if there is one."""
        segment, self._segment = self._segment, None
        if segment is None or self._queue.withdraw(segment):
            return
        assert self._canceled is None, "the worker has one computation at a time"
        self._canceled = segment
        self._queue.send_immediately(CancelComputation())

    def on_finished(self, segment: SoloSegment, report: SegmentTrained) -> bool:
        """Handle the worker's reply for a segment; return False if the segment was canceled."""
        if segment is self._canceled:
            self._canceled = None
            return False
        self._segment = None
        if report.rounds:
            self._last_finished = report.result, segment.ticket
            self.add_result(report.result)
        return True

    def on_committed(self, result: ContentDigest, version: int) -> None:
        """Record the result that produced this version of the committed state."""
        self._accepted = None
        self._unaccepted.clear()
        if self._last_finished is None:
            return
        if self._last_finished[0] == result:
            self._committed_segment = self._last_finished[1], version
        elif self._segment is None and self._canceled is None:
            self._last_finished = None
            self._queue.send_immediately(CancelComputation())

    def on_worker_lost(self) -> None:
        """Discard all pending segments. The results of finished ones remain."""
        self._segment = self._canceled = self._last_finished = None
        self._committed_segment = 0, 0
