"""One stripe of a running all-reduce: binds its pure state machine to memory and links.

``greedw_p2p.reduction.attempt`` makes the decisions; this module moves the bytes. Children's chunks
are received into slots (buffers of one chunk each) and summed into the result buffer. Result chunks
are received directly into that buffer. Only sparse chunks are copied, to encode and decode them.

Partial sums travel "up" the reduce tree and the result travels "down" the broadcast tree. A chunk's
"head" is the encoded start of its frame, before the body. A "summary" is the frame after the last
chunk, which carries the metrics.

Two neighbors share one connection for the stripe, regardless of their roles in its two trees. One
of them opens the stream (``StripeSpec``), and the other replies on the same connection.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from greedw_daemon.data_plane.attempt_spec import (
    AttemptSpec,
    StripeChunks,
    StripeSpec,
    Vector,
    bytes_of,
    chunk_view,
)
from greedw_daemon.data_plane.frames import StripeFrames
from greedw_daemon.data_plane.links import BulkLink, FrameVerdict
from greedw_daemon.data_plane.neighbor_stream import (
    NeighborStream,
    check_summary,
    malformed_chunk_error,
    next_span,
)
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.errors import (
    MalformedFrameError,
    MalformedMessageError,
    PeerError,
    ViewMismatchError,
)
from greedw_p2p.ids import NodeId
from greedw_p2p.kernels import bfloat16
from greedw_p2p.kernels.quantization import sum_quantized_slots
from greedw_p2p.kernels.summation import sum_integer_slots, sum_slots
from greedw_p2p.reduction import attempt
from greedw_p2p.reduction.attempt import AttemptPhase, StripeAttempt, StripeShape
from greedw_p2p.reduction.content import StripeHash
from greedw_p2p.reduction.layout import ELEMENT_BYTES, ChunkSpan, ElementKind
from greedw_p2p.reduction.parts import MetricSums, SumMetadata
from greedw_p2p.reduction.sparse_chunks import decode_sparse, encode_sparse, is_sparse_size
from greedw_p2p.wire.codec import encode
from greedw_p2p.wire.framing import with_body_bytes
from greedw_p2p.wire.messages import (
    BulkMessage,
    PartChunk,
    PartSummary,
    ResultChunk,
    ResultSummary,
    StreamOpen,
)

_NO_BODY: Final = memoryview(b"")
_RESULT_ARRIVED: Final = attempt.ResultChunkArrived()
_BLOCK_SUMS: Final = {
    ElementKind.INT8_BLOCKS: sum_quantized_slots,
    ElementKind.BFLOAT16_BLOCKS: bfloat16.sum_slots,
}


class StripeOwner(Protocol):
    """The attempt that a stripe belongs to."""

    @property
    def has_ended(self) -> bool:
        """Whether the attempt has ended for any reason, after which no work may be done."""
        ...

    def name_of(self, node: NodeId, /) -> str:
        """Return a node's human-readable name."""
        ...

    def check_not_suspended(self) -> bool:
        """Return whether the attempt may continue; abort it if the process was suspended."""
        ...

    def stripe_finished(self, stripe: "StripeReduce") -> None:
        """Handle a stripe whose result is complete and has been sent to all its children."""
        ...

    def stripe_failed(
        self, stripe: "StripeReduce", link: BulkLink | None, error: PeerError
    ) -> None:
        """Handle a peer's protocol violation; ``link``, if given, leads to the peer at fault."""
        ...


class StripeMemory(msgspec.Struct, frozen=True):
    """A stripe's buffers: the local gradients, the result, and the receive slots.

    ``slots`` has the shape (children, slots, elements). ``digest`` hashes the stripe's part of the
    result.
    """

    own: Vector
    own_bytes: memoryview
    result: Vector
    result_bytes: memoryview
    slots: NDArray[np.float32]
    digest: StripeHash


