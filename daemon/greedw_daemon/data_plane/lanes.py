"""Per-connection state of a stripe, and errors for frames that arrive out of order."""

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
class Lane:
    """A neighbor's role in one stripe and the frames received on its connection.

    ``child`` is the neighbor's index among the children in the reduce tree, or None if it is not
    one of them. ``gives_results`` means that it is the parent in the broadcast tree, and
    ``takes_results`` that it is a child in that tree.
    """

    child: int | None
    gives_results: bool
    takes_results: bool
    is_opened_here: bool
    is_open: bool = False
    """Whether the neighbor has opened its direction of the stream."""

    sums_in: int = 0
    results_in: int = 0
    """Numbers of partial-sum chunks and result chunks received."""

    is_up_closed: bool = False
    is_down_closed: bool = False
    result_head: bytes | None = None
    """The head of the next expected result chunk."""

    is_result_coming: bool = False
    """Whether the chunk being received is a result chunk rather than a partial sum."""

    arriving: StreamOpen | PartSummary | ResultSummary | None = None
    """The frame being received, or None for a chunk."""


def summary_out_of_place(
    lane: Lane | None, message: PartSummary | ResultSummary, chunks: int
) -> PeerError | None:
    """Return the error for an unexpected summary, or None if the summary is allowed."""
    if lane is None or not lane.is_open:
        return MalformedMessageError("a summary came before its stream was opened")
    if isinstance(message, PartSummary):
        is_from_there, came, is_closed = lane.child is not None, lane.sums_in, lane.is_up_closed
    else:
        is_from_there, came, is_closed = lane.gives_results, lane.results_in, lane.is_down_closed
    if not is_from_there:
        return MalformedMessageError("a summary came from the wrong end of the edge")
    if came < chunks:
        return MalformedMessageError(f"a summary came with {chunks - came} chunks missing")
    return MalformedMessageError("a summary came twice") if is_closed else None


def wrong_chunk(
    lane: Lane | None,
    message: PartChunk | ResultChunk,
    body_bytes: int,
    spans: Sequence[ChunkSpan],
) -> PeerError:
    """Return the error for an unexpected chunk."""
    came = f"chunk {message.chunk} of bucket {message.bucket}"
    if isinstance(message, ResultChunk):
        came += " of the result"
    if lane is None or not lane.is_open:
        return MalformedMessageError(f"{came} came before its stream was opened")
    if isinstance(message, PartChunk):
        is_from_there, place = lane.child is not None, lane.sums_in
    else:
        is_from_there, place = lane.gives_results, lane.results_in
    if not is_from_there:
        return MalformedMessageError(f"{came} came from the wrong end of the edge")
    if place == len(spans):
        return MalformedMessageError(f"{came} came after the last chunk")
    span = spans[place]
    if (message.bucket, message.chunk) == (span.bucket, span.number):
        if body_bytes == span.nbytes:
            return MalformedMessageError(f"the header of {came} is not in canonical form")
        return MalformedFrameError(
            f"{came} came with a body of {body_bytes} bytes, the plan says {span.nbytes}"
        )
    return MalformedMessageError(
        f"{came} came, expected chunk {span.number} of bucket {span.bucket}"
    )
