"""A stripe that records when each chunk is sent and received, for traced attempts only."""

from greedw_daemon.data_plane.attempt_spec import AttemptSpec, StripeChunks, StripeSpec
from greedw_daemon.data_plane.links import BulkLink, FrameVerdict
from greedw_daemon.data_plane.stripe import StripeMemory, StripeOwner, StripeReduce
from greedw_daemon.events.spans import SpanKind, SpanRecorder
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.reduction.layout import ChunkSpan


class TracedStripe(StripeReduce):
    """A ``StripeReduce`` that reports its activity to a span recorder."""

    def __init__(
        self,
        spec: AttemptSpec,
        stripe: StripeSpec,
        chunks: StripeChunks,
        memory: StripeMemory,
        owner: StripeOwner,
        recorder: SpanRecorder,
    ) -> None:
        super().__init__(spec, stripe, chunks, memory, owner)
        self._recorder = recorder
        self._entry = spec.index
        self._started_us: dict[BulkLink, int] = {}

    def chunk_started(self, link: BulkLink, head: bytes) -> memoryview | FrameVerdict:
        """Record the time at which the chunk starts to arrive."""
        self._started_us[link] = monotonic_us()
        return super().chunk_started(link, head)

    def chunk_ended(self, link: BulkLink) -> None:
        """Record a span for the chunk's reception."""
        stream = self._streams[link]
        activity = SpanKind.RECEIVE_RESULT if stream.is_receiving_result else SpanKind.RECEIVE_SUM
        chunk = self._spans[
            stream.results_received if stream.is_receiving_result else stream.sums_received
        ]
        self._record_span(activity, self._started_us[link], chunk, link)
        super().chunk_ended(link)

    def _reduce(self, span: ChunkSpan) -> None:
        started_us = monotonic_us()
        super()._reduce(span)
        if self._computes_sum:
            self._record_span(SpanKind.SUM, started_us, span)
        if not self._is_root and self._up_link is not None:
            self._record_span(SpanKind.SEND_SUM, monotonic_us(), span, self._up_link)

    def _send_result(self, span: ChunkSpan) -> None:
        super()._send_result(span)
        for link in self._down_links:
            self._record_span(SpanKind.SEND_RESULT, monotonic_us(), span, link)

    def _record_span(
        self, activity: SpanKind, start_us: int, chunk: ChunkSpan, link: BulkLink | None = None
    ) -> None:
        self._recorder.add(
            activity,
            start_us,
            self._entry,
            peer="" if link is None else link.peer,
            stripe=self.spec.number,
            part=chunk.index,
            nbytes=chunk.nbytes,
        )
