"""Maps the elements of tensors to the samples from which they were computed.

A *sample map* is an integer array that broadcasts to a tensor's shape. Each entry is the number of
a sample in its batch, ``CONSTANT`` or ``SEVERAL``. It has size 1 along each axis on which it does
not vary, so it is far smaller than its tensor.

A ``StorageMap`` holds the same for a storage. Views therefore need no rules, and a write through
one view shows in all others.
"""

import math
from collections.abc import Iterable
from functools import reduce
from typing import Final, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.pytorch.tensors import Tensor

SampleMap: TypeAlias = NDArray[np.int32]

CONSTANT: Final = -1
"""The element is independent of the batch."""

SEVERAL: Final = 2**31 - 1
"""The element depends on several samples."""


class StorageMap(NamedTuple):
    """The sample of each block of a storage."""

    block_bytes: int
    entries: bytes

    @property
    def samples(self) -> SampleMap:
        """The entries as an array."""
        return np.frombuffer(self.entries, np.int32)


def constant_storage(block_bytes: int = 1) -> StorageMap:
    """Return the map of a storage that no sample has reached yet."""
    return StorageMap(block_bytes, uniform(CONSTANT, 1).tobytes())


def uniform(sample: int, ndim: int) -> SampleMap:
    """Return a map with one entry for all elements."""
    return np.full((1,) * ndim, sample, np.int32)


def along(samples: SampleMap, axis: int, ndim: int) -> SampleMap:
    """Return the map of a tensor whose rows along an axis belong to these samples."""
    return samples.reshape([-1 if at == axis else 1 for at in range(ndim)])


def joined(maps: Iterable[SampleMap]) -> SampleMap:
    """Return the map of an elementwise operation; raises ValueError if they do not broadcast."""

    def join(one: SampleMap, other: SampleMap) -> SampleMap:
        lowest = np.minimum(one.view(np.uint32), other.view(np.uint32))
        return _between(lowest, np.maximum(one, other))

    return reduce(join, maps)


def joined_along(samples: SampleMap, axes: Iterable[int]) -> SampleMap:
    """Return the map of an operation that combines the elements along some axes."""
    if not (varying := tuple(at for at in axes if samples.ndim and samples.shape[at] != 1)):
        return samples
    lowest = samples.view(np.uint32).min(varying, keepdims=True, initial=2**32 - 1)
    return _between(lowest, samples.max(varying, keepdims=True, initial=CONSTANT))


def joined_at(samples: SampleMap, cells: NDArray[np.intp], written: SampleMap) -> SampleMap:
    """Return a map after a write to some of its flat positions, which may repeat."""
    cells, values = (one.ravel() for one in np.broadcast_arrays(cells, written))
    highest = samples.flatten()
    lowest = highest.astype(np.uint32)
    np.maximum.at(highest, cells, values)
    np.minimum.at(lowest, cells, values.view(np.uint32))
    return _between(lowest, highest).reshape(samples.shape)


def _between(lowest: NDArray[np.uint32], highest: SampleMap) -> SampleMap:
    """``CONSTANT`` is the highest unsigned and the lowest signed number, so neither side has it."""
    return np.where(lowest < highest, np.int32(SEVERAL), highest)


def varying_axes(samples: SampleMap) -> list[int]:
    """Return the axes along which a map has several entries."""
    return [at for at, size in enumerate(samples.shape) if size > 1]


def read(stored: StorageMap, tensor: Tensor) -> SampleMap:
    """Return the map of a tensor in a storage."""
    if len(stored.samples) == 1 or not tensor.numel():
        return uniform(int(stored.samples[0]), tensor.ndim)
    samples = np.asarray(stored.samples.take(_blocks(tensor, stored.block_bytes), mode="clip"))
    for axis in varying_axes(samples):
        first = samples.take([0], axis)
        samples = first if (samples == first).all() else samples
    return samples


def written(stored: StorageMap | None, tensor: Tensor, samples: SampleMap) -> StorageMap:
    """Return a storage's map after a write to a tensor. Earlier contents count as remaining."""
    item_bytes, storage_bytes = tensor.element_size(), tensor.untyped_storage().nbytes()
    strides, axes = tensor.stride(), varying_axes(samples)
    if stored is None and storage_bytes == tensor.numel() * item_bytes and tensor.is_contiguous():
        leading = axes[-1] + 1 if axes else 0
        shape = (*tensor.shape[:leading], *samples.shape[leading:])
        blocks = np.broadcast_to(samples, shape).ravel()
        return StorageMap(storage_bytes // len(blocks), blocks.tobytes())
    span = 1 + sum((size - 1) * step for size, step in zip(tensor.shape, strides, strict=True))
    bounds = [strides[at] for at in axes] or [int(tensor.storage_offset()), span]
    stored = stored or constant_storage(storage_bytes)
    block_bytes = math.gcd(stored.block_bytes, *(one * item_bytes for one in bounds))
    earlier = np.arange(0, storage_bytes, block_bytes) // stored.block_bytes
    blocks = stored.samples.take(earlier, mode="clip")
    blocks = joined_at(blocks, _blocks(tensor, block_bytes), samples)
    return StorageMap(block_bytes, blocks.tobytes())


def _blocks(tensor: Tensor, block_bytes: int) -> NDArray[np.intp]:
    """Return the block of each element, with size 1 along the axes that stay within a block."""
    item_bytes, shape = tensor.element_size(), tensor.shape
    start = int(tensor.storage_offset()) * item_bytes
    strides = [step * item_bytes for step in tensor.stride()]
    inner = [at for at, step in enumerate(strides) if step and shape[at] > 1]
    inner.sort(key=strides.__getitem__)
    offsets, alignment = np.full((1,) * len(shape), start, np.intp), block_bytes
    while start % alignment + sum((shape[at] - 1) * strides[at] for at in inner) >= alignment:
        axis = inner.pop()
        alignment = math.gcd(alignment, strides[axis])
        steps = np.arange(shape[axis]) * strides[axis]
        offsets = offsets + steps.reshape(-1, *(1,) * (len(shape) - axis - 1))
    return np.asarray(offsets // block_bytes)
