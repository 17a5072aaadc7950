"""Int8 block quantization of the reduced vector, for any float32 job.

The kernels are in ``kernels/quantization.py``. Each node quantizes its partial sum, each
intermediate node requantizes after adding, and the root quantizes the mean. Every node applies,
stores and compares that same quantized mean, so digests, replicas and catch-up work as they do with
floats. A program's usage counts, loss weights and buffer changes are not quantized; they are sent
as float32.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.job import (
    Gradient,
    Job,
    JobLayout,
    SpeculativeJob,
    StateBytes,
    TrajectoryJob,
)
from greedw_p2p.jobs.wrappers.local_sgd import LocalSgdJob
from greedw_p2p.kernels import quantization
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, aligned_floats
from greedw_p2p.reduction.layout import BucketLayout, ElementKind
from greedw_p2p.reduction.parts import MetricSums

ElementIndices = NDArray[np.intp]
"""Indices of elements within a bucket, in ascending order."""


def quantized_layout(layout: JobLayout, unquantized: Sequence[ElementIndices] = ()) -> JobLayout:
    """Return the job's layout with quantization blocks in place of floats.

    ``unquantized`` lists, for each bucket, the elements that are sent unquantized.

    Raises:
        JobError: the job does not sum floats.
    """
    gradient = layout.gradient
    if gradient.kind is not ElementKind.FLOAT32:
        raise JobError("this job sums integers, and quantizing them would give a wrong result")
    counts = [len(indices) for indices in unquantized] or [0] * len(gradient.buckets)
    buckets = tuple(
        ALIGNED_FLOATS
        * (quantization.block_count(elements) + quantization.exact_block_count(count))
        for elements, count in zip(gradient.buckets, counts, strict=True)
    )
    return replace(layout, gradient=BucketLayout(buckets, ElementKind.INT8_BLOCKS, gradient.order))


@runtime_checkable
class _JobWithCounts(Protocol):
    """A job whose vector also has values other than gradients, which must not be quantized."""

    @property
    def non_gradient_indices(self) -> Sequence[ElementIndices]: ...


def with_quantization(job: Job) -> "QuantizedJob":
    """Wrap a job with int8 quantization.

    The wrapper implements ``SpeculativeJob`` or ``TrajectoryJob`` if the job does.

    Raises:
        JobError: the job does not sum floats.
    """
    unquantized: Sequence[ElementIndices] = ()
    if isinstance(inner := job.inner if isinstance(job, LocalSgdJob) else job, _JobWithCounts):
        unquantized = inner.non_gradient_indices
    if isinstance(job, SpeculativeJob):
        return SpeculativeQuantizedJob(job)
    if isinstance(job, TrajectoryJob):
        return QuantizedTrajectoryJob(job, unquantized)
    return QuantizedJob(job, unquantized)


class Quantizer:
    """Converts between a job's float32 vectors and their quantized form."""

    def __init__(self, layout: JobLayout, unquantized: Sequence[ElementIndices]) -> None:
        """``unquantized`` lists each bucket's unquantized elements, and may be empty."""
        self.layout: Final = quantized_layout(layout, unquantized)
        self._floats = layout.gradient
        self._unquantized = unquantized or [np.empty(0, np.intp)] * len(self._floats.buckets)
        self._sums: Final = aligned_floats(self._floats.elements)
        """The float32 partial sum that the job writes."""

        self.mean = self._sums
        """The dequantized mean that the job applies."""

    def output(
        self, gradient: Gradient, ready: Callable[[int], None]
    ) -> tuple[Gradient, Callable[[int], None]]:
        """Return a float32 vector for the sums, and a callback that quantizes its buckets."""
        return self._sums, partial(self._quantize, gradient, ready)

    def mean_of(self, result: Gradient) -> Gradient:
        """Dequantize a whole result."""
        for bucket in range(len(self._unquantized)):
            self.dequantize(result, bucket)
        return self.mean

    def _quantize(self, gradient: Gradient, ready: Callable[[int], None], bucket: int) -> None:
        """Quantize a final bucket and call ``ready``."""
        values = self._sums[self._floats.slice_of(bucket)]
        unquantized = self._unquantized[bucket]
        quantized, exact = self._split_bucket(gradient, bucket)
        quantization.store_exact(values[unquantized], exact)
        values[unquantized] = 0  # a large count in the same block would round the gradients to zero
        quantization.quantize(values, quantized)
        ready(bucket)

    def dequantize(self, result: Gradient, bucket: int) -> None:
        """Dequantize one bucket of a result into ``mean``."""
        values = self.mean[self._floats.slice_of(bucket)]
        unquantized = self._unquantized[bucket]
        quantized, exact = self._split_bucket(result, bucket)
        quantization.dequantize(quantized, values)
        values[unquantized] = quantization.load_exact(exact, len(unquantized))

    def _split_bucket(self, vector: Gradient, bucket: int) -> tuple[Floats, Floats]:
        """Return the quantized part and the float32 part of a bucket."""
        whole = vector[self.layout.gradient.slice_of(bucket)]
        count = ALIGNED_FLOATS * quantization.block_count(self._floats.buckets[bucket])
        return whole[:count], whole[count:]


