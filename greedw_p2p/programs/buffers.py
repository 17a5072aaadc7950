"""Encoding and reduction of buffers, the values that a program writes itself.

Every micro-batch starts from the state's values, and only its changes are summed. Unchanged
elements therefore keep their bits, and all machines apply the same mean change.

A state holds only finite floats. Infinities and NaN, as in a mask or an unset minimum, are stored
as three huge sentinel values. A change added to a huge value would be lost to rounding, so for such
an element the new value is sent, and it replaces the old one.
"""

from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats

CHANGE_SUFFIX: Final = " (written)"
"""Name suffix of the array that holds a program's own writes to a trained parameter."""

_INFINITY_SENTINEL: Final = np.float32(3e38)
_NAN_SENTINEL: Final = np.float32(2.9e38)
_HUGE_MIN: Final = np.float32(1e30)

_ZERO_SENTINEL: Final = np.float32(2.0**-30)
"""Sent to replace a huge element with 0, since 0 means no change. Exact sums can represent it."""


def has_huge(values: Floats) -> bool:
    """Return whether any stored element is so large that updates replace it."""
    return bool((np.abs(values) >= _HUGE_MIN).any())


def encode_buffer(values: Floats) -> Floats:
    """Encode values for the state, replacing infinities and NaN with sentinels."""
    limit = float(_INFINITY_SENTINEL)
    return np.asarray(np.nan_to_num(values, nan=float(_NAN_SENTINEL), posinf=limit, neginf=-limit))


def decode_buffer(stored: Floats) -> Floats:
    """Invert ``encode_buffer``."""
    values = stored.copy()
    for code, value in (
        (_INFINITY_SENTINEL, np.inf),
        (-_INFINITY_SENTINEL, -np.inf),
        (_NAN_SENTINEL, np.nan),
    ):
        values[stored == code] = value
    return values


def change_of_huge(stored: Floats, values: Floats) -> Floats:
    """Return the update to send: new values for huge elements, differences for others."""
    new = encode_buffer(values)
    replacement = np.where(new == stored, 0, np.where(new == 0, _ZERO_SENTINEL, new))
    with np.errstate(over="ignore"):
        return np.where(np.abs(stored) >= _HUGE_MIN, replacement, new - stored).astype(np.float32)


def apply_change(stored: Floats, mean: Floats) -> Floats:
    """Return the stored values after applying a round's mean update."""
    new = stored + mean
    is_replaced = (np.abs(stored) >= _HUGE_MIN) & (mean != 0)
    new[is_replaced] = np.where(np.abs(mean) <= 2 * _ZERO_SENTINEL, 0, mean)[is_replaced]
    return new
