"""The sums of a share on the model's device, and their output bucket by bucket."""

from collections.abc import Callable
from typing import Final, Protocol, TypeAlias

from greedw_p2p.programs.flat_layout import WEIGHT_UNIT, FlatLayout
from greedw_p2p.programs.program import AccumulatedBatch
from greedw_p2p.pytorch.state.gradient_sums import GradientSums
from greedw_p2p.pytorch.state.model_state import ModelState
from greedw_p2p.pytorch.tensors import Tensor, torch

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
        bucket, flat = sink.next_bucket, sink.flat
        first = flat.slice_of(bucket).start
        for number in self._numbers[bucket]:
            location, (total, factor) = flat.trained[number], self.gradients.pop(number)
            start, stop, end = location.start - first, location.stop - first, location.end - first
            if total is None:
                target[start:end].zero_()
                continue
            sink.write(number, total.float(), factor, target[start:stop].view(location.shape))
            target[stop:end].zero_()
            target[stop].fill_(self.samples)
        weight_index = flat.weight_index(bucket) - first
        target[weight_index:].zero_()
        target[weight_index].fill_(self._weight)
