"""A stripe that records when each chunk is sent and received, for traced attempts only."""

from greedw_daemon.data_plane.links import BulkLink, FrameVerdict
from greedw_daemon.data_plane.order import AttemptOrder, StripeOrder, StripePieces
from greedw_daemon.data_plane.stripe import StripeMemory, StripeOwner, StripeReduce
from greedw_daemon.spans import Doing, SpanRecorder
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.reduction.layout import ChunkSpan


class TracedStripe(StripeReduce):
    """A ``StripeReduce`` that reports its activity to a span recorder."""

    def __init__(
        self,
        order: AttemptOrder,
        stripe: StripeOrder,
        pieces: StripePieces,
        memory: StripeMemory,
        owner: StripeOwner,
        recorder: SpanRecorder,
    ) -> None:
        super().__init__(order, stripe, pieces, memory, owner)
        self._recorder = recorder
        self._entry = order.index
        self._began_us: dict[BulkLink, int] = {}

    def chunk_began(self, link: BulkLink, head: bytes) -> memoryview | FrameVerdict:
        """Record the time at which the chunk starts to arrive."""
        self._began_us[link] = monotonic_us()
        return super().chunk_began(link, head)

    def chunk_ended(self, link: BulkLink) -> None:
        """Record a span for the chunk's reception."""
        lane = self._lanes[link]
        doing = Doing.TAKE_RESULT if lane.is_result_coming else Doing.TAKE_SUM
        chunk = self._spans[lane.results_in if lane.is_result_coming else lane.sums_in]
        self._note(doing, self._began_us[link], chunk, link)
        super().chunk_ended(link)

    def _reduce(self, span: ChunkSpan) -> None:
        began_us = monotonic_us()
        super()._reduce(span)
        if self._is_sum:
            self._note(Doing.SUM, began_us, span)
        if not self._is_root and self._up_link is not None:
            self._note(Doing.SEND_SUM, monotonic_us(), span, self._up_link)

    def _send_result(self, span: ChunkSpan) -> None:
        super()._send_result(span)
        for link in self._down_links:
            self._note(Doing.SEND_RESULT, monotonic_us(), span, link)

    def _note(
        self, doing: Doing, start_us: int, chunk: ChunkSpan, link: BulkLink | None = None
    ) -> None:
        self._recorder.add(
            doing,
            start_us,
            self._entry,
            peer="" if link is None else link.peer,
            stripe=self.order.number,
            part=chunk.index,
            nbytes=chunk.nbytes,
        )
