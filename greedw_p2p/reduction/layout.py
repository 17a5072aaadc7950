"""Gradient layout: one flat vector, divided into buckets, stripes and chunks.

Buckets split the parameters as in DSANA (Zhang et al., 2020), so that communication overlaps
computation.

All sizes are counted in float32 elements. An int64 occupies two elements, and a block of
``kernels.quantization`` or ``kernels.bfloat16`` occupies 16. No boundary splits them: bucket and
stripe boundaries are multiples of ``ALIGNMENT``, and chunks are whole cache lines.

A *bucket* is a range that the backward pass finishes at one time. Buckets finish and are sent in
their order in memory. A *stripe* consists of one range of every bucket and is reduced
independently, along its own trees. A *chunk* is the unit of transmission and summation. Chunks
never span buckets, so a chunk can be sent as soon as its bucket is ready.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from itertools import accumulate
from typing import Final

import msgspec

ELEMENT_BYTES: Final = 4
"""Bytes of a float32."""

ALIGNMENT: Final = 16
"""Alignment in elements of buckets and of their stripe parts; each starts on a cache line."""


class ElementKind(StrEnum):
    """The element type of a vector, which determines how vectors are added.

    Sums of floats, including quantized floats, are divided by the round's sample count before the
    result is broadcast. Sums of integers are not.
    """

    FLOAT32 = "float32"
    INT64 = "int64"
    INT8_BLOCKS = "lines"
    BFLOAT16_BLOCKS = "bfloat16"


class ChunkSpan(msgspec.Struct, frozen=True, gc=False):
    """One chunk of a stripe: the elements [start, stop) of the flat vector.

    ``index`` is its position among the stripe's chunks, and ``number`` its position within
    ``bucket``.
    """

    index: int
    bucket: int
    number: int
    start: int
    stop: int

    @property
    def nbytes(self) -> int:
        """Bytes of the chunk on the wire."""
        return (self.stop - self.start) * ELEMENT_BYTES


class ElementRun(msgspec.Struct, frozen=True, gc=False):
    """The elements [start, stop) of the flat vector, all within one bucket."""

    bucket: int
    start: int
    stop: int


class StripePart(msgspec.Struct, frozen=True, gc=False):
    """The elements of one stripe: a range of each bucket, in transmission order.

    A stripe may have no range of a small bucket.
    """

    runs: tuple[ElementRun, ...]

    @property
    def elements(self) -> int:
        """The number of elements in the stripe."""
        return sum(run.stop - run.start for run in self.runs)

    def chunks(self, chunk_bytes: int) -> tuple[ChunkSpan, ...]:
        """Return all chunks in order; each has ``chunk_bytes``, except the last of a bucket.

        Raises:
            ValueError: ``chunk_bytes`` is smaller than one element.
        """
        step = chunk_bytes // ELEMENT_BYTES
        if step < 1:
            raise ValueError(f"a chunk of {chunk_bytes} bytes holds no element")
        spans: list[ChunkSpan] = []
        for run in self.runs:
            for number, first in enumerate(range(run.start, run.stop, step)):
                last = min(first + step, run.stop)
                spans.append(ChunkSpan(len(spans), run.bucket, number, first, last))
        return tuple(spans)


@dataclass(frozen=True, slots=True)
class BucketLayout:
    """The element count of each bucket in memory order; empty if the job reduces nothing."""

    buckets: tuple[int, ...]
    kind: ElementKind = ElementKind.FLOAT32

    def __post_init__(self) -> None:
        for number, elements in enumerate(self.buckets):
            if elements <= 0 or elements % ALIGNMENT:
                raise ValueError(
                    f"bucket {number} has {elements} elements, not a multiple of {ALIGNMENT} from"
                    f" {ALIGNMENT} up"
                )

    @property
    def send_order(self) -> tuple[int, ...]:
        """The bucket numbers in the order in which the buckets become final and are sent."""
        return tuple(range(len(self.buckets)))

    @property
    def elements(self) -> int:
        """The number of elements in the flat vector."""
        return sum(self.buckets)

    @property
    def nbytes(self) -> int:
        """The size of the flat vector in bytes."""
        return self.elements * ELEMENT_BYTES

    def offset_of(self, bucket: int) -> int:
        """Return the offset in elements of ``bucket`` within the flat vector."""
        return sum(self.buckets[:bucket])

    def slice_of(self, bucket: int) -> slice:
        """Return the slice of the flat vector that holds ``bucket``."""
        start = self.offset_of(bucket)
        return slice(start, start + self.buckets[bucket])

    def split_into_stripes(self, weights: Sequence[int]) -> tuple[StripePart, ...]:
        """Split every bucket into one stripe per weight, in proportion to the weights.

        Boundaries are rounded down to ``ALIGNMENT``, identically on every node. Some stripes may
        therefore get no part of a small bucket.
        """
        return _split_into_stripes(self, tuple(weights))


@lru_cache(8)
def _split_into_stripes(layout: BucketLayout, weights: tuple[int, ...]) -> tuple[StripePart, ...]:
    """Split a layout into stripes; cached because the plan rarely changes between attempts."""
    assert weights
    assert min(weights) >= 1
    bounds = (0, *accumulate(weights))
    total = bounds[-1]
    runs: list[list[ElementRun]] = [[] for _ in weights]
    firsts = (0, *accumulate(layout.buckets))
    for bucket in layout.send_order:
        first, lines = firsts[bucket], layout.buckets[bucket] // ALIGNMENT
        for stripe in range(len(weights)):
            start = first + ALIGNMENT * (lines * bounds[stripe] // total)
            stop = first + ALIGNMENT * (lines * bounds[stripe + 1] // total)
            if start < stop:
                runs[stripe].append(ElementRun(bucket, start, stop))
    return tuple(StripePart(tuple(own)) for own in runs)
