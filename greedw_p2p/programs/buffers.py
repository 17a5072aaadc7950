"""How the values that a program writes itself are stored in a job's state, and how they travel.

Every micro-batch starts from the state's values, and only its changes are summed. So elements that
do not change keep their bits, and all machines apply the same mean change.

A state holds finite floats only. Infinities and NaN, as in a mask or an unset minimum, are stored
as three huge numbers. Adding a change to a huge number would lose it, so such an element is
replaced by what was sent instead.
"""

from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats

CHANGE_SUFFIX: Final = " (written)"
"""Ends the name of the array that carries what a program writes to a trained parameter."""

_INFINITY: Final = np.float32(3e38)
_NAN: Final = np.float32(2.9e38)
_HUGE: Final = np.float32(1e30)

_ZERO: Final = np.float32(2.0**-30)
"""Is sent to replace a huge element by 0, since 0 means no change. Exact sums can hold it."""


def has_huge(values: Floats) -> bool:
    """Return whether some stored elements are replaced, not added to."""
    return bool((np.abs(values) >= _HUGE).any())


def encoded(values: Floats) -> Floats:
    """Return values as a state stores them."""
    most = float(_INFINITY)
    return np.asarray(np.nan_to_num(values, nan=float(_NAN), posinf=most, neginf=-most))


def decoded(stored: Floats) -> Floats:
    """Return the values that ``encoded`` was given."""
    values = stored.copy()
    for code, value in ((_INFINITY, np.inf), (-_INFINITY, -np.inf), (_NAN, np.nan)):
        values[stored == code] = value
    return values


def change_of_huge(stored: Floats, values: Floats) -> Floats:
    """Return what is sent for an array with huge elements; for others it is the difference."""
    new = encoded(values)
    replacement = np.where(new == stored, 0, np.where(new == 0, _ZERO, new))
    with np.errstate(over="ignore"):
        return np.where(np.abs(stored) >= _HUGE, replacement, new - stored).astype(np.float32)


def changed(stored: Floats, mean: Floats) -> Floats:
    """Return the stored values after a round with this mean of what was sent."""
    new = stored + mean
    is_replaced = (np.abs(stored) >= _HUGE) & (mean != 0)
    new[is_replaced] = np.where(np.abs(mean) <= 2 * _ZERO, 0, mean)[is_replaced]
    return new
