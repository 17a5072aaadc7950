"""Where the arrays of a user's model lie within flat vectors, and in which buckets they travel.

Behind the elements of each trained array is one more: how many samples had a gradient for it. An
array that no sample of a round has used then stays as it is, as with PyTorch's optimizers, and is
not shrunk by weight decay. The last line of a bucket begins with the weight of the samples, which
is 0 unless the program weighs them. Each bucket has both, so each can be applied by itself.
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
"""256 KiB: smaller ones cost more messages than they let overlap."""

WEIGHT_UNIT: Final = 2.0**-10
"""Weights travel in these units, and so do the sums that they belong to. A loss over tokens adds up
thousands for each sample, and exact sums have room for a million."""


@dataclass(frozen=True, slots=True)
class OwnSettings:
    """What the optimizer does otherwise with an array; None: as with the others."""

    learning_rate: float | None = None
    weight_decay: float | None = None


@dataclass(frozen=True, slots=True)
class TrainedArray:
    """An array of a model that is trained."""

    name: str
    shape: tuple[int, ...]
    settings: OwnSettings = OwnSettings()


@dataclass(frozen=True, slots=True)
class ArrayPlace:
    """Where an array lies: elements [start, stop) of the vector, in a bucket.

    The next array begins at ``end``; of a trained one, element ``stop`` tells whether it was used.
    """

    name: str
    shape: tuple[int, ...]
    start: int
    stop: int
    bucket: int
    settings: OwnSettings | None
    """None for a buffer: it is not the optimizer's."""

    @property
    def end(self) -> int:
        """Where the next array begins."""
        return self.start + padded(self.stop - self.start + (self.settings is not None))


