"""Array types and allocation aligned to cache lines."""

import math
from typing import Final

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
"""A float32 array of any shape."""

ALIGNMENT_BYTES: Final = 64
ALIGNED_FLOATS: Final = ALIGNMENT_BYTES // 4
"""Alignment of arrays within a flat vector, in floats: one cache line, which is also the width of
the widest SIMD instruction."""


def aligned_floats(*shape: int) -> Floats:
    """Return a contiguous array of zeros that is aligned to 64 bytes.

    A large array uses physical memory only for the pages that are written.
    """
    nbytes = 4 * math.prod(shape)
    memory = np.zeros(nbytes + ALIGNMENT_BYTES, dtype=np.uint8)
    skipped = -memory.ctypes.data % ALIGNMENT_BYTES
    return memory[skipped : skipped + nbytes].view(np.float32).reshape(shape)


def padded(elements: int) -> int:
    """Return the number of elements rounded up to whole cache lines."""
    return -(-elements // ALIGNED_FLOATS) * ALIGNED_FLOATS
