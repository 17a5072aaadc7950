"""The spec and the memory of one attempt, as passed to the data plane by the runtime."""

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
    """Cache of the constant bytes of a stripe's chunk heads (frame prefix and header)."""

    def __init__(self, spans: Sequence[ChunkSpan]) -> None:
        self._suffixes = [_encode(span.bucket) + _encode(span.number) for span in spans]
        self._nbytes = [span.nbytes for span in spans]
        self._affixes: dict[tuple[int, int], list[tuple[bytes, bytes]]] = {}
        """The bytes before and after ``start`` in each head, by frame kind and length of ``start``.
        """

    def of(self, kind: int, start: bytes) -> list[bytes]:
        """Return each chunk's head; ``start`` is the header up to the bucket and chunk numbers."""
        key = kind, len(start)
        affixes = self._affixes.get(key)
        if affixes is None:
            # The header occasionally grows by a byte as the entry index increases.
            sizes = [len(start) + len(end) for end in self._suffixes]
            pairs = zip(sizes, self._nbytes, strict=True)
            prefixes = [pack_prefix(kind, size, nbytes) for size, nbytes in pairs]
            affixes = self._affixes[key] = list(zip(prefixes, self._suffixes, strict=True))
        return list(map(start.join, affixes))


Vector: TypeAlias = NDArray[np.float32]
"""Shape (n,), float32, contiguous."""

AttemptKey: TypeAlias = tuple[EntryIndex, Ballot]
"""Sort key of the attempts within one lineage."""


@dataclass(frozen=True, kw_only=True)
class StripeSpec:
    """The data that one stripe carries, and this node's position in its two trees.

    The "up" tree reduces and the "down" tree broadcasts. ``number`` is the stripe's index in the
    plan, which frames refer to. Children are sorted, and partial sums are added in that order.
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
        """Whether this node is the root, where the reduction ends and the broadcast starts."""
        return self.up_parent is None

    @cached_property
    def elements(self) -> int:
        """Number of elements that the stripe carries."""
        return self.part.elements

    @cached_property
    def opened_here(self) -> tuple[NodeId, ...]:
        """The neighbors to which this node opens the stream: its parents.

        A stream is the frames that two neighbors exchange for one stripe of one attempt.
        If two nodes are each other's child, one in each tree, the sender of partial sums opens the
        stream.
        """
        parents = dict.fromkeys((self.up_parent, self.down_parent))
        return tuple(p for p in parents if p is not None and p not in self.up_children)

    def is_opened_by(self, peer: NodeId) -> bool:
        """Return whether ``peer`` opens the stream to this node."""
        return peer in self.up_children or (peer in self.down_children and peer != self.up_parent)


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptSpec:
    """This node's spec for one attempt: tree positions, chunking and values to validate.

    ``stripes`` lists the non-empty stripes, sorted by number. It always includes stripe 0, which
    also carries metrics, reports and link measurements. ``divisor`` is the number of samples in the
    round, by which the roots divide floating-point sums.
    """

    lineage: LineageId
    index: EntryIndex
    ballot: Ballot
    view_digest: bytes
    plan_digest: bytes
    me: MemberId
    layout: BucketLayout
    stripes: tuple[StripeSpec, ...]
    chunk_bytes: int
    window_chunks: int
    send_buffer_bytes: int
    divisor: int
    total_units: int
    participants: tuple[MemberId, ...]
    is_sparse: bool = False
    """Whether chunks may omit their zero cache lines (``reduction.sparse_chunks``)."""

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
        """The attempt's sort key within its lineage."""
        return self.index, self.ballot


class AttemptMemory(msgspec.Struct, frozen=True):
    """The buffers of an attempt: the local gradients (never modified) and the result.

    Both hold at least the layout's elements. During the reduce phase, ``result`` holds partial
    sums.
    """

    own: Vector
    result: Vector