class Flat:
    """The layout of a model's vector.

    Buffers come first, in a bucket of their own: they are final before backward begins. Then come
    the trained arrays in the order of backward, which is about the reverse of that in the model.
    Within a bucket those with the same settings lie together, as they are updated together.
    """

    def __init__(
        self, places: Sequence[ArrayPlace], buckets: tuple[int, ...], *, has_buffers: bool
    ) -> None:
        """Take what ``of`` has laid out."""
        self.places: Final = tuple(places)
        """By array: buffers, then the trained ones, as they were given."""

        self.buckets: Final = buckets
        self.elements: Final = sum(buckets)
        self.buffer_elements: Final = buckets[0] if has_buffers else 0
        self.of_bucket: Final = tuple(
            tuple(sorted((p for p in places if p.bucket == bucket), key=lambda place: place.start))
            for bucket in range(len(buckets))
        )
        """By bucket, as they lie in memory."""

        self.figures_of: Final = tuple(map(self._figures, range(len(buckets))))
        """By bucket, the elements that belong to no array but may be other than zero in a sum."""

    @classmethod
    def of(cls, buffers: Shapes, trained: Sequence[TrainedArray]) -> Self:
        """Lay arrays out, each on cache lines of its own."""
        places: list[ArrayPlace] = []
        buckets: list[int] = []
        for name, shape in buffers:
            start = places[-1].end if places else 0
            places.append(ArrayPlace(name, shape, start, start + math.prod(shape), 0, None))
        if buffers:
            buckets.append(max(places[-1].end, ALIGNED_FLOATS))
        total = sum(padded(math.prod(array.shape) + 1) for array in trained)
        target = max(BUCKET_ELEMENTS_MIN, -(-total // BUCKETS_MAX))
        for together in _divided(trained, target):
            start = first = sum(buckets)
            found: dict[int, ArrayPlace] = {}
            kinds = list(dict.fromkeys(array.settings for array in together))
            order = sorted(range(len(together)), key=lambda at: kinds.index(together[at].settings))
            for at in order:
                array = together[at]
                stop = start + math.prod(array.shape)
                place = ArrayPlace(
                    array.name, array.shape, start, stop, len(buckets), array.settings
                )
                found[at], start = place, place.end
            places.extend(found[at] for at in range(len(together)))
            buckets.append(start - first + ALIGNED_FLOATS)
        return cls(places, tuple(buckets), has_buffers=bool(buffers))

    @property
    def checksum(self) -> int:
        """32 bits of the arrays' names, shapes and settings."""
        return zlib.crc32(repr([(p.name, p.shape, p.settings) for p in self.places]).encode())

    @cached_property
    def written(self) -> tuple[tuple[slice, slice], ...]:
        """The trained arrays that the program also writes: where the change is, and the array."""
        where = {place.name: slice(place.start, place.stop) for place in self.places}
        names = (name for name in where if name + CHANGE_SUFFIX in where)
        return tuple((where[name + CHANGE_SUFFIX], where[name]) for name in names)

    def _figures(self, bucket: int) -> NDArray[np.intp]:
        last = range(self.weight_of(bucket), self.slice_of(bucket).stop)
        trained = [place.stop for place in self.of_bucket[bucket] if place.settings is not None]
        return np.array([*trained, *last] if trained else [], np.intp)

    def views(self, vector: Floats) -> list[Floats]:
        """Return the arrays within a vector."""
        return [vector[place.start : place.stop].reshape(place.shape) for place in self.places]

    def slice_of(self, bucket: int) -> slice:
        """Return where a bucket lies within the vector."""
        start = sum(self.buckets[:bucket])
        return slice(start, start + self.buckets[bucket])

    def weight_of(self, bucket: int) -> int:
        """Return the element that has the weight of a bucket of trained arrays."""
        return sum(self.buckets[: bucket + 1]) - ALIGNED_FLOATS


def _divided(trained: Sequence[TrainedArray], target: int) -> list[list[TrainedArray]]:
    """Return the arrays of each bucket, which has ``target`` elements or is the last."""
    found: list[list[TrainedArray]] = []
    size = target
    for array in trained:
        if size >= target:
            found.append([])
            size = 0
        found[-1].append(array)
        size += padded(math.prod(array.shape) + 1)
    return found


class Outgoing:
    """The sums of a share on their way out: each bucket is told when it is whole, in order.

    A trainee adds changes of buffers and weights after each micro-batch. With the last one
    ``is_last`` is true, and it hands each gradient over once, as soon as that is final.
    """

    def __init__(self, flat: Flat, vector: Floats, ready: Callable[[int], None]) -> None:
        """Begin with sums of zero."""
        self.is_last = False
        self._flat, self._vector, self._ready = flat, vector, ready
        self._buffers = sum(place.settings is None for place in flat.places)
        self._missing = [len(places) for places in flat.of_bucket]
        self._taken = [False] * len(flat.places)
        self._next = 0
        self._samples = 0
        self._weight = 0.0
        vector[: flat.buffer_elements] = 0

    def add_changes(self, changes: Sequence[Floats], samples: int) -> None:
        """Add what a micro-batch has changed in each buffer. After the last one they are final."""
        for place, change in zip(self._flat.places[: self._buffers], changes, strict=True):
            self._vector[place.start : place.stop] += change.reshape(-1) * np.float32(samples)
        if self.is_last and self._buffers:
            self._missing[0] = 0
            self._tell()

    def forward_is_done(self, samples: int, weight: float) -> None:
        """Add the samples of a micro-batch and their weight, 0 without one."""
        self._samples += samples
        self._weight += weight * WEIGHT_UNIT
        if not self.is_last:
            return
        for bucket in range(bool(self._buffers), len(self._flat.buckets)):
            start = self._flat.weight_of(bucket)
            self._vector[start : start + ALIGNED_FLOATS] = 0
            self._vector[start] = self._weight

    def take(self, number: int, write: Callable[[Floats], object] | None) -> None:
        """Take the final gradient of an array: ``write`` writes it, None where there is none."""
        assert self.is_last
        assert not self._taken[number]
        self._taken[number] = True
        place = self._flat.places[number]
        if write is None:
            self._vector[place.start : place.end] = 0
        else:
            write(self._vector[place.start : place.stop].reshape(place.shape))
            self._vector[place.stop : place.end] = 0
            self._vector[place.stop] = self._samples
        self._missing[place.bucket] -= 1
        self._tell()

    def has_taken(self, number: int) -> bool:
        """Tell whether the gradient of an array is on its way."""
        return self._taken[number]

    def give_up(self) -> None:
        """Tell of all other buckets, without a gradient: the round will not be applied."""
        for bucket in range(self._next, len(self._flat.buckets)):
            self._vector[self._flat.slice_of(bucket)] = 0
            self._ready(bucket)

    def _tell(self) -> None:
        while self._next < len(self._missing) and not self._missing[self._next]:
            self._next += 1
            self._ready(self._next - 1)
