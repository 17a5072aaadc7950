"""Trace spans of a job's work on this node, for ``greedw trace``."""

from greedw_daemon.events.spans import SpanKind, SpanRecorder
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.cluster.executor.reports import (
    BucketReady,
    Computed,
    Report,
    SegmentTrained,
)
from greedw_p2p.cluster.executor.requests import Apply, Request
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import BeginAttempt, FetchResult
from greedw_p2p.cluster.node.events import AttemptFinished


class JobTracer:
    """Records a span for each phase of a log entry's work while tracing is on."""

    def __init__(self, recorder: SpanRecorder) -> None:
        self._recorder = recorder
        self._attempt: BeginAttempt | None = None
        self._started_us = 0
        self._apply_started_us: int | None = None
        self._fetch_started_us: int | None = None

    def on_attempt_started(self, attempt: BeginAttempt) -> None:
        """Set the attempt to which subsequent spans belong."""
        self._attempt = attempt
        if self._recorder.is_recording:
            if attempt.kind is not EntryKind.EVALUATION:
                self._recorder.on_round_start()
            self._started_us = monotonic_us()

    def on_attempt_finished(self, event: AttemptFinished) -> None:
        """Record the span of a round, from the start of its attempt to its complete result."""
        attempt = self._attempt
        if (
            not self._recorder.is_recording
            or attempt is None
            or attempt.kind is not EntryKind.ROUND
        ):
            return
        if (attempt.index, attempt.ballot) == (event.index, event.ballot):
            self._recorder.add(SpanKind.ROUND, self._started_us, attempt.index)

    def on_fetch_started(self, request: FetchResult) -> None:
        """Start timing the fetch of a solo segment's state, which is traced as a round."""
        self._fetch_started_us = None
        if self._recorder.is_recording and request.is_state:
            self._recorder.on_round_start()
            self._fetch_started_us = monotonic_us()

    def on_fetch_finished(self, request: FetchResult, nbytes: int) -> None:
        """Record the spans of a completed state fetch."""
        if self._fetch_started_us is not None:
            self._recorder.add(
                SpanKind.RECEIVE_RESULT,
                self._fetch_started_us,
                request.index,
                peer=request.holder,
                nbytes=nbytes,
            )
            self._recorder.add(SpanKind.ROUND, self._fetch_started_us, request.index)

    def on_request(self, request: Request) -> None:
        """Record when the worker is asked to apply a result."""
        if isinstance(request, Apply):
            self._apply_started_us = monotonic_us()

    def on_applied(self) -> None:
        """Record the span of applying a result."""
        if self._apply_started_us is not None:
            self._recorder.add(SpanKind.APPLY, self._apply_started_us, self._index)

    def on_report(self, report: Report) -> None:
        """Record the spans that a worker report describes."""
        match report:
            case BucketReady(bucket=bucket):
                self._recorder.add(SpanKind.BUCKET, monotonic_us(), self._index, part=bucket)
            case Computed(compute_us=compute_us):
                started_us = monotonic_us() - compute_us
                self._recorder.add(SpanKind.COMPUTE, started_us, self._index)
            case SegmentTrained(rounds=rounds, compute_us=compute_us) if rounds:
                # The segment may have started while the other members fetched the previous state.
                started_us = monotonic_us() - compute_us
                self._recorder.add(SpanKind.COMPUTE, started_us, self._index, part=rounds)
                self._recorder.add(SpanKind.ROUND, self._started_us, self._index)
            case _:
                pass

    @property
    def _index(self) -> int:
        return 0 if self._attempt is None else self._attempt.index
