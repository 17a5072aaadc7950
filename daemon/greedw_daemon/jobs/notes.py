"""Trace spans of a job's work on this node, for ``greedw trace``."""

from greedw_daemon.spans import Doing, SpanRecorder
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import BeginAttempt, FetchResult
from greedw_p2p.node.events import AttemptFinished
from greedw_p2p.work.requests import (
    Apply,
    BucketReady,
    Compute,
    Computed,
    Evaluate,
    Report,
    Request,
    TrainedAlone,
    WorkedEarly,
)


class WorkNotes:
    """Records a span for each phase of a log entry's work while tracing is on."""

    def __init__(self, recorder: SpanRecorder) -> None:
        self._recorder = recorder
        self._order: BeginAttempt | None = None
        self._began_us = self._asked_us = 0
        self._applying_us: int | None = None
        self._fetching_us: int | None = None

    def attempt_begins(self, order: BeginAttempt) -> None:
        """Set the attempt to which subsequent spans belong."""
        self._order = order
        if self._recorder.is_on:
            if order.kind is not EntryKind.EVALUATION:
                self._recorder.round_begins()
            self._began_us = monotonic_us()

    def attempt_finished(self, event: AttemptFinished) -> None:
        """Record the span of a round, from the start of its attempt to its complete result."""
        order = self._order
        if not self._recorder.is_on or order is None or order.kind is not EntryKind.ROUND:
            return
        if (order.index, order.ballot) == (event.index, event.ballot):
            self._recorder.add(Doing.ROUND, self._began_us, order.index)

    def fetch_begins(self, order: FetchResult) -> None:
        """Start timing the fetch of a solo segment's state, which is traced as a round."""
        self._fetching_us = None
        if self._recorder.is_on and order.is_state:
            self._recorder.round_begins()
            self._fetching_us = monotonic_us()

    def fetched(self, order: FetchResult, nbytes: int) -> None:
        """Record the spans of a completed state fetch."""
        if self._fetching_us is not None:
            self._recorder.add(
                Doing.TAKE_RESULT,
                self._fetching_us,
                order.index,
                peer=order.holder,
                nbytes=nbytes,
            )
            self._recorder.add(Doing.ROUND, self._fetching_us, order.index)

    def asked(self, request: Request) -> None:
        """Record the time of a request to the worker."""
        if isinstance(request, Compute | Evaluate):
            self._asked_us = monotonic_us()
        elif isinstance(request, Apply):
            # An incremental apply is part of the speculative round's spans.
            self._applying_us = None if request.early else monotonic_us()

    def applied(self) -> None:
        """Record the span of applying a result."""
        if self._applying_us is not None:
            self._recorder.add(Doing.APPLY, self._applying_us, self._index)

    def heard(self, report: Report) -> None:
        """Record the spans that a worker report describes."""
        match report:
            case BucketReady(bucket=bucket):
                self._recorder.add(Doing.BUCKET, monotonic_us(), self._index, part=bucket)
            case Computed(compute_us=compute_us):
                # Speculative work done before the request has its own spans.
                began_us = max(monotonic_us() - compute_us, self._asked_us)
                self._recorder.add(Doing.COMPUTE, began_us, self._index)
            case TrainedAlone(rounds=rounds, compute_us=compute_us) if rounds:
                # The segment may have started while the other members fetched the previous state.
                began_us = monotonic_us() - compute_us
                self._recorder.add(Doing.COMPUTE, began_us, self._index, part=rounds)
                self._recorder.add(Doing.ROUND, self._began_us, self._index)
            case WorkedEarly(spells, is_kept):
                doing = Doing.COMPUTE_EARLY if is_kept else Doing.COMPUTE_IN_VAIN
                for start_us, length_us in spells:
                    until_us = start_us + length_us
                    self._recorder.add(doing, start_us, self._index, until_us=until_us)
            case _:
                pass

    @property
    def _index(self) -> int:
        return 0 if self._order is None else self._order.index