class StripeReduce:
    """One stripe of one attempt on this node."""

    def __init__(
        self,
        spec: AttemptSpec,
        stripe: StripeSpec,
        chunks: StripeChunks,
        memory: StripeMemory,
        owner: StripeOwner,
    ) -> None:
        self.spec: Final = stripe
        self.frames: Final = StripeFrames(spec, stripe, chunks.heads)
        self.final_metrics: tuple[MetricSums, SumMetadata | None] | None = None
        """The round's metrics and, at the root only, the work units that each member contributed.
        Set when the result is complete."""

        self.first_result_us: int | None = None
        """Time at which the first result chunk was available on this node."""

        self._owner: Final = owner
        self._spans: Final = chunks.spans
        self._is_root: Final = stripe.is_root
        # A leaf of the reduce tree sends its own chunks unchanged.
        self._computes_sum: Final = stripe.is_root or bool(stripe.up_children)
        self._is_integer: Final = spec.layout.kind is ElementKind.INT64
        self._sum: Final = _BLOCK_SUMS.get(spec.layout.kind, sum_slots)
        self._is_sparse: Final = spec.is_sparse
        self._divisor: Final = np.float32(spec.divisor if stripe.is_root else 1)
        self._send_buffer_bytes: Final = spec.send_buffer_bytes
        self._ready_chunks: Final = chunks.ready_chunks
        self._own = memory.own
        self._result = memory.result
        self._slots = memory.slots
        self._digest = memory.digest
        self._result_bytes = memory.result_bytes
        self._up_bytes = self._result_bytes if self._computes_sum else memory.own_bytes
        self._slots_bytes = bytes_of(memory.slots.reshape(-1))
        self._machine = StripeAttempt(
            StripeShape(
                chunks=len(chunks.spans),
                children=len(stripe.up_children),
                down_children=len(stripe.down_children),
                is_root=stripe.is_root,
                window_chunks=spec.window_chunks,
                participants=spec.participants,
                total_units=spec.total_units,
                receive_slots=memory.slots.shape[1],
            )
        )
        self._child_chunk_events = [
            attempt.ChildChunkArrived(n) for n in range(len(stripe.up_children))
        ]
        self._events: deque[tuple[attempt.Event, BulkLink | None]] = deque()
        self._is_draining = False
        self._links_to_resume: list[BulkLink] = []
        self._is_resuming = False
        self._streams: dict[BulkLink, NeighborStream] = {}
        self._link_to: dict[NodeId, BulkLink] = {}
        self._up_link: BulkLink | None = None
        self._down_links: list[BulkLink] = []
        self._up_summary = b""
        self._down_summary = b""

    # -- queries from the attempt ---------------------------------------------------------------

    @property
    def is_done(self) -> bool:
        """Whether the result is complete and has been sent to all broadcast children."""
        return self.final_metrics is not None and self._is_down_linked

    def missing_peers(self) -> tuple[NodeId, ...]:
        """Return the neighbors to which this node must open a stream but has no link yet."""
        return tuple(peer for peer in self.spec.opened_here if peer not in self._link_to)

    def is_using(self, link: BulkLink) -> bool:
        """Return whether the stripe depends on this link; false once the result is complete."""
        return self.final_metrics is None and link in self._streams

    def has_used(self, link: BulkLink) -> bool:
        """Return whether this link has carried any frame of the stripe."""
        return link in self._streams

    def phase(self) -> str:
        """Describe what the stripe is waiting for (diagnostic only)."""
        waiting = self._machine.wait_state()
        missing_peers = self.missing_peers()
        if missing_peers and waiting.phase is not AttemptPhase.COMPUTE:
            return f"{waiting.phase}: connecting to {self._names(missing_peers)}"
        expected = "the summary" if waiting.chunk is None else f"chunk {waiting.chunk}"
        match waiting.phase:
            case AttemptPhase.FINISHED if not self.is_done:
                absent = [c for c in self.spec.down_children if c not in self._link_to]
                return f"broadcast: waiting for {self._names(absent)} to connect"
            case AttemptPhase.FINISHED:
                return "finished"
            case AttemptPhase.COMPUTE:
                return f"compute: waiting for {expected} of this node"
            case AttemptPhase.REDUCE:
                pending_children = [self.spec.up_children[index] for index in waiting.children]
                return f"reduce: waiting for {expected} of {self._names(pending_children)}"
            case AttemptPhase.BROADCAST:
                parent = self.spec.down_parent
                return (
                    f"broadcast: waiting for {expected} of "
                    f"{self._names([parent] if parent else [])}"
                )

    # -- local contribution ---------------------------------------------------------------------

    def own_bucket_ready(self, bucket: int) -> None:
        """Release the chunks of ``bucket`` and of all buckets that are sent before it."""
        self._feed(attempt.OwnChunksReady(self._ready_chunks[bucket]))

    def own_finished(self, metadata: SumMetadata) -> None:
        """Add the local metrics, after all buckets are ready."""
        self._feed(attempt.OwnFinished(metadata))

    # -- links ----------------------------------------------------------------------------------

    def use_link(self, link: BulkLink) -> None:
        """Open the stream to a parent on this link and send all partial sums produced so far."""
        self._register_link(link, is_opened_here=True)
        self._open_stream(link)
        if link.peer == self.spec.up_parent:
            for span in self._spans[: self._machine.sent_up]:
                link.send(*self._frame(self.frames.sum_heads, self._up_bytes, span))
            if self._up_summary:
                link.send(self._up_summary)

    def release(self, link: BulkLink) -> bool:
        """Release a lost link and return whether the stripe can continue without it.

        The stripe can continue if the result is complete, or if the parent has not yet opened its
        stream on the link. In the second case the sent data is still in place, and can be resent
        on another link. The parent may have used it, though, and its reply may be lost.
        """
        stream = self._streams.pop(link, None)
        if stream is None or self.final_metrics is not None:
            return True
        if not stream.is_opened_here or stream.is_open:
            return False
        del self._link_to[link.peer]
        if link is self._up_link:
            self._up_link = None
        if stream.is_down_child:
            self._down_links.remove(link)
        return True

    def _register_link(self, link: BulkLink, *, is_opened_here: bool) -> NeighborStream:
        """Use a link for all of this stripe's traffic with the link's peer."""
        spec, peer = self.spec, link.peer
        stream = self._streams[link] = NeighborStream(
            child=spec.up_children.index(peer) if peer in spec.up_children else None,
            is_down_parent=peer == spec.down_parent,
            is_down_child=peer in spec.down_children,
            is_opened_here=is_opened_here,
        )
        self._link_to[peer] = link
        if peer == spec.up_parent:
            self._up_link = link
        if stream.is_down_child:
            self._down_links.append(link)
        return stream

    @property
    def _is_down_linked(self) -> bool:
        return len(self._down_links) == len(self.spec.down_children)

    # -- incoming frames ------------------------------------------------------------------------

    def chunk_started(self, link: BulkLink, head: bytes) -> memoryview | FrameVerdict:
        """Return the destination of an expected chunk, or ``HOLD`` if no slot is free."""
        stream = self._streams[link]
        stream.is_receiving_result = head == stream.result_head
        if stream.is_receiving_result:
            span = self._spans[stream.results_received]
            if stream.results_received >= self._machine.sent_up:
                raise PeerError(f"chunk {span.index} of the result came before it was summed here")
            return chunk_view(self._result_bytes, span)
        assert stream.child is not None
        if not self._machine.has_free_slot(stream.child):
            return FrameVerdict.HOLD
        _, count, elements = self._slots.shape
        slot = stream.child * count + stream.sums_received % count
        first = slot * elements * ELEMENT_BYTES
        return self._slots_bytes[first : first + self._spans[stream.sums_received].nbytes]

    def chunk_ended(self, link: BulkLink) -> None:
        """Process a completely received chunk."""
        if not self._owner.check_not_suspended():
            return
        stream = self._streams[link]
        if stream.is_receiving_result:
            span = self._spans[stream.results_received]
            stream.results_received += 1
            self._expect_chunks(link, stream)
            self._record_result_chunk(span)
            self._feed(_RESULT_ARRIVED, link)
        else:
            assert stream.child is not None
            stream.sums_received += 1
            self._expect_chunks(link, stream)
            self._feed(self._child_chunk_events[stream.child], link)

    def validate_frame(
        self, link: BulkLink, message: BulkMessage, body_bytes: int
    ) -> memoryview | FrameVerdict:
        """Validate a frame other than an expected dense chunk; ``handle_frame`` then processes it.

        Raises:
            PeerError: the plan does not allow this frame on this link.
        """
        stream = self._streams.get(link)
        if isinstance(message, PartChunk | ResultChunk):
            return self._sparse_chunk_started(link, message, body_bytes)
        if body_bytes:
            raise MalformedFrameError(f"{type(message).__name__} with a body of {body_bytes} bytes")
        if isinstance(message, StreamOpen):
            stream = self._check_opening(link, stream, message)
        else:
            error = check_summary(stream, message, len(self._spans))
            if error is not None:
                raise error
        assert stream is not None
        stream.incoming_message = message
        return _NO_BODY

    def _sparse_chunk_started(
        self, link: BulkLink, message: PartChunk | ResultChunk, body_bytes: int
    ) -> memoryview | FrameVerdict:
        """Return a buffer for a sparse chunk's body, or ``HOLD``; raises PeerError."""
        span = next_span(self._streams.get(link), message, self._spans)
        if not (self._is_sparse and is_sparse_size(body_bytes, span.nbytes)):
            raise malformed_chunk_error(message, body_bytes, span)
        is_sum = isinstance(message, PartChunk)
        heads = self.frames.sum_heads if is_sum else self.frames.result_heads
        destination = self.chunk_started(link, heads[span.index])
        if isinstance(destination, FrameVerdict):
            return destination
        body = memoryview(bytearray(body_bytes))
        self._streams[link].sparse_chunk = body, destination
        return body

    def handle_frame(self, link: BulkLink) -> None:
        """Process the frame that was last validated on this link."""
        stream = self._streams[link]
        message, stream.incoming_message = stream.incoming_message, None
        match message:
            case None:
                assert stream.sparse_chunk is not None, "``chunk_ended`` handles dense chunks"
                decode_sparse(*stream.sparse_chunk)
                stream.sparse_chunk = None
                self.chunk_ended(link)
            case StreamOpen():
                stream.is_open = True
                self._expect_chunks(link, stream)
                if not stream.is_opened_here:
                    self._reply(link, stream)
            case PartSummary():
                assert stream.child is not None
                stream.is_up_closed = True
                self.frames.add_reports(message.reports, message.links)
                metadata = SumMetadata(message.contributions, message.outcome)
                self._feed(attempt.ChildFinished(stream.child, metadata), link)
            case ResultSummary():
                stream.is_down_closed = True
                self._handle_result_summary(link, message)

    def _expect_chunks(self, link: BulkLink, stream: NeighborStream) -> None:
        """Register the heads of the next expected chunks with the link."""
        chunks = len(self._spans)
        expected: tuple[bytes, ...] = ()
        if stream.child is not None and stream.sums_received < chunks:
            expected = (self.frames.sum_heads[stream.sums_received],)
        stream.result_head = None
        if stream.is_down_parent and stream.results_received < chunks:
            stream.result_head = self.frames.result_heads[stream.results_received]
            expected += (stream.result_head,)
        link.expect(self, expected)

    def _handle_result_summary(self, link: BulkLink, message: ResultSummary) -> None:
        """Finish the stripe if the received bytes match the root's digest, else fail it."""
        local_digest = self._digest.digest()
        if message.digest != local_digest:
            error = PeerError(
                f"the result over the link from {self._owner.name_of(link.peer)} has digest "
                f"{local_digest.hex()}, the root computed {message.digest.hex()}"
            )
            self._owner.stripe_failed(self, link, error)
            return
        self._feed(attempt.ResultFinished(message.outcome), link)

    def _check_opening(
        self, link: BulkLink, stream: NeighborStream | None, message: StreamOpen
    ) -> NeighborStream:
        """Check that the peer has this node's view and plan, and is a neighbor in that plan."""
        name = self._owner.name_of(link.peer)
        is_expected = self.spec.is_opened_by(link.peer)
        if stream is not None and stream.is_open:
            raise MalformedMessageError("opened the same stream twice")
        if stream is None and is_expected and not self.frames.is_same_plan(message):
            # Reply so that the peer detects the mismatch too, instead of waiting for a result.
            self._open_stream(link)
        self.frames.check_opening(message, name)
        if stream is not None:
            return stream
        if not is_expected:
            raise ViewMismatchError(
                f"{name} opened a stream, but is not a child in this node's plan"
            )
        if link.peer in self._link_to:
            raise MalformedMessageError("opened the same stream on two connections")
        return self._register_link(link, is_opened_here=False)

    # -- state machine --------------------------------------------------------------------------

    def _feed(self, event: attempt.Event, source: BulkLink | None = None) -> None:
        """Feed an event to the state machine and perform the resulting actions.

        An action can trigger another event, so events are queued and each event's actions complete
        before the next event is handled. Children with a newly freed slot are resumed only
        afterward, because the state machine must process the current chunk before it can decide
        whether the next one has a slot. Any step can end the attempt, which stops all processing.
        """
        events, owner = self._events, self._owner
        events.append((event, source))
        if self._is_draining:
            return
        self._is_draining = True
        try:
            while events and not owner.has_ended:
                event, source = events.popleft()
                for action in self._machine.handle(event):
                    if owner.has_ended:
                        return
                    self._perform(action)
        except PeerError as error:
            owner.stripe_failed(self, source, error)
        finally:
            self._is_draining = False
        if self._links_to_resume and not self._is_resuming:
            self._resume()

    def _resume(self) -> None:
        """Resume paused children in a loop; with many children, recursion overflows the stack."""
        self._is_resuming = True
        try:
            while self._links_to_resume and not self._owner.has_ended:
                self._links_to_resume.pop().retry()
        finally:
            self._is_resuming = False

    def _perform(self, action: attempt.Action) -> None:
        """Perform one action of the state machine."""
        match action:
            case attempt.Reduce(first, stop):
                for span in self._spans[first:stop]:
                    self._reduce(span)
            case attempt.SendDown(chunk):
                self._send_result(self._spans[chunk])
            case attempt.ResumeChild(child):
                link = self._link_to.get(self.spec.up_children[child])
                if link is not None:
                    self._links_to_resume.append(link)
            case attempt.SendPartSummary(metadata):
                self._up_summary = encode(self.frames.part_summary(metadata))
                if self._up_link is not None:
                    self._up_link.send(self._up_summary)
            case attempt.SendResultSummary(metrics):
                self._down_summary = self.frames.result_summary(metrics, self._digest.digest())
                for link in self._down_links:
                    link.send(self._down_summary)
            case attempt.Finish(metrics, metadata):
                self.final_metrics = metrics, metadata
                self._notify_if_done()

    def _reduce(self, span: ChunkSpan) -> None:
        """Sum one chunk into the result buffer if there is anything to add, and send it."""
        if self._computes_sum:
            slot = span.index % self._slots.shape[1]
            slot_and_range = slot, span.start, span.stop
            if self._is_integer:
                sum_integer_slots(self._result, self._own, self._slots, *slot_and_range)
            else:
                self._sum(self._result, self._own, self._slots, *slot_and_range, self._divisor)
        if self._is_root:
            self._record_result_chunk(span)
            self._send_result(span)
        elif self._up_link is not None:
            self._up_link.send(*self._frame(self.frames.sum_heads, self._up_bytes, span))

    def _record_result_chunk(self, span: ChunkSpan) -> None:
        """Record a result chunk that is complete and in place."""
        if self.first_result_us is None:
            self.first_result_us = monotonic_us()
        self._digest.advance(span.nbytes)

    def _notify_if_done(self) -> None:
        """Report completion once the result is complete and sent to all broadcast children."""
        if self.is_done:
            for link in self._streams:
                link.expect(self, ())
            self._owner.stripe_finished(self)

    # -- outgoing frames ------------------------------------------------------------------------

    def _open_stream(self, link: BulkLink) -> None:
        """Set the send buffer and send StreamOpen, which precedes the first chunk."""
        link.set_send_buffer(self._send_buffer_bytes)
        link.send(self.frames.opening())

    def _reply(self, link: BulkLink, stream: NeighborStream) -> None:
        """Open the reply direction, and send a broadcast child the result chunks so far.

        If the reduce and broadcast trees differ, a broadcast child can connect late, because the
        reduction on this node does not wait for it.
        """
        self._open_stream(link)
        if not stream.is_down_child:
            return
        for span in self._spans[: self._machine.next_result]:
            link.send(*self._frame(self.frames.result_heads, self._result_bytes, span))
        if self._down_summary:
            link.send(self._down_summary)
        self._notify_if_done()

    def _send_result(self, span: ChunkSpan) -> None:
        """Send a result chunk to every connected child. Each link has its own queue."""
        if self._down_links:
            frame = self._frame(self.frames.result_heads, self._result_bytes, span)
            for link in self._down_links:
                link.send(*frame)

    def _frame(
        self, heads: Sequence[bytes], region: memoryview, span: ChunkSpan
    ) -> tuple[bytes, memoryview]:
        """Return the head and the body of a chunk."""
        head, chunk = heads[span.index], chunk_view(region, span)
        body = encode_sparse(chunk) if self._is_sparse else None
        return (head, chunk) if body is None else (with_body_bytes(head, len(body)), body)

    def _names(self, nodes: Sequence[NodeId]) -> str:
        """Return the nodes' names as a human-readable list."""
        return ", ".join(map(self._owner.name_of, nodes)) or "nobody"
