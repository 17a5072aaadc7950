"""What a node must do in one attempt, and in which memory: values that the runtime hands over."""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import lt
from typing import Final, TypeAlias

import msgspec
import msgspec.msgpack
import numpy as np
from numpy.typing import NDArray

from greedw_p2p.ids import Ballot, EntryIndex, LineageId, MemberId, NodeId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.limits import (
    CHILD_SLOTS_BYTES_MAX,
    RECEIVE_SLOTS,
    RECEIVE_SLOTS_BYTES_MAX,
    RECEIVE_SLOTS_MIN,
)
from greedw_p2p.reduction.layout import ELEMENT_BYTES, BucketLayout, ChunkSpan, StripePart
from greedw_p2p.wire.framing import pack_prefix

_encode: Final = msgspec.msgpack.Encoder().encode


class ChunkHeads:
    """What stays the same in a stripe's heads from one attempt to the next."""

    def __init__(self, spans: Sequence[ChunkSpan]) -> None:
        self._ends = [_encode(span.bucket) + _encode(span.number) for span in spans]
        self._nbytes = [span.nbytes for span in spans]
        self._around: dict[tuple[int, int], list[tuple[bytes, bytes]]] = {}
        """What comes before and after ``start``, by the kind and the length of that."""

    def of(self, kind: int, start: bytes) -> list[bytes]:
        """Return the head of each chunk; ``start`` is all of the header before its last fields."""
        key = kind, len(start)
        around = self._around.get(key)
        if around is None:
            # The length of a header grows with the number of the entry, by a byte now and then.
            sizes = [len(start) + len(end) for end in self._ends]
            pairs = zip(sizes, self._nbytes, strict=True)
            prefixes = [pack_prefix(kind, size, nbytes) for size, nbytes in pairs]
            around = self._around[key] = list(zip(prefixes, self._ends, strict=True))
        return list(map(start.join, around))


Vector: TypeAlias = NDArray[np.float32]
"""Shape (n,), float32, contiguous."""

AttemptKey: TypeAlias = tuple[EntryIndex, Ballot]
"""Attempts of one lineage in their order."""


@dataclass(frozen=True, kw_only=True)
class StripeOrder:
    """What one stripe carries, and this node's places in its trees.

    ``number`` is the stripe's place in the plan, which frames name. Children are sorted: sums are
    added in that order.
    """

    number: int
    part: StripePart
    up_parent: NodeId | None
    up_children: tuple[NodeId, ...]
    down_parent: NodeId | None
    down_children: tuple[NodeId, ...]

    def __post_init__(self) -> None:
        assert (self.up_parent is None) is (self.down_parent is None), "both trees have one root"
        assert self.up_parent not in self.up_children
        assert self.down_parent not in self.down_children
        for children in (self.up_children, self.down_children):
            assert all(map(lt, children, children[1:]))

    @property
    def is_root(self) -> bool:
        """Tell whether sums come together and the result begins here."""
        return self.up_parent is None

    @cached_property
    def elements(self) -> int:
        """How many the stripe carries."""
        return self.part.elements

    @cached_property
    def opened_here(self) -> tuple[NodeId, ...]:
        """The neighbours to whom this node opens the stream: its parents.

        Where each is the other's child, in the one tree and in the other, it is who sends sums.
        """
        parents = dict.fromkeys((self.up_parent, self.down_parent))
        return tuple(p for p in parents if p is not None and p not in self.up_children)

    def is_opened_by(self, peer: NodeId) -> bool:
        """Tell whether a neighbour opens the stream to this node."""
        return peer in self.up_children or (peer in self.down_children and peer != self.up_parent)


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptOrder:
    """What this node must do in one attempt: its places in the trees, the pieces, the checks.

    ``stripes`` are those that carry anything, in the order of their numbers, and number 0 always:
    figures, reports and measurements ride along with it. ``divisor`` is the round's number of
    samples, by which the roots divide floats.
    """

    lineage: LineageId
    index: EntryIndex
    ballot: Ballot
    view_digest: bytes
    plan_digest: bytes
    me: MemberId
    layout: BucketLayout
    stripes: tuple[StripeOrder, ...]
    chunk_bytes: int
    window_chunks: int
    send_buffer_bytes: int
    divisor: int
    total_units: int
    participants: tuple[MemberId, ...]

    def __post_init__(self) -> None:
        numbers = [stripe.number for stripe in self.stripes]
        assert numbers[0] == 0
        assert numbers == sorted(set(numbers))
        assert sum(stripe.elements for stripe in self.stripes) == self.layout.elements
        for stripe in self.stripes:
            assert self.me.node not in (stripe.up_parent, *stripe.up_children)
            assert self.me.node not in (stripe.down_parent, *stripe.down_children)
        assert self.me in self.participants

    @property
    def key(self) -> AttemptKey:
        """Where the attempt stands among those of its lineage."""
        return self.index, self.ballot


