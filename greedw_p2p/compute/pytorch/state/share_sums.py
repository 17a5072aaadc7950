"""The sums of a share on the model's device, and their output bucket by bucket."""

import math
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol, TypeAlias

from torch.types import Device

from greedw_p2p.compute.programs.flat_layout import WEIGHT_UNIT, FlatLayout
from greedw_p2p.compute.programs.program import AccumulatedBatch
from greedw_p2p.compute.pytorch.state.gradient_sums import GradientSums
from greedw_p2p.compute.pytorch.state.model_state import ModelState
from greedw_p2p.compute.pytorch.tensors import Tensor, torch

_JOINED_ELEMENTS_MAX: Final = 2**14
"""Up to this mean size of a bucket's gradients, a second pass over the bucket costs less than one
call per gradient."""

WriteSum: TypeAlias = Callable[[int, Tensor, float, Tensor], None]
"""Writes a numbered parameter's sum, times a factor, to its part of a bucket."""


def write_scaled(_number: int, total: Tensor, factor: float, out: Tensor) -> None:
    """Implement ``WriteSum`` without compression."""
    torch.mul(total.to(out.device), factor, out=out)


class BucketSink(Protocol):
    """The destination of a share's buckets, which are written once each and in order."""

    next_bucket: int
    flat: FlatLayout
    write: WriteSum

    def target(self) -> Tensor:
        """Return a flat float32 tensor on the model's device, for the next bucket."""
        ...

    def put(self, values: Tensor) -> None:
        """Take the filled tensor, and advance to the next bucket."""
        ...

    def abort(self) -> None:
        """Write zeros for the remaining buckets, without using the device."""
        ...


class _BucketPlaces(NamedTuple):
    """The positions in a bucket, which are computed once."""

    arrays: list[tuple[tuple[int, ...], list[int], int]]
    """The shape, the strides and the start of each gradient."""

    gaps: list[tuple[int, Tensor]]
    """In memory order, each gradient's index in ``arrays``, and zeros up to the next gradient."""

    padding: Tensor
    counts: Tensor
    weight: int


def _places_of(
    flat: FlatLayout, bucket: int, numbers: Sequence[int], device: Device
) -> _BucketPlaces:
    first, locations = flat.slice_of(bucket).start, [flat.trained[number] for number in numbers]
    arrays = [
        (at.shape, [math.prod(at.shape[n + 1 :]) for n in range(len(at.shape))], at.start - first)
        for at in locations
    ]
    weight = flat.weight_index(bucket) - first
    padding = [index - first for at in locations for index in range(at.stop + 1, at.end)]
    order = sorted(range(len(locations)), key=lambda index: locations[index].start)
    sizes = [locations[index].end - locations[index].stop for index in order]
    sizes[-1] += flat.buckets[bucket] - weight
    zeros = {size: torch.zeros(size, dtype=torch.float32, device=device) for size in set(sizes)}
    return _BucketPlaces(
        arrays,
        [(index, zeros[size]) for index, size in zip(order, sizes, strict=True)],
        torch.tensor([*padding, *range(weight + 1, flat.buckets[bucket])], device=device),
        torch.tensor([at.stop - first for at in locations], device=device),
        weight,
    )


