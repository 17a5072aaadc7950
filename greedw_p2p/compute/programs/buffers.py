"""The encoding of buffers: tensors that a program updates itself, outside the optimizer.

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

INFINITY_SENTINEL: Final = float(np.float32(3e38))
NAN_SENTINEL: Final = float(np.float32(2.9e38))
HUGE_MIN: Final = float(np.float32(1e30))
ZERO_SENTINEL: Final = 2.0**-30
"""Sent to replace a huge element with 0, since 0 means no change. Exact sums can represent it."""


def decode_buffer(stored: Floats) -> Floats:
    """Return a buffer's values, with infinities and NaN in place of their sentinels."""
    values = stored.copy()
    for code, value in (
        (INFINITY_SENTINEL, np.inf),
        (-INFINITY_SENTINEL, -np.inf),
        (NAN_SENTINEL, np.nan),
    ):
        values[stored == code] = value
    return values