class QuantizedJob:
    """Wraps a float32 job with int8 sums. Implements :class:`greedw_p2p.jobs.job.Job`."""

    def __init__(self, job: Job, unquantized: Sequence[ElementIndices]) -> None:
        """Wrap a job. ``unquantized`` lists each bucket's unquantized elements and may be empty."""
        self._job = job
        self._quantizer: Final = Quantizer(job.layout, unquantized)

    @property
    def layout(self) -> JobLayout:
        """The sizes of the reduced vector and the state."""
        return self._quantizer.layout

    def warm(self) -> None:
        """Compile every kernel, or load it from the cache."""
        self._job.warm()
        quantization.warm()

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
    ) -> MetricSums:
        """Write the gradient sum, quantizing each bucket as soon as it is final."""
        sums, ready = self._quantizer.output(gradient, ready)
        return self._job.compute(state, round_number, start, count, gradient=sums, ready=ready)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        """Dequantize the mean and apply it."""
        self._job.apply(state, round_number, self._quantizer.mean_of(result), new_state)

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        """Evaluate held-out samples."""
        return self._job.evaluate(state, start, count)


class SpeculativeQuantizedJob(QuantizedJob):
    """Quantizing wrapper that implements :class:`greedw_p2p.jobs.job.SpeculativeJob`."""

    def __init__(self, job: SpeculativeJob) -> None:
        """Keep the sum and the mean in separate vectors, as a speculative round needs both."""
        super().__init__(job, ())
        self._speculative_job = job
        self._quantizer.mean = aligned_floats(job.layout.gradient.elements)

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        """Dequantize and apply one bucket of a result."""
        self._quantizer.dequantize(result, bucket)
        self._speculative_job.apply_bucket(
            state, round_number, self._quantizer.mean, new_state, bucket
        )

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
    ) -> MetricSums:
        """Write the quantized gradient sum, on a state whose buckets may still be arriving."""
        if needs is None:
            return super().compute(
                state, round_number, start, count, gradient=gradient, ready=ready
            )
        sums, ready = self._quantizer.output(gradient, ready)
        return self._speculative_job.compute(
            state, round_number, start, count, gradient=sums, ready=ready, needs=needs
        )


class QuantizedTrajectoryJob(QuantizedJob):
    """Quantizing wrapper that implements :class:`greedw_p2p.jobs.job.TrajectoryJob`."""

    def __init__(self, job: TrajectoryJob, unquantized: Sequence[ElementIndices]) -> None:
        """Wrap a job and forward ``begin_share`` to it."""
        super().__init__(job, unquantized)
        self.begin_share: Final = job.begin_share
