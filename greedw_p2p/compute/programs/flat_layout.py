"""The layout of a program's arrays in flat vectors, and their assignment to buckets.

Each trained array is followed by a usage count, which is 0 if no sample had a gradient for it. An
array that no sample of a round used stays unchanged, without weight decay, as with PyTorch's
optimizers. In each bucket of trained arrays, the last cache line starts with the total loss weight
of the samples, which is 0 unless the program's loss is weighted.
"""

import math
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.models.layout import Shapes
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, padded

PARAMETERS: Final = "parameters"
"""The name of the model's vector in a snapshot."""

BUCKETS_MAX: Final = 16
BUCKET_ELEMENTS_MIN: Final = 2**16
"""Minimum bucket size, 256 KiB. Smaller buckets cost more in messages than they gain in overlap."""

WEIGHT_UNIT: Final = 2.0**-10
"""Scale factor for loss weights and their gradient sums in the reduced vector. A per-token loss
adds thousands per sample, and exact sums have a range of about one million."""


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """An array's parameter group settings. None means the job's default."""

    learning_rate: float | None = None
    weight_decay: float | None = None


def _hashed_text(settings: GroupSettings | None) -> str:
    """Return the settings as text for the layout checksum; the format is fixed since 0.2."""
    if settings is None:
        return "None"
    rate, decay = settings.learning_rate, settings.weight_decay
    return f"OwnSettings(learning_rate={rate!r}, weight_decay={decay!r})"


@dataclass(frozen=True, slots=True)
class TrainedArray:
    """A trainable array of a model."""

    name: str
    shape: tuple[int, ...]
    settings: GroupSettings = GroupSettings()
    is_bfloat16: bool = False


@dataclass(frozen=True, slots=True)
class ArrayLocation:
    """An array's location: elements [start, stop) of the vector, and its bucket.

    The next array starts at ``end``. For a trained array, element ``stop`` is its usage count.
    """

    name: str
    shape: tuple[int, ...]
    start: int
    stop: int
    bucket: int
    settings: GroupSettings | None
    """None for a buffer, which the optimizer does not update."""

    @property
    def end(self) -> int:
        """The start of the next array."""
        return self.start + padded(self.stop - self.start + (self.settings is not None))


