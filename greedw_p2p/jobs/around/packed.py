"""Int8 block quantization of the reduced vector, for any float32 job.

The kernels are in ``lines.py``. Each node quantizes its partial sum, each intermediate node
requantizes after adding, and the root quantizes the mean. Every node applies, stores and compares
that same quantized mean, so digests, replicas and catch-up work as they do with floats. Only
gradients are quantized: a program's counts, weights and buffers are sent as float32.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.around.local import LocalJob
from greedw_p2p.jobs.job import (
    EarlyJob,
    Gradient,
    Job,
    JobLayout,
    StateBytes,
    WalkingJob,
)
from greedw_p2p.jobs.programs.program import ProgramJob
from greedw_p2p.kernels import lines
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, aligned_floats
from greedw_p2p.reduction.layout import BucketLayout, ElementKind
from greedw_p2p.reduction.parts import Tally

Elements = NDArray[np.intp]
"""Indices of elements within a bucket, in ascending order."""


def packed_layout(layout: JobLayout, figures: Sequence[Elements] = ()) -> JobLayout:
    """Return the job's layout with quantization blocks in place of floats.

    ``figures`` lists, for each bucket, the elements that are sent unquantized.

    Raises:
        JobError: the job does not sum floats.
    """
    gradient = layout.gradient
    if gradient.kind is not ElementKind.FLOAT32:
        raise JobError("this job sums integers, and quantizing them would give a wrong result")
    counts = [len(own) for own in figures] or [0] * len(gradient.buckets)
    buckets = tuple(
        ALIGNED_FLOATS * (lines.lines_of(elements) + lines.exact_lines_of(count))
        for elements, count in zip(gradient.buckets, counts, strict=True)
    )
    return replace(layout, gradient=BucketLayout(buckets, ElementKind.LINES, gradient.order))


def packed(job: Job) -> "PackedJob":
    """Wrap a job with int8 quantization, keeping speculative rounds or local SGD.

    Raises:
        JobError: the job does not sum floats.
    """
    figures: Sequence[Elements] = ()
    if isinstance(inner := job.alone if isinstance(job, LocalJob) else job, ProgramJob):
        figures = inner.not_gradients
    if isinstance(job, EarlyJob):
        return EarlyPackedJob(job, figures)
    if isinstance(job, WalkingJob):
        return WalkingPackedJob(job, figures)
    return PackedJob(job, figures)


class PackedJob:
    """Wraps a float32 job with int8 sums. Implements :class:`greedw_p2p.jobs.job.Job`."""

    def __init__(self, job: Job, figures: Sequence[Elements]) -> None:
        """Wrap a job. ``figures`` lists each bucket's unquantized elements and may be empty."""
        self._job = job
        self._layout = packed_layout(job.layout, figures)
        self._figures = figures or [np.empty(0, np.intp)] * len(self._layout.gradient.buckets)
        self._sums: Final = aligned_floats(job.layout.gradient.elements)
        """The float32 partial sum that the inner job writes."""

        self._mean = self._sums
        """The dequantized mean that the inner job applies."""

    @property
    def layout(self) -> JobLayout:
        """The sizes of the reduced vector and the state."""
        return self._layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache."""
        self._job.warm()
        lines.warm()

    def initial_state(self, state: StateBytes) -> None:
        """Write the initial state."""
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
        """Write the gradient sum, quantizing each bucket as soon as it is final."""
        return self._job.compute(
            state,
            round_number,
            start,
            count,
            gradient=self._sums,
            ready=partial(self._pack, gradient, ready),
        )

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Dequantize the mean and apply it."""
        for bucket in range(len(self._figures)):
            self._unpack(result, bucket)
        self._job.apply(state, round_number, self._mean, new_state)

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        """Evaluate held-out samples."""
        return self._job.evaluate(state, start, count)

    def _pack(self, gradient: Gradient, ready: Callable[[int], None], bucket: int) -> None:
        """Quantize a final bucket and call ``ready``."""
        values = self._sums[self._job.layout.gradient.slice_of(bucket)]
        figures = self._figures[bucket]
        rounded, exact = self._places(gradient, bucket)
        lines.pack_exact(values[figures], exact)
        values[figures] = 0  # a count in the same block would round gradients to zero
        lines.pack(values, rounded)
        ready(bucket)

    def _unpack(self, result: Gradient, bucket: int) -> None:
        """Dequantize one bucket of a result into ``_mean``."""
        values = self._mean[self._job.layout.gradient.slice_of(bucket)]
        figures = self._figures[bucket]
        rounded, exact = self._places(result, bucket)
        lines.unpack(rounded, values)
        values[figures] = lines.unpack_exact(exact, len(figures))

    def _places(self, vector: Gradient, bucket: int) -> tuple[Floats, Floats]:
        """Return the quantized part and the float32 part of a bucket."""
        whole = vector[self._layout.gradient.slice_of(bucket)]
        count = ALIGNED_FLOATS * lines.lines_of(self._job.layout.gradient.buckets[bucket])
        return whole[:count], whole[count:]


class EarlyPackedJob(PackedJob):
    """Quantizing wrapper that implements :class:`greedw_p2p.jobs.job.EarlyJob`."""

    def __init__(self, job: EarlyJob, figures: Sequence[Elements]) -> None:
        """Use separate vectors, as the next sum may be written while a result still arrives."""
        super().__init__(job, figures)
        self._early_job = job
        self._mean = aligned_floats(len(self._sums))

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Dequantize and apply one bucket of a result."""
        self._unpack(result, bucket)
        self._early_job.apply_bucket(state, round_number, self._mean, new_state, bucket)

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] | None = None,
    ) -> Tally:
        """Write the quantized gradient sum, on a state whose buckets may still be arriving."""
        if needs is None:
            return super().compute(
                state, round_number, start, count, gradient=gradient, ready=ready
            )
        return self._early_job.compute(
            state,
            round_number,
            start,
            count,
            gradient=self._sums,
            ready=partial(self._pack, gradient, ready),
            needs=needs,
        )


class WalkingPackedJob(PackedJob):
    """Quantizing wrapper that implements :class:`greedw_p2p.jobs.job.WalkingJob`."""

    def __init__(self, job: WalkingJob, figures: Sequence[Elements]) -> None:
        """Wrap a job and forward ``begin_share`` to it."""
        super().__init__(job, figures)
        self.begin_share: Final = job.begin_share
