"""Training whose result does not depend on who computed what: any job, summed in fixed point.

Each round is cut into micro-batches of ``JobSpec.grain`` samples, at places that the round alone
decides. The gradient of one is computed in float32, the same wherever, and rounded to whole
multiples of 2^-b. Those are added as int64, and so come to the same in any order: on one node or
eight, along any tree, whoever dies.

b follows from the batch (``fraction_bits``) and is the same for all buckets. It leaves room for
``RANGE`` in each element of a micro-batch and for all micro-batches of a round, so that no sum can
overflow. What is beyond the range ends the worker with an error.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.job import Gradient, Job, JobLayout, StateBytes
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.kernels import fixed_point
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.team import HERE, cut_elements
from greedw_p2p.reduction.layout import BucketLayout, ElementKind
from greedw_p2p.reduction.parts import Tally

RANGE_BITS: Final = 20
RANGE: Final = 2**RANGE_BITS
"""Largest magnitude of an element of the sum over a micro-batch: far beyond that of any training
that still learns, clipped or not."""

SUM_BITS: Final = 62
"""No sum of a round is beyond two to this power."""

LOSS_UNIT: Final = 2.0**-20
"""Losses of micro-batches are rounded to multiples of it."""

LOSS_SUM_MAX: Final = 2.0**53 * LOSS_UNIT
"""Up to here float64 adds such multiples exactly."""

_BYTES: Final = 12
"""Of a float, and of its sum."""


def exact_layout(layout: JobLayout) -> JobLayout:
    """Return the layout of the same job when an int64 is summed in the place of each float32."""
    buckets = tuple(2 * elements for elements in layout.gradient.buckets)
    gradient = BucketLayout(buckets, ElementKind.INT64, layout.gradient.order)
    return replace(layout, gradient=gradient)


def fraction_bits(spec: JobSpec) -> int:
    """Return b: gradients are summed in multiples of 2^-b."""
    micro_batches = _grains(spec, min(spec.batch, spec.samples))
    return SUM_BITS - RANGE_BITS - (micro_batches - 1).bit_length()


class ExactJob:
    """Implements :class:`greedw_p2p.jobs.job.Job` around another one, whose sums are float32.

    Shares must begin at a micro-batch, as plans with this grain have it.
    """

    def __init__(self, spec: JobSpec, job: Job) -> None:
        """Take a job of the same spec, which must compute the same bits for the same samples."""
        self._spec = spec
        self._job = job
        self._layout = exact_layout(job.layout)
        self._floats = aligned_floats(job.layout.gradient.elements)
        """The gradient of a micro-batch, or the mean that is applied."""

        self._team = HERE.team
        self._unit = 2.0 ** fraction_bits(spec)
        self._limit = np.float32(self._unit * RANGE)

    @property
    def layout(self) -> JobLayout:
        """The sizes of sums and state."""
        return self._layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache."""
        self._job.warm()
        fixed_point.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the state before the first round."""
        self._job.initial_state(state)

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> Tally:
        """Write the sum over whole micro-batches from position ``start`` on, as int64.

        Raises:
            JobError: a gradient is out of range, though the loss is a number.
        """
        if count == 0:
            gradient[...] = 0
            for bucket in self._layout.gradient.sequence:
                ready(bucket)
            return Tally(0, 0.0, 0)
        assert (start - self._spec.batch_range(round_number)[0]) % self._spec.grain == 0
        partials: list[Tally] = []
        beyond: list[int] = []
        for first, size in self._micro_batches(start, count):
            is_last = first + size == start + count
            take = partial(self._add, gradient, beyond, first > start, ready if is_last else None)
            part = self._job.compute(
                state, round_number, first, size, gradient=self._floats, ready=take
            )
            # With a loss that is no number the round fails as a whole, and everybody hears why.
            if beyond and math.isfinite(part.loss_sum):
                raise JobError(
                    f"in round {round_number + 1} the gradient of bucket {beyond[0]} is not finite,"
                    f" or beyond {RANGE:,}, the range of exact sums; try a smaller learning rate,"
                    " or train with --reduction float32"
                )
            partials.append(part)
        return self._total(partials, self._spec.batch)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Write the state after a round with this sum: its mean is rounded to float32 once.

        Raises:
            JobError: the sum is none that workers can have made.
        """
        start, stop = self._spec.batch_range(round_number)
        divisor = np.float64((stop - start) * self._unit)
        total, limit = result.view(np.int64), np.int64(2**SUM_BITS)
        runs = cut_elements(self._team, len(total), _BYTES)
        fits = [True] * len(runs)

        def divide(_who: int, number: int) -> None:
            run = runs[number]
            fits[number] = fixed_point.divide_fixed(total[run], divisor, limit, self._floats[run])

        self._team.each(len(runs), divide)
        if not all(fits):
            raise JobError(
                f"the sum of round {round_number + 1} is out of range: a node is at fault"
            )
        self._job.apply(state, round_number, self._floats, new_state)

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Score held-out samples, in micro-batches as well."""
        assert start % self._spec.grain == 0
        batches = self._micro_batches(start, count)
        partials = [self._job.evaluate(state, first, size) for first, size in batches]
        return self._total(partials, self._spec.held_out)

    def _micro_batches(self, start: int, count: int) -> list[tuple[int, int]]:
        """Return the first sample and the size of each; the last one may be smaller."""
        stop, grain = start + count, self._spec.grain
        return [(first, min(grain, stop - first)) for first in range(start, stop, grain)]

    def _add(
        self,
        gradient: Gradient,
        beyond: list[int],
        adds: bool,  # noqa: FBT001 - the bucket comes last, by place
        ready: Callable[[int], None] | None,
        bucket: int,
    ) -> None:
        """Add a bucket of a micro-batch to the sum, while it is in the cache."""
        layout = self._job.layout.gradient
        start = layout.offset_of(bucket)
        stop = start + layout.buckets[bucket]
        total, values = gradient.view(np.int64)[start:stop], self._floats[start:stop]
        scale = np.float32(self._unit)
        runs = cut_elements(self._team, len(values), _BYTES)
        fits = [True] * len(runs)

        def add(_who: int, number: int) -> None:
            run = runs[number]
            fits[number] = fixed_point.add_fixed(total[run], values[run], scale, self._limit, adds)

        self._team.each(len(runs), add)
        if not all(fits):
            beyond.append(bucket)
        if ready is not None:
            ready(bucket)

    def _total(self, partials: list[Tally], samples: int) -> Tally:
        """Add up figures, with losses that add up to the same in any order.

        ``samples`` are those of all nodes together. A loss beyond its part of what can be added
        exactly counts as infinite.
        """
        limit = LOSS_SUM_MAX / max(_grains(self._spec, samples), 1)
        losses = (part.loss_sum for part in partials)
        return Tally(
            sum(part.samples for part in partials),
            sum((_rounded(loss, limit) for loss in losses), start=0.0),
            sum(part.correct for part in partials),
            sum((round(part.weight / LOSS_UNIT) * LOSS_UNIT for part in partials), start=0.0),
            sum(part.skipped for part in partials),
            next((part.fault for part in partials if part.fault), ""),
        )


def _grains(spec: JobSpec, samples: int) -> int:
    return -(-samples // spec.grain)


def _rounded(loss: float, limit: float) -> float:
    """Return a loss as a multiple of ``LOSS_UNIT``; NaN stays NaN."""
    return round(loss / LOSS_UNIT) * LOSS_UNIT if abs(loss) <= limit else loss * math.inf
