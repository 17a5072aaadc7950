"""Fixed-point reduction, which makes training independent of how work is distributed.

Each round is split into micro-batches of ``JobSpec.micro_batch_size`` samples, at boundaries that
depend only on the round. A micro-batch's gradient is computed in float32, identically on every
node, and rounded to multiples of 2^-b. These are added as int64, so the sum is the same in any
order: for any number of nodes, any reduction tree and any node failure.

The number of fraction bits, b, is derived from the batch size (``fraction_bits``) and is the same
for all buckets. It leaves room for a magnitude of ``RANGE`` in each element of every micro-batch of
a round, so no sum can overflow. A value outside that range stops the worker with an error.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property, partial
from typing import Final

import msgspec
import numpy as np

from greedw_p2p.compute.jobs.formats.number_format import (
    FloatComputation,
    NumberFormat,
)
from greedw_p2p.compute.jobs.job import Gradient, JobLayout
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import JobError
from greedw_p2p.kernels import fixed_point
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_elements
from greedw_p2p.reduction.layout import BucketLayout, ElementKind
from greedw_p2p.reduction.parts import MetricSums

RANGE_BITS: Final = 20
RANGE: Final = 2**RANGE_BITS
"""Maximum magnitude of an element of a micro-batch's gradient sum. It is far above the values of
any training run that has not diverged, with or without clipping."""

SUM_BITS: Final = 62
"""The magnitude of a round's sum is at most 2 ** ``SUM_BITS``."""

LOSS_UNIT: Final = 2.0**-20
"""Micro-batch losses are rounded to multiples of this value."""

LOSS_SUM_MAX: Final = 2.0**53 * LOSS_UNIT
"""Largest sum of ``LOSS_UNIT`` multiples that float64 adds exactly."""

_BYTES_PER_ELEMENT: Final = 12
"""Bytes accessed per element: one float32 and its int64 sum."""


def _exact_layout(layout: JobLayout) -> JobLayout:
    """Return the job's layout with an int64 in place of each float32 of the gradient."""
    buckets = tuple(2 * elements for elements in layout.gradient.buckets)
    gradient = BucketLayout(buckets, ElementKind.INT64)
    return replace(layout, gradient=gradient)


def fraction_bits(spec: JobSpec) -> int:
    """Return b: gradients are summed in multiples of 2^-b."""
    count = _count_micro_batches(spec, spec.round_samples)
    return SUM_BITS - RANGE_BITS - (count - 1).bit_length()


