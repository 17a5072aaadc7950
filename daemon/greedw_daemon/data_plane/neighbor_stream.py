"""Per-connection state of a stripe, and errors for frames that arrive out of order.

A stream is the frames that two neighbors exchange for one stripe of one attempt: a ``StreamOpen``,
then the chunks of the reduce or broadcast phase, and a summary frame that ends each phase.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from greedw_p2p.errors import MalformedFrameError, MalformedMessageError, PeerError
from greedw_p2p.reduction.layout import ChunkSpan
from greedw_p2p.wire.messages import (
    PartChunk,
    PartSummary,
    ResultChunk,
    ResultSummary,
    StreamOpen,
)


@dataclass(slots=True)
class NeighborStream:
    """A neighbor's role in one stripe and the frames received on its connection.

    ``child`` is the neighbor's index among the children in the reduce tree, or None if it is not
    one of them. ``is_down_parent`` means that it is the parent in the broadcast tree, and
    ``is_down_child`` that it is a child in that tree.
    """

    child: int | None
    is_down_parent: bool
    is_down_child: bool
    is_opened_here: bool
    is_open: bool = False
    """Whether the neighbor has opened its direction of the stream."""

    sums_received: int = 0
    results_received: int = 0
    """Numbers of partial-sum chunks and result chunks received."""

    is_up_closed: bool = False
    is_down_closed: bool = False
    result_head: bytes | None = None
    """The head of the next expected result chunk."""

    is_receiving_result: bool = False
    """Whether the chunk being received is a result chunk rather than a partial sum."""

    incoming_message: StreamOpen | PartSummary | ResultSummary | None = None
    """The frame being received, or None for a chunk."""

    sparse_chunk: tuple[memoryview, memoryview] | None = None
    """The body of the sparse chunk being received, and the destination of its decoded bytes."""


def check_summary(
    stream: NeighborStream | None, message: PartSummary | ResultSummary, chunks: int
) -> PeerError | None:
    """Return the error for an unexpected summary, or None if the summary is allowed."""
    if stream is None or not stream.is_open:
        return MalformedMessageError("a summary came before its stream was opened")
    if isinstance(message, PartSummary):
        is_valid_sender, received, is_closed = (
            stream.child is not None,
            stream.sums_received,
            stream.is_up_closed,
        )
    else:
        is_valid_sender, received, is_closed = (
            stream.is_down_parent,
            stream.results_received,
            stream.is_down_closed,
        )
    if not is_valid_sender:
        return MalformedMessageError("a summary came from the wrong end of the edge")
    if received < chunks:
        return MalformedMessageError(f"a summary came with {chunks - received} chunks missing")
    return MalformedMessageError("a summary came twice") if is_closed else None


def next_span(
    stream: NeighborStream | None, message: PartChunk | ResultChunk, spans: Sequence[ChunkSpan]
) -> ChunkSpan:
    """Return a chunk's span; raises PeerError unless it is the next one of its stream."""
    description = _describe(message)
    if stream is None or not stream.is_open:
        raise MalformedMessageError(f"{description} came before its stream was opened")
    if isinstance(message, PartChunk):
        is_valid_sender, index = stream.child is not None, stream.sums_received
    else:
        is_valid_sender, index = stream.is_down_parent, stream.results_received
    if not is_valid_sender:
        raise MalformedMessageError(f"{description} came from the wrong end of the edge")
    if index == len(spans):
        raise MalformedMessageError(f"{description} came after the last chunk")
    span = spans[index]
    if (message.bucket, message.chunk) != (span.bucket, span.number):
        raise MalformedMessageError(
            f"{description} came, expected chunk {span.number} of bucket {span.bucket}"
        )
    return span


def malformed_chunk_error(
    message: PartChunk | ResultChunk, body_bytes: int, span: ChunkSpan
) -> PeerError:
    """Return the error for the next chunk of a stream, whose head is not the expected one."""
    description = _describe(message)
    if body_bytes == span.nbytes:
        return MalformedMessageError(f"the header of {description} is not in canonical form")
    return MalformedFrameError(
        f"{description} came with a body of {body_bytes} bytes, the plan says {span.nbytes}"
    )


def _describe(message: PartChunk | ResultChunk) -> str:
    suffix = " of the result" if isinstance(message, ResultChunk) else ""
    return f"chunk {message.chunk} of bucket {message.bucket}{suffix}"
