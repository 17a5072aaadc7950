"""The kernels for each number format of a reduced vector. A job loads only those of its format.

The functions block while they compile. They import the kernels late, because that loads numba.
"""

from collections.abc import Callable, Sequence
from typing import TypeAlias

from greedw_p2p.compute.jobs.job import Gradient
from greedw_p2p.reduction.layout import ElementKind

AddSums: TypeAlias = Callable[[Gradient, Gradient, Sequence[Gradient]], None]
"""Writes the sum of a local vector and a list of other vectors."""

IsFinite: TypeAlias = Callable[[Gradient], bool]


def load_worker_kernels(kind: ElementKind) -> tuple[AddSums, IsFinite]:
    """Load and return the kernels with which a worker adds and checks its vectors."""
    from greedw_p2p.kernels import bfloat16, finite, quantization, summation  # noqa: PLC0415

    if kind is ElementKind.INT8_BLOCKS:
        quantization.warm()
        return quantization.sum_quantized_parts, quantization.is_finite
    if kind is ElementKind.BFLOAT16_BLOCKS:
        bfloat16.warm()
        return bfloat16.sum_parts, bfloat16.is_finite
    if kind is ElementKind.INT64:
        summation.warm_integers()
        # A job that converts floats to integers checks the floats itself.
        return summation.sum_integer_parts, lambda _: True
    finite.warm()
    return summation.sum_parts, finite.is_finite


def load_daemon_kernel(kind: ElementKind) -> None:
    """Load the kernel with which the daemon sums chunks, so that no round waits for it."""
    from greedw_p2p.kernels import bfloat16, quantization, summation  # noqa: PLC0415

    if kind is ElementKind.INT8_BLOCKS:
        quantization.warm_sums()
    elif kind is ElementKind.BFLOAT16_BLOCKS:
        bfloat16.warm_sums()
    elif kind is ElementKind.INT64:
        summation.warm_integers()
    else:
        summation.warm_floats()
