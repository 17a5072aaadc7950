"""Check that a vector is finite, in one pass at memory bandwidth."""

from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled

_EXPONENT: Final = np.int32(0x7F800000)
"""Exponent mask of a float32. All of its bits are set only in infinities and NaN."""


def is_finite_reference(vector: Floats) -> bool:
    """Compute :func:`is_finite` with numpy only."""
    return bool(np.isfinite(vector).all())


def _is_finite(vector: Floats) -> bool:
    # An integer loop without an early exit can be vectorized.
    bits = vector.view(np.int32)
    non_finite_count = 0
    for i in range(bits.shape[0]):
        non_finite_count += (bits[i] & _EXPONENT) == _EXPONENT
    return non_finite_count == 0


is_finite: Final = compiled(_is_finite)
"""Return whether a contiguous vector, shape (n,), contains no infinity and no NaN."""


def warm() -> None:
    """Compile the kernel, or load it from the cache."""
    is_finite(np.zeros(1, np.float32))