class ExactFormat(NumberFormat):
    """Fixed-point sums. A computation must give identical bits for the same samples.

    Each share must start at a micro-batch boundary, which the planner ensures.
    """

    def __init__(self, spec: JobSpec, floats: JobLayout) -> None:
        super().__init__(_exact_layout(floats))
        self._spec, self._floats = spec, floats.gradient
        self._thread_pool = PROCESS_DEFAULTS.thread_pool
        self._scale = 2.0 ** fraction_bits(spec)
        self._limit = np.float32(self._scale * RANGE)

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        fixed_point.warm()

    def output(
        self, gradient: Gradient, ready: Callable[[int], None]
    ) -> tuple[Floats, Callable[[int], None]]:
        """Fail, because a float32 sum over a share depends on the shares."""
        raise AssertionError("exact sums are rounded per micro-batch")

    def write_sum(
        self,
        compute: FloatComputation,
        round_number: int,
        positions: range,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Write the int64 gradient sum over whole micro-batches.

        Raises:
            JobError: a gradient is out of range although the loss is finite.
        """
        start, count = positions.start, len(positions)
        if count == 0:
            gradient[...] = 0
            for bucket in self.layout.gradient.send_order:
                ready(bucket)
            return MetricSums(0, 0.0, 0)
        assert (start - self._spec.batch_range(round_number)[0]) % self._spec.unit_samples == 0
        partials: list[MetricSums] = []
        overflowed: list[int] = []
        for first, size in micro_batches(self._spec, start, count):
            is_last = first + size == start + count
            on_bucket = partial(
                self._add_bucket, gradient, overflowed, first > start, ready if is_last else None
            )
            metrics = compute(round_number, first, size, gradient=self._scratch, ready=on_bucket)
            # A non-finite loss fails the whole round, and the reason is reported to all members.
            if overflowed and math.isfinite(metrics.loss_sum):
                raise range_error(round_number, overflowed[0])
            partials.append(metrics)
        return sum_metrics(self._spec, partials, self._spec.batch)

    def mean_of(self, round_number: int, result: Gradient) -> Floats:
        """Convert the sum to a float32 mean with a single rounding.

        Raises:
            JobError: the sum is outside the range that correct workers can produce.
        """
        _write_mean(self._spec, round_number, result, self._scratch)
        return self._scratch

    def evaluate(
        self, evaluate: Callable[[int, int], MetricSums], start: int, count: int
    ) -> MetricSums:
        """Evaluate held-out samples, also in micro-batches."""
        assert start % self._spec.unit_samples == 0
        batches = micro_batches(self._spec, start, count)
        partials = [evaluate(first, size) for first, size in batches]
        return sum_metrics(self._spec, partials, self._spec.held_out)

    @cached_property
    def _scratch(self) -> Floats:
        """The vector for one micro-batch's gradient, or for the mean that is applied."""
        return aligned_floats(self._floats.elements)

    def _add_bucket(
        self,
        gradient: Gradient,
        overflowed: list[int],
        accumulate: bool,  # noqa: FBT001 - positional, as the bucket is passed last
        ready: Callable[[int], None] | None,
        bucket: int,
    ) -> None:
        """Add one bucket of a micro-batch to the sum while the bucket is still in the cache."""
        layout = self._floats
        start = layout.offset_of(bucket)
        stop = start + layout.buckets[bucket]
        total, values = gradient.view(np.int64)[start:stop], self._scratch[start:stop]
        scale = np.float32(self._scale)
        ranges = split_elements(self._thread_pool, len(values), _BYTES_PER_ELEMENT)
        fits = [True] * len(ranges)

        def add(_thread: int, number: int) -> None:
            run = ranges[number]
            fits[number] = fixed_point.add_fixed(
                total[run], values[run], scale, self._limit, accumulate
            )

        self._thread_pool.run(len(ranges), add)
        if not all(fits):
            overflowed.append(bucket)
        if ready is not None:
            ready(bucket)


def micro_batches(spec: JobSpec, start: int, count: int) -> list[tuple[int, int]]:
    """Return the start and size of each micro-batch. The last one may be smaller."""
    stop, size = start + count, spec.unit_samples
    return [(first, min(size, stop - first)) for first in range(start, stop, size)]


def range_error(round_number: int, bucket: int) -> JobError:
    """Return the error for a gradient that is out of range although the loss is finite."""
    return JobError(
        f"in round {round_number + 1} the gradient of bucket {bucket} is not finite, or beyond "
        f"{RANGE:,}, the range of exact sums; try a smaller learning rate, or train with "
        "--reduction float32"
    )


def mean_divisor(spec: JobSpec, round_number: int) -> float:
    """Return the number by which a round's int64 sum is divided to give the mean gradient."""
    return len(range(*spec.batch_range(round_number))) * 2.0 ** fraction_bits(spec)


def _write_mean(spec: JobSpec, round_number: int, result: Gradient, mean: Gradient) -> None:
    """Convert a round's sum to a float32 mean with a single rounding.

    Raises:
        JobError: the sum is outside the range that correct workers can produce.
    """
    divisor, thread_pool = (
        np.float64(mean_divisor(spec, round_number)),
        PROCESS_DEFAULTS.thread_pool,
    )
    total, limit = result.view(np.int64), np.int64(2**SUM_BITS)
    ranges = split_elements(thread_pool, len(total), _BYTES_PER_ELEMENT)
    fits = [True] * len(ranges)

    def divide(_thread: int, number: int) -> None:
        run = ranges[number]
        fits[number] = fixed_point.divide_fixed(total[run], divisor, limit, mean[run])

    thread_pool.run(len(ranges), divide)
    if not all(fits):
        raise JobError(f"the sum of round {round_number + 1} is out of range: a node is at fault")


def sum_metrics(spec: JobSpec, partials: list[MetricSums], samples: int) -> MetricSums:
    """Add up metrics, rounding the floats so that their sums are independent of order.

    ``samples`` is the total over all nodes. A micro-batch's loss counts as infinite if it exceeds
    ``LOSS_SUM_MAX`` divided by the number of micro-batches.
    """
    limit, total = LOSS_SUM_MAX / max(_count_micro_batches(spec, samples), 1), MetricSums(0, 0.0, 0)
    for metrics in partials:
        rounded = msgspec.structs.replace(
            metrics,
            loss_sum=_round_loss(metrics.loss_sum, limit),
            weight=_round(metrics.weight),
            named=tuple((_round(value), _round(weight)) for value, weight in metrics.named),
        )
        total = total.plus(rounded)
    return total


def _count_micro_batches(spec: JobSpec, samples: int) -> int:
    return -(-samples // spec.unit_samples)


def _round_loss(loss: float, limit: float) -> float:
    """Round a loss to a multiple of ``LOSS_UNIT``. NaN stays NaN."""
    return _round(loss) if abs(loss) <= limit else loss * math.inf


def _round(value: float) -> float:
    return value - math.remainder(value, LOSS_UNIT)
