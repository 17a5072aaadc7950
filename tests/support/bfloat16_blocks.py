"""Vectors of bfloat16 and float32 blocks, and a reference for their rounding."""

import numpy as np

from greedw_p2p.kernels import bfloat16


def rounded(values):
    """Round to eight significant bits, in float64 and without bit operations."""
    with np.errstate(all="ignore"):
        wide = values.astype(np.float64)
        unit = 2.0 ** (np.maximum(np.frexp(wide)[1], -125) - 8)
        return (np.rint(wide / unit) * unit).astype(np.float32)


def packed(halves, floats):
    """Return the bfloat16 blocks of ``halves``, followed by the float32 blocks of ``floats``."""
    middle = bfloat16.packed_elements(len(halves), is_rounded=True)
    size = middle + bfloat16.packed_elements(len(floats), is_rounded=False)
    blocks = np.full(size, -1, np.int32).view(np.float32)
    bfloat16.pack(halves, blocks[:middle], is_rounded=True)
    bfloat16.pack(floats, blocks[middle:], is_rounded=False)
    return blocks


def unpacked(blocks, half_count, float_count):
    halves, floats = np.empty(half_count, np.float32), np.empty(float_count, np.float32)
    middle = bfloat16.packed_elements(half_count, is_rounded=True)
    bfloat16.unpack(blocks[:middle], halves, is_rounded=True)
    bfloat16.unpack(blocks[middle:], floats, is_rounded=False)
    return halves, floats


def assert_same_bits(found, expected):
    """Compare two vectors bit by bit, except for the payloads of NaN."""
    is_number = ~np.isnan(expected)
    assert np.isnan(found[~is_number]).all()
    assert found[is_number].tobytes() == expected[is_number].tobytes()