class ShareSums:
    """The gradients, buffer changes, samples and loss weights of the micro-batches so far."""

    def __init__(self, state: ModelState, *, keeps_bfloat16: bool) -> None:
        self.gradients: Final = GradientSums(
            [slot.tensor for slot in state.slots], keeps_bfloat16=keeps_bfloat16
        )
        self._state, self._flat = state, state.flat
        self._numbers: Final = [
            [n for n, location in enumerate(state.locations) if location.bucket == bucket]
            for bucket in range(len(state.flat.buckets))
        ]
        """The parameters of each bucket. The bucket of the buffers has none."""

        self._use_layout(state.flat)
        self.clear()

    def clear(self) -> None:
        """Start a new share. This does not use the device."""
        self.gradients.clear()
        self._changes: Tensor | None = None
        self.samples = self.micro_batches = 0
        self._weight = 0.0
        self._pending = [set(numbers) or {-1} for numbers in self._numbers]

    def add_forward(self, samples: int, weight: float) -> None:
        """Count a micro-batch. ``weight`` is 0 unless its loss is weighted."""
        self.samples, self.micro_batches = self.samples + samples, self.micro_batches + 1
        self._weight += weight * WEIGHT_UNIT

    def add_changes(self, samples: int, batch: AccumulatedBatch, sink: BucketSink | None) -> None:
        """Accumulate a micro-batch's buffer changes; a sink marks the last micro-batch."""
        if not self._flat.buffer_elements:
            return
        change = self._state.buffers.change()
        if batch.batches > 1:
            self._state.buffers.weight_statistics(change, batch)
        change = change * samples
        self._changes = change if self._changes is None else self._changes.add_(change)
        if sink is not None:
            self._pending[0].clear()
            self._write_final(sink)

    def mark_final(self, number: int, sink: BucketSink) -> None:
        """Record that a parameter's sum is complete, and write the buckets that it completes."""
        self._pending[self._state.locations[number].bucket].discard(number)
        self._write_final(sink)

    def flush(self, sink: BucketSink) -> None:
        """Write all remaining buckets."""
        for pending in self._pending:
            pending.clear()
        self._write_final(sink)

    def mean_change(self) -> Tensor:
        """Return the mean change of the buffers."""
        if self._changes is None:
            return torch.zeros_like(self._state.buffers.stored)
        return self._changes / self.samples

    def pop_means(self) -> list[Tensor | None]:
        """Release and return each parameter's mean gradient; None if no sample used it.

        The gradient of a single micro-batch is not scaled, so it is bit-identical to a plain
        loop's.
        """
        divisor, means = self._weight or self.samples, list[Tensor | None]()
        for number in range(len(self._state.slots)):
            total, factor = self.gradients.pop(number)
            is_scaled = total is not None and factor != divisor
            means.append(total.mul_(factor / divisor) if total is not None and is_scaled else total)
        return means

    def _use_layout(self, flat: FlatLayout) -> None:
        self._bucket_places = {
            bucket: _places_of(flat, bucket, numbers, self._state.device)
            for bucket, numbers in enumerate(self._numbers)
            if numbers
        }
        self._sink_layout = flat

    def _write_final(self, sink: BucketSink) -> None:
        while sink.next_bucket < len(self._pending) and not self._pending[sink.next_bucket]:
            target = sink.target()
            if self._numbers[sink.next_bucket]:
                self._fill(sink, target)
            elif self._changes is None:
                target.zero_()
            else:
                target.copy_(self._changes)
            sink.put(target)

    def _fill(self, sink: BucketSink, target: Tensor) -> None:
        """Write a bucket of gradients with its usage counts and its loss weight."""
        if sink.flat is not self._sink_layout:
            self._use_layout(sink.flat)
        numbers = self._numbers[sink.next_bucket]
        places = self._bucket_places[sink.next_bucket]
        is_small = len(target) <= _JOINED_ELEMENTS_MAX * len(numbers)
        uniform = None
        if is_small and sink.write is write_scaled:
            uniform = self.gradients.pop_uniform(numbers, target.device)
        if uniform is not None:
            totals, factor = uniform
            parts = [one for index, gap in places.gaps for one in (totals[index], gap)]
            torch.cat(parts, out=target).mul_(factor)
        target.index_fill_(0, places.padding, 0).index_fill_(0, places.counts, self.samples)
        target[places.weight].fill_(self._weight)
        if uniform is None:
            self._write_each(sink, places, target)

    def _write_each(self, sink: BucketSink, places: _BucketPlaces, target: Tensor) -> None:
        numbers = self._numbers[sink.next_bucket]
        offset = target.storage_offset()
        for number, (shape, strides, start) in zip(numbers, places.arrays, strict=True):
            total, factor = self.gradients.pop(number)
            if total is None:  # its usage count follows the array
                target[start : start + math.prod(shape) + 1].zero_()
            else:
                out = target.as_strided(shape, strides, offset + start)
                sink.write(number, total.float(), factor, out)