class StripeChunks(msgspec.Struct, frozen=True):
    """The chunks of one stripe.

    ``ready_chunks[b]`` is the number of chunks that can be sent once bucket ``b`` is final.
    ``chunk_elements_max`` is the number of elements in the largest chunk.
    """

    spans: tuple[ChunkSpan, ...]
    heads: ChunkHeads
    ready_chunks: tuple[int, ...]
    chunk_elements_max: int

    @classmethod
    def of(cls, layout: BucketLayout, part: StripePart, chunk_bytes: int) -> "StripeChunks":
        """Split a stripe's part of the gradient into chunks."""
        spans = part.chunks(chunk_bytes)
        buckets = [span.bucket for span in spans]
        ready_chunks = tuple(bisect_right(buckets, bucket) for bucket in layout.send_order)
        chunk_elements_max = max((span.stop - span.start for span in spans), default=0)
        return cls(spans, ChunkHeads(spans), ready_chunks, chunk_elements_max)


class AttemptChunks(msgspec.Struct, frozen=True):
    """The chunks of all stripes of an attempt, reused until the plan changes."""

    layout: BucketLayout
    parts: tuple[StripePart, ...]
    chunk_bytes: int
    stripes: tuple[StripeChunks, ...]

    @classmethod
    def of(cls, spec: AttemptSpec, cached: "AttemptChunks | None") -> "AttemptChunks":
        """Return the attempt's chunks, reusing ``cached`` if it has the same chunking."""
        parts = tuple(stripe.part for stripe in spec.stripes)
        layout, nbytes = spec.layout, spec.chunk_bytes
        if cached is not None and (cached.layout, cached.parts, cached.chunk_bytes) == (
            layout,
            parts,
            nbytes,
        ):
            return cached
        return cls(layout, parts, nbytes, tuple(StripeChunks.of(layout, p, nbytes) for p in parts))


class ReceiveSlots:
    """Receive buffers for children's chunks that await summation, reused across attempts.

    The size limit applies to all stripes together, so each child gets fewer slots when there are
    many children.
    """

    def __init__(self) -> None:
        self._memory = np.empty(0, np.float32)

    @property
    def nbytes(self) -> int:
        """Number of bytes allocated."""
        return self._memory.nbytes

    def of(self, spec: AttemptSpec, chunks: AttemptChunks) -> tuple[NDArray[np.float32], ...]:
        """Return an array of shape (children, slots, chunk elements) for each stripe."""
        longest = [stripe.chunk_elements_max for stripe in chunks.stripes]
        children = [len(stripe.up_children) for stripe in spec.stripes]
        elements_per_slot_set = sum(n * size for n, size in zip(children, longest, strict=True))
        slots_within_total_limit = RECEIVE_SLOTS_BYTES_MAX // (
            max(elements_per_slot_set, 1) * ELEMENT_BYTES
        )
        slots_within_child_limit = CHILD_SLOTS_BYTES_MAX // (max(1, *longest) * ELEMENT_BYTES)
        count = max(
            min(slots_within_total_limit, slots_within_child_limit, RECEIVE_SLOTS),
            RECEIVE_SLOTS_MIN,
        )
        if self._memory.size < elements_per_slot_set * count:
            self._memory = np.empty(0, np.float32)  # free before allocating more
            self._memory = aligned_floats(elements_per_slot_set * count)
        stripe_slots: list[NDArray[np.float32]] = []
        start = 0
        for number, size in zip(children, longest, strict=True):
            stop = start + number * count * size
            stripe_slots.append(self._memory[start:stop].reshape(number, count, size))
            start = stop
        return tuple(stripe_slots)


def checked_vector(vector: Vector, elements: int) -> Vector:
    """Return a view of a vector's first ``elements``, checking that it is contiguous float32."""
    assert vector.dtype == np.float32
    assert vector.ndim == 1
    assert vector.flags.c_contiguous
    assert vector.size >= elements, f"a region of {vector.size} elements for {elements}"
    return vector[:elements]


def bytes_of(vector: Vector) -> memoryview:
    """Return a byte view of a vector. Unlike a memoryview cast, it works for empty ones."""
    return vector.view(np.uint8).data


def chunk_view(region: memoryview, span: ChunkSpan) -> memoryview:
    """Return a view of a chunk's bytes within a gradient or result buffer."""
    return region[span.start * ELEMENT_BYTES : span.stop * ELEMENT_BYTES]
