"""The reduced vector of a model with bfloat16 parameters, in the blocks of ``kernels/bfloat16.py``.

Rules:

1. The gradients of bfloat16 parameters are rounded to bfloat16. Other gradients, buffer changes,
   usage counts and loss weights stay float32.
2. The job's findings name the rounded arrays. A script may choose its dtypes by the device, and all
   members need the same layout.
3. The buckets are those of the ``FlatLayout``. Each has the blocks of its runs of arrays with one
   format, and then float32 blocks with its usage counts and its loss weight.
"""

from collections.abc import Sequence
from itertools import groupby
from typing import Final, NamedTuple

import numpy as np

from greedw_p2p.compute.programs.flat_layout import FlatLayout, TrainedArray
from greedw_p2p.description.program_settings import ARRAY_BITMAP_BYTES_MAX, Bfloat16Gradients
from greedw_p2p.kernels import bfloat16
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.reduction.layout import BucketLayout, ElementKind

_SIZE_PERCENT_MAX: Final = 90
"""Maximum size relative to the float32 vector. A smaller saving does not pay for the conversion."""


def find_bfloat16_gradients(
    flat: FlatLayout, trained: Sequence[TrainedArray]
) -> Bfloat16Gradients | None:
    """Return the findings for a model's trained arrays; None if its vector stays float32."""
    bits = sum(1 << number for number, array in enumerate(trained) if not array.is_bfloat16)
    bitmap = bits.to_bytes(-(-bits.bit_length() // 8), "little")
    packed = Bfloat16Layout(flat, bitmap).gradient
    is_smaller = 100 * packed.elements <= _SIZE_PERCENT_MAX * flat.elements
    if not is_smaller or len(bitmap) > ARRAY_BITMAP_BYTES_MAX:
        return None
    return Bfloat16Gradients(packed.nbytes, bitmap)


class _Run(NamedTuple):
    """Adjacent arrays with one format: their slices of the float32 and of the packed bucket."""

    values: slice
    blocks: slice
    is_rounded: bool


class Bfloat16Layout:
    """Converts between the float32 buckets of a ``FlatLayout`` and the reduced vector."""

    def __init__(self, flat: FlatLayout, float32_arrays: bytes) -> None:
        """``float32_arrays`` is the bitmap of ``Bfloat16Gradients``."""
        bits = int.from_bytes(float32_arrays, "little")
        rounded = {at.start for number, at in enumerate(flat.trained) if not bits >> number & 1}
        self.flat: Final = flat
        self._runs = [_runs_of(flat, bucket, rounded) for bucket in range(len(flat.buckets))]
        self._metadata_indices = [
            indices - flat.slice_of(bucket).start
            for bucket, indices in enumerate(flat.metadata_indices)
        ]
        buckets = tuple(
            runs[-1].blocks.stop + bfloat16.packed_elements(len(indices), is_rounded=False)
            for runs, indices in zip(self._runs, self._metadata_indices, strict=True)
        )
        self.gradient: Final = BucketLayout(buckets, ElementKind.BFLOAT16_BLOCKS)

    def pack(self, bucket: int, values: Floats, vector: Floats) -> None:
        """Write a bucket's float32 values to its part of the reduced vector."""
        blocks, runs = vector[self.gradient.slice_of(bucket)], self._runs[bucket]
        for run in runs:
            bfloat16.pack(values[run.values], blocks[run.blocks], is_rounded=run.is_rounded)
        metadata = values[self._metadata_indices[bucket]]
        bfloat16.pack(metadata, blocks[runs[-1].blocks.stop :], is_rounded=False)

    def unpack(self, bucket: int, vector: Floats, values: Floats) -> None:
        """Read a bucket's float32 values from the reduced vector."""
        blocks, runs = vector[self.gradient.slice_of(bucket)], self._runs[bucket]
        for run in runs:
            bfloat16.unpack(blocks[run.blocks], values[run.values], is_rounded=run.is_rounded)
        indices = self._metadata_indices[bucket]
        metadata = np.empty(len(indices), np.float32)
        bfloat16.unpack(blocks[runs[-1].blocks.stop :], metadata, is_rounded=False)
        values[indices] = metadata


def _runs_of(flat: FlatLayout, bucket: int, rounded: set[int]) -> list[_Run]:
    """Return a bucket's runs. ``rounded`` has the start of each array that is rounded."""
    if not bucket and flat.buffer_elements:
        size = bfloat16.packed_elements(flat.buffer_elements, is_rounded=False)
        return [_Run(slice(0, flat.buffer_elements), slice(0, size), is_rounded=False)]
    first, offset, runs = flat.slice_of(bucket).start, 0, list[_Run]()
    for is_rounded, group in groupby(flat.bucket_arrays[bucket], lambda at: at.start in rounded):
        arrays = list(group)
        start, stop = arrays[0].start - first, arrays[-1].end - first
        size = bfloat16.packed_elements(stop - start, is_rounded=is_rounded)
        runs.append(_Run(slice(start, stop), slice(offset, offset + size), is_rounded))
        offset += size
    return runs
