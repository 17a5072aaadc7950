"""Int8 block quantization of the reduced vector, for any float32 job.

The kernels are in ``kernels/quantization.py``. Each node quantizes its partial sum, each
intermediate node requantizes after adding, and the root quantizes the mean. Every node applies,
stores and compares that same quantized mean, so digests, replicas and catch-up work as they do with
floats. A program's usage counts, loss weights and buffer changes are not quantized; they are sent
as float32.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial

import numpy as np

from greedw_p2p.compute.jobs.formats.number_format import (
    NO_CHILD_SUMS,
    ElementIndices,
    NumberFormat,
)
from greedw_p2p.compute.jobs.job import (
    Gradient,
    JobLayout,
)
from greedw_p2p.errors import JobError
from greedw_p2p.kernels import quantization
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, aligned_floats
from greedw_p2p.reduction.layout import BucketLayout, ElementKind


def _quantized_layout(layout: JobLayout, unquantized: Sequence[ElementIndices]) -> JobLayout:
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
    return replace(layout, gradient=BucketLayout(buckets, ElementKind.INT8_BLOCKS))


class Int8Format(NumberFormat):
    """Converts between a job's float32 vectors and their quantized form."""

    def __init__(self, floats: JobLayout, unquantized: Sequence[ElementIndices]) -> None:
        """``unquantized`` lists each bucket's unquantized elements, and may be empty."""
        super().__init__(_quantized_layout(floats, unquantized))
        self._floats = floats.gradient
        self._unquantized = unquantized or [np.empty(0, np.intp)] * len(self._floats.buckets)

    def warm(self) -> None:
        """Compile the kernels, or load them from the cache."""
        quantization.warm()

    def output(
        self, gradient: Gradient, ready: Callable[[int], None]
    ) -> tuple[Gradient, Callable[[int], None]]:
        """Return a float32 vector for the sums, and a callback that quantizes its buckets."""
        return self._sums, partial(self._quantize, gradient, ready)

    def write_result(self, total: Gradient, samples: int, result: Gradient, part: slice) -> bool:
        """Divide and requantize a part of a round's sum, and return whether it is finite."""
        quantization.sum_quantized_slots(
            result, total, NO_CHILD_SUMS, 0, part.start, part.stop, np.float32(samples)
        )
        return quantization.is_finite(total[part])

    def mean_of(self, round_number: int, result: Gradient) -> Floats:
        """Dequantize a whole result."""
        del round_number
        for bucket in range(len(self._unquantized)):
            self._dequantize(result, bucket)
        return self._sums

    @cached_property
    def _sums(self) -> Floats:
        return aligned_floats(self._floats.elements)

    def _quantize(self, gradient: Gradient, ready: Callable[[int], None], bucket: int) -> None:
        """Quantize a final bucket and call ``ready``."""
        values = self._sums[self._floats.slice_of(bucket)]
        unquantized = self._unquantized[bucket]
        quantized, exact = self._split_bucket(gradient, bucket)
        quantization.store_exact(values[unquantized], exact)
        values[unquantized] = 0  # a large count in the same block would round the gradients to zero
        quantization.quantize(values, quantized)
        ready(bucket)

    def _dequantize(self, result: Gradient, bucket: int) -> None:
        values = self._sums[self._floats.slice_of(bucket)]
        unquantized = self._unquantized[bucket]
        quantized, exact = self._split_bucket(result, bucket)
        quantization.dequantize(quantized, values)
        values[unquantized] = quantization.load_exact(exact, len(unquantized))

    def _split_bucket(self, vector: Gradient, bucket: int) -> tuple[Floats, Floats]:
        """Return the quantized part and the float32 part of a bucket."""
        whole = vector[self.layout.gradient.slice_of(bucket)]
        count = ALIGNED_FLOATS * quantization.block_count(self._floats.buckets[bucket])
        return whole[:count], whole[count:]
