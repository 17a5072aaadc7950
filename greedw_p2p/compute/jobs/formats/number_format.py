"""The conversion between a replica's float32 vectors and the vector that nodes all-reduce."""

from collections.abc import Callable
from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.compute.jobs.job import Gradient, JobLayout
from greedw_p2p.kernels import finite, summation
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.reduction.layout import ElementKind
from greedw_p2p.reduction.parts import MetricSums

ElementIndices = NDArray[np.intp]
"""Indices of elements within a bucket, in ascending order."""

NO_CHILD_SUMS: Final = np.zeros((0, 1, 0), np.float32)


class FloatComputation(Protocol):
    """``Job.compute`` on a given state."""

    def __call__(
        self,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Write the float32 gradient sum over the samples."""
        ...


class NumberFormat:
    """The float32 format, which converts nothing. The other formats are its subclasses."""

    def __init__(self, layout: JobLayout) -> None:
        self.layout: Final = layout
        """The job's layout with the buckets of the reduced vector."""

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        finite.warm()

    def output(
        self, gradient: Gradient, ready: Callable[[int], None]
    ) -> tuple[Floats, Callable[[int], None]]:
        """Return a vector for the float32 sums, and a callback for its final buckets.

        The callback converts a bucket into ``gradient``, and then calls ``ready``. It may change
        the bucket's float32 values.
        """
        return gradient, ready

    def write_sum(
        self,
        compute: FloatComputation,
        round_number: int,
        positions: range,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> MetricSums:
        """Compute the samples at ``positions``, and write their sum in this format."""
        sums, ready = self.output(gradient, ready)
        return compute(round_number, positions.start, len(positions), gradient=sums, ready=ready)

    def write_result(self, total: Gradient, samples: int, result: Gradient, part: slice) -> bool:
        """Finish a part of a round's sum as an all-reduce root does; return if it is finite."""
        if self.layout.gradient.kind is ElementKind.INT64:  # a root never divides integers
            result[part] = total[part]
            return True
        divisor = np.float32(samples)
        summation.sum_slots(result, total, NO_CHILD_SUMS, 0, part.start, part.stop, divisor)
        return finite.is_finite(total[part])

    def mean_of(self, round_number: int, result: Gradient) -> Floats:
        """Return the float32 mean in a result. It may share memory with it, or with ``output``."""
        del round_number
        return result

    def evaluate(
        self, evaluate: Callable[[int, int], MetricSums], start: int, count: int
    ) -> MetricSums:
        """Sum the metrics of ``count`` held-out samples from ``start``."""
        return evaluate(start, count)
