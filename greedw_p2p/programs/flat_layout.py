"""The layout of a program's arrays in flat vectors, and their assignment to buckets.

Each trained array is followed by a usage count, which is 0 if no sample had a gradient for it. An
array that no sample of a round used stays unchanged, without weight decay, as with PyTorch's
optimizers. In each bucket of trained arrays, the last cache line starts with the total loss weight
of the samples, which is 0 unless the program's loss is weighted.
"""

import math
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, padded
from greedw_p2p.models.layout import Shapes
from greedw_p2p.programs.buffers import CHANGE_SUFFIX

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
    """Return the settings as the layout checksum has hashed them since version 0.2."""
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

    @property
    def checksum(self) -> int:
        """CRC-32 of the arrays' names, shapes and settings.

        Jobs store this value, so the hashed text must not change between versions.
        """
        arrays = (f"({p.name!r}, {p.shape!r}, {_hashed_text(p.settings)})" for p in self.locations)
        return zlib.crc32(f"[{', '.join(arrays)}]".encode())

    @cached_property
    def written_slices(self) -> tuple[tuple[slice, slice], ...]:
        """Slices (change, array) for each trained array that the program also writes itself."""
        slices = {
            location.name: slice(location.start, location.stop) for location in self.locations
        }
        names = (name for name in slices if name + CHANGE_SUFFIX in slices)
        return tuple((slices[name + CHANGE_SUFFIX], slices[name]) for name in names)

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


class GradientWriter:
    """Writes a share's sums and reports each bucket, in order, as soon as it is complete.

    The model backend adds buffer changes and loss weights after each micro-batch. During the last
    micro-batch ``is_last`` is true, and the backend submits each gradient once, as soon as it is
    final.
    """

    def __init__(self, flat: FlatLayout, vector: Floats, ready: Callable[[int], None]) -> None:
        """Start with all sums at zero."""
        self.is_last = False
        self._flat, self._vector, self._ready = flat, vector, ready
        self._buffer_count = sum(location.settings is None for location in flat.locations)
        self._pending_arrays = [len(locations) for locations in flat.bucket_arrays]
        self._submitted = [False] * len(flat.locations)
        self._next_bucket = 0
        self._samples = 0
        self._weight = 0.0
        vector[: flat.buffer_elements] = 0

    def add_changes(self, changes: Sequence[Floats], samples: int) -> None:
        """Add a micro-batch's change to each buffer.

        The last micro-batch completes their bucket.
        """
        for location, change in zip(
            self._flat.locations[: self._buffer_count], changes, strict=True
        ):
            self._vector[location.start : location.stop] += change.reshape(-1) * np.float32(samples)
        if self.is_last and self._buffer_count:
            self._pending_arrays[0] = 0
            self._report_ready_buckets()

    def record_forward(self, samples: int, weight: float) -> None:
        """Add a micro-batch's sample count and loss weight, which is 0 if unweighted."""
        self._samples += samples
        self._weight += weight * WEIGHT_UNIT
        if not self.is_last:
            return
        for bucket in range(bool(self._buffer_count), len(self._flat.buckets)):
            start = self._flat.weight_index(bucket)
            self._vector[start : start + ALIGNED_FLOATS] = 0
            self._vector[start] = self._weight

    def submit(self, number: int, write: Callable[[Floats], object] | None) -> None:
        """Store an array's final gradient by calling ``write``, or zeros if ``write`` is None."""
        assert self.is_last
        assert not self._submitted[number]
        self._submitted[number] = True
        location = self._flat.locations[number]
        if write is None:
            self._vector[location.start : location.end] = 0
        else:
            write(self._vector[location.start : location.stop].reshape(location.shape))
            self._vector[location.stop : location.end] = 0
            self._vector[location.stop] = self._samples
        self._pending_arrays[location.bucket] -= 1
        self._report_ready_buckets()

    def is_submitted(self, number: int) -> bool:
        """Return whether an array's gradient has been submitted."""
        return self._submitted[number]

    def abort(self) -> None:
        """Zero and report all remaining buckets. The round will not be applied."""
        for bucket in range(self._next_bucket, len(self._flat.buckets)):
            self._vector[self._flat.slice_of(bucket)] = 0
            self._ready(bucket)

    def _report_ready_buckets(self) -> None:
        while (
            self._next_bucket < len(self._pending_arrays)
            and not self._pending_arrays[self._next_bucket]
        ):
            self._next_bucket += 1
            self._ready(self._next_bucket - 1)
