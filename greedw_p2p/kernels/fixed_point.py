"""Fixed-point accumulation of floats, which makes a sum independent of its order."""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.compiled import compiled

Integers = NDArray[np.int64]
"""An int64 array of shape (n,)."""


def add_fixed_reference(
    total: Integers,
    values: Floats,
    scale: np.float32,
    limit: np.float32,
    accumulate: bool,  # noqa: FBT001 - numba takes no keywords
) -> bool:
    """Add ``values * scale`` to ``total``, rounded to integers with ties to even.

    If ``accumulate`` is false, ``total`` is overwritten. ``scale`` is a power of two, so the
    product is exact.

    Returns:
        Whether all scaled values were within ``limit``. NaN and values beyond it count as 0.
    """
    with np.errstate(over="ignore"):
        scaled = values * scale
    fits = np.abs(scaled) <= limit
    rounded = np.rint(np.where(fits, scaled, np.float32(0))).astype(np.int64)
    total[:] = total + rounded if accumulate else rounded
    return bool(fits.all())


def _add_fixed(
    total: Integers,
    values: Floats,
    scale: np.float32,
    limit: np.float32,
    accumulate: bool,  # noqa: FBT001 - numba takes no keywords
) -> bool:
    overflowed = 0
    if accumulate:
        for i in range(values.shape[0]):
            scaled = values[i] * scale
            fits = abs(scaled) <= limit
            total[i] += np.int64(np.rint(scaled if fits else np.float32(0)))
            overflowed |= not fits
    else:
        for i in range(values.shape[0]):
            scaled = values[i] * scale
            fits = abs(scaled) <= limit
            total[i] = np.int64(np.rint(scaled if fits else np.float32(0)))
            overflowed |= not fits
    return overflowed == 0


add_fixed: Final = compiled(_add_fixed)
"""Compiled version of :func:`add_fixed_reference`."""


def divide_fixed_reference(
    total: Integers, divisor: np.float64, limit: np.int64, result: Floats
) -> bool:
    """Write ``total / divisor``, divided in float64 and then rounded to float32.

    Returns:
        Whether all totals were within ``limit``.
    """
    result[:] = total.astype(np.float64) / divisor
    return bool(((-limit <= total) & (total <= limit)).all())


def _divide_fixed(total: Integers, divisor: np.float64, limit: np.int64, result: Floats) -> bool:
    overflowed = 0
    for i in range(total.shape[0]):
        result[i] = np.float64(total[i]) / divisor
        overflowed |= (total[i] < -limit) | (total[i] > limit)
    return overflowed == 0


divide_fixed: Final = compiled(_divide_fixed)
"""Compiled version of :func:`divide_fixed_reference`."""


def warm() -> None:
    """Compile both kernels, or load them from the cache."""
    values, total = aligned_floats(1), np.zeros(1, np.int64)
    values[0] = 1
    add_fixed(total, values, np.float32(1), np.float32(1), False)  # noqa: FBT003 - as above
    divide_fixed(total, np.float64(1), np.int64(1), values)