class FlatLayout:
    """The layout of a model's vector.

    Buffers come first, in their own bucket, because they are usually final before the backward pass
    starts. The trained arrays follow in backward order, roughly the reverse of their order in the
    model. Within a bucket, arrays with the same settings are adjacent, so they can be updated
    together.
    """

    def __init__(
        self, locations: Sequence[ArrayLocation], buckets: tuple[int, ...], *, has_buffers: bool
    ) -> None:
        """Store a layout computed by ``from_arrays``."""
        self.locations: Final = tuple(locations)
        """The location of each array: buffers, then trained arrays, in the order given."""

        self.trained: Final = tuple(p for p in locations if p.settings is not None)
        self.buckets: Final = buckets
        self.elements: Final = sum(buckets)
        self.buffer_elements: Final = buckets[0] if has_buffers else 0
        self.bucket_arrays: Final = tuple(
            tuple(
                sorted(
                    (p for p in locations if p.bucket == bucket),
                    key=lambda location: location.start,
                )
            )
            for bucket in range(len(buckets))
        )
        """The arrays of each bucket, in memory order."""

        self.metadata_indices: Final = tuple(map(self._metadata_indices_of, range(len(buckets))))
        """For each bucket, the indices of its usage counts and of its loss weight's cache line."""

    @classmethod
    def from_arrays(cls, buffers: Shapes, trained: Sequence[TrainedArray]) -> Self:
        """Compute the layout, with each array starting on a new cache line."""
        locations: list[ArrayLocation] = []
        buckets: list[int] = []
        for name, shape in buffers:
            start = locations[-1].end if locations else 0
            locations.append(ArrayLocation(name, shape, start, start + math.prod(shape), 0, None))
        if buffers:
            buckets.append(max(locations[-1].end, ALIGNED_FLOATS))
        total = sum(padded(math.prod(array.shape) + 1) for array in trained)
        target = max(BUCKET_ELEMENTS_MIN, -(-total // BUCKETS_MAX))
        for bucket_arrays in _split_into_buckets(trained, target):
            start = first = sum(buckets)
            location_by_index: dict[int, ArrayLocation] = {}
            distinct_settings = list(dict.fromkeys(array.settings for array in bucket_arrays))
            order = sorted(
                range(len(bucket_arrays)),
                key=lambda index: distinct_settings.index(bucket_arrays[index].settings),
            )
            for index in order:
                array = bucket_arrays[index]
                stop = start + math.prod(array.shape)
                location = ArrayLocation(
                    array.name, array.shape, start, stop, len(buckets), array.settings
                )
                location_by_index[index], start = location, location.end
            locations.extend(location_by_index[index] for index in range(len(bucket_arrays)))
            buckets.append(start - first + ALIGNED_FLOATS)
        return cls(locations, tuple(buckets), has_buffers=bool(buffers))

    def with_shapes(self, shape_of: Callable[[ArrayLocation], tuple[int, ...]]) -> "FlatLayout":
        """Return a layout with reshaped trained arrays, in the same order and buckets."""
        moved: dict[ArrayLocation, ArrayLocation] = {}
        buckets = [self.buffer_elements] if self.buffer_elements else []
        for arrays in self.bucket_arrays[len(buckets) :]:
            start = first = sum(buckets)
            for old in arrays:
                shape = shape_of(old)
                moved[old] = replace(old, shape=shape, start=start, stop=start + math.prod(shape))
                start = moved[old].end
            buckets.append(start - first + ALIGNED_FLOATS)
        locations = [moved.get(old, old) for old in self.locations]
        return FlatLayout(locations, tuple(buckets), has_buffers=bool(self.buffer_elements))

    @property
    def checksum(self) -> int:
        """CRC-32 of the arrays' names, shapes and settings.

        Jobs store this value, so the hashed text must not change between versions.
        """
        arrays = (f"({p.name!r}, {p.shape!r}, {_hashed_text(p.settings)})" for p in self.locations)
        return zlib.crc32(f"[{', '.join(arrays)}]".encode())

    @property
    def parameter_count(self) -> int:
        """Number of trainable parameters."""
        return sum(p.stop - p.start for p in self.locations if p.settings is not None)

    @property
    def non_gradient_indices(self) -> tuple[NDArray[np.intp], ...]:
        """For each bucket, the indices of usage counts, loss weights and buffer changes."""
        indices = [own - self.slice_of(n).start for n, own in enumerate(self.metadata_indices)]
        buffers = self.buffer_elements
        return (np.arange(buffers), *indices[1:]) if buffers else tuple(indices)

    def _metadata_indices_of(self, bucket: int) -> NDArray[np.intp]:
        last = range(self.weight_index(bucket), self.slice_of(bucket).stop)
        trained = [
            location.stop
            for location in self.bucket_arrays[bucket]
            if location.settings is not None
        ]
        return np.array([*trained, *last] if trained else [], np.intp)

    def views(self, vector: Floats) -> list[Floats]:
        """Return a view of each array within a vector."""
        return [
            vector[location.start : location.stop].reshape(location.shape)
            for location in self.locations
        ]

    def slice_of(self, bucket: int) -> slice:
        """Return a bucket's slice of the vector."""
        start = sum(self.buckets[:bucket])
        return slice(start, start + self.buckets[bucket])

    def weight_index(self, bucket: int) -> int:
        """Return the index of the loss weight in a bucket of trained arrays."""
        return sum(self.buckets[: bucket + 1]) - ALIGNED_FLOATS


def _split_into_buckets(trained: Sequence[TrainedArray], target: int) -> list[list[TrainedArray]]:
    """Split arrays into buckets of at least ``target`` elements; the last may be smaller."""
    buckets: list[list[TrainedArray]] = []
    size = target
    for array in trained:
        if size >= target:
            buckets.append([])
            size = 0
        buckets[-1].append(array)
        size += padded(math.prod(array.shape) + 1)
    return buckets