class AttemptMemory(msgspec.Struct, frozen=True):
    """The memory of an attempt: the own sums, which stay as they are, and the result.

    Both hold at least the layout's elements. While chunks go up, ``result`` holds sums.
    """

    own: Vector
    result: Vector


class StripePieces(msgspec.Struct, frozen=True):
    """The chunks of one stripe.

    ``ready`` is how many of them may go as soon as a bucket is final, by the bucket's number;
    ``longest`` the most elements of one.
    """

    spans: tuple[ChunkSpan, ...]
    heads: ChunkHeads
    ready: tuple[int, ...]
    longest: int

    @classmethod
    def of(cls, layout: BucketLayout, part: StripePart, chunk_bytes: int) -> "StripePieces":
        """Cut a stripe's part of a gradient."""
        spans, places = part.chunks(chunk_bytes), layout.places
        travelling = [places[span.bucket] for span in spans]
        ready = tuple(bisect_right(travelling, place) for place in places)
        longest = max((span.stop - span.start for span in spans), default=0)
        return cls(spans, ChunkHeads(spans), ready, longest)


class Pieces(msgspec.Struct, frozen=True):
    """The chunks of each stripe of an attempt: the same for as long as the plan does not change."""

    layout: BucketLayout
    parts: tuple[StripePart, ...]
    chunk_bytes: int
    stripes: tuple[StripePieces, ...]

    @classmethod
    def of(cls, order: AttemptOrder, kept: "Pieces | None") -> "Pieces":
        """Return the attempt's chunks: those kept from one before, if they are the same."""
        parts = tuple(stripe.part for stripe in order.stripes)
        layout, nbytes = order.layout, order.chunk_bytes
        if kept is not None and (kept.layout, kept.parts, kept.chunk_bytes) == (
            layout,
            parts,
            nbytes,
        ):
            return kept
        return cls(layout, parts, nbytes, tuple(StripePieces.of(layout, p, nbytes) for p in parts))


class Slots:
    """Memory for chunks of children that wait to be summed; it is kept between attempts.

    It is bounded for all stripes together: where there are many children, each has fewer slots.
    """

    def __init__(self) -> None:
        self._memory = np.empty(0, np.float32)

    @property
    def nbytes(self) -> int:
        """Bytes that are held."""
        return self._memory.nbytes

    def of(self, order: AttemptOrder, pieces: Pieces) -> tuple[NDArray[np.float32], ...]:
        """Return for each stripe an array of shape (children, slots, elements of a chunk)."""
        longest = [stripe.longest for stripe in pieces.stripes]
        children = [len(stripe.up_children) for stripe in order.stripes]
        one_each = sum(n * size for n, size in zip(children, longest, strict=True))
        fitting = RECEIVE_SLOTS_BYTES_MAX // (max(one_each, 1) * ELEMENT_BYTES)
        cached = CHILD_SLOTS_BYTES_MAX // (max(1, *longest) * ELEMENT_BYTES)
        count = max(min(fitting, cached, RECEIVE_SLOTS), RECEIVE_SLOTS_MIN)
        if self._memory.size < one_each * count:
            self._memory = np.empty(0, np.float32)  # give back before taking more
            self._memory = aligned_floats(one_each * count)
        found: list[NDArray[np.float32]] = []
        start = 0
        for number, size in zip(children, longest, strict=True):
            stop = start + number * count * size
            found.append(self._memory[start:stop].reshape(number, count, size))
            start = stop
        return tuple(found)


def whole_vector(vector: Vector, elements: int) -> Vector:
    """Return the first ``elements`` of a region, after checking that they can be used in place."""
    assert vector.dtype == np.float32
    assert vector.ndim == 1
    assert vector.flags.c_contiguous
    assert vector.size >= elements, f"a region of {vector.size} elements for {elements}"
    return vector[:elements]


def bytes_of(vector: Vector) -> memoryview:
    """Return a vector's memory as bytes; works for empty ones too, where a cast would not."""
    return vector.view(np.uint8).data


def cut(region: memoryview, span: ChunkSpan) -> memoryview:
    """Return a chunk's bytes within a region."""
    return region[span.start * ELEMENT_BYTES : span.stop * ELEMENT_BYTES]
