"""Vectors that mix bfloat16 and float32 values, and their sums.

A vector consists of blocks of 64 bytes, which stripes and chunks never split. A block starts with a
16-bit tag, so that a daemon can add blocks without knowing the model:

- After the tag 0 follow 31 bfloat16 values.
- After ``FLOAT_TAG`` and two zero bytes follow 15 float32 values.

A float32 block of zeros has the tag 0, so that sparse chunks can omit it. A sum is therefore a
float32 block if any of its operands is one.

Sums are computed in float32, and rounded once to the nearest bfloat16, with ties to even. NaN and
infinity are preserved.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats
from greedw_p2p.kernels.compiled import compiled

Halves = NDArray[np.uint16]
"""A contiguous view of blocks as 16-bit words."""

_BLOCK_HALVES: Final = 2 * ALIGNED_FLOATS
ROUNDED_VALUES: Final = _BLOCK_HALVES - 1
EXACT_VALUES: Final = ALIGNED_FLOATS - 1

FLOAT_TAG: Final = np.uint16(0x3F80)
"""The bfloat16 value 1. Tags are added like values, and their sum is 0 only if all are 0."""

_EXPONENT: Final = np.uint16(0x7F80)
_NAN: Final = np.uint16(0x7FC0)

_TILE: Final = 1024
"""Float32 elements that are summed over all parts at a time, within the L1 cache."""


def packed_elements(values: int, *, is_rounded: bool) -> int:
    """Return the size, in float32 elements, of the blocks for this many values."""
    return ALIGNED_FLOATS * -(-values // (ROUNDED_VALUES if is_rounded else EXACT_VALUES))


@compiled
def _widen(half: np.uint16) -> np.float32:
    return np.uint32(np.uint32(half) << 16).view(np.float32)


@compiled
def _round(value: np.float32) -> np.uint16:
    bits = np.float32(value).view(np.uint32)
    nearest = np.uint16(np.uint32(bits + 0x7FFF + ((bits >> 16) & 1)) >> 16)
    # Rounding the bits of a NaN can give infinity or zero.
    return _NAN if np.isnan(value) else nearest


# -- conversion ----------------------------------------------------------------------------------


@compiled
def _pack_rounded(values: Floats, halves: Halves) -> None:
    for index in range(halves.shape[0] // _BLOCK_HALVES):
        source = values[index * ROUNDED_VALUES :]
        block = halves[index * _BLOCK_HALVES :]
        block[0] = 0
        for i in range(min(ROUNDED_VALUES, source.shape[0])):
            block[1 + i] = _round(source[i])


@compiled
def _pack_exact(values: NDArray[np.uint32], words: NDArray[np.uint32], halves: Halves) -> None:
    for index in range(words.shape[0] // ALIGNED_FLOATS):
        source = values[index * EXACT_VALUES :]
        block = words[index * ALIGNED_FLOATS :]
        block[0] = 0
        is_nonzero = False
        for i in range(min(EXACT_VALUES, source.shape[0])):
            block[1 + i] = source[i]
            is_nonzero |= source[i] != 0
        if is_nonzero:
            halves[index * _BLOCK_HALVES] = FLOAT_TAG


def pack(values: Floats, blocks: Floats, *, is_rounded: bool) -> None:
    """Store values in bfloat16 blocks if ``is_rounded``, and otherwise in float32 blocks."""
    assert blocks.size == packed_elements(values.size, is_rounded=is_rounded)
    blocks[-ALIGNED_FLOATS:] = 0  # the values may not fill the last block
    if is_rounded:
        _pack_rounded(values, blocks.view(np.uint16))
    else:
        _pack_exact(values.view(np.uint32), blocks.view(np.uint32), blocks.view(np.uint16))


@compiled
def _unpack_rounded(halves: Halves, values: Floats) -> None:
    for index in range(halves.shape[0] // _BLOCK_HALVES):
        block = halves[index * _BLOCK_HALVES :]
        target = values[index * ROUNDED_VALUES :]
        for i in range(min(ROUNDED_VALUES, target.shape[0])):
            target[i] = _widen(block[1 + i])


def unpack(blocks: Floats, values: Floats, *, is_rounded: bool) -> None:
    """Read the values of blocks that ``pack`` has written, or of a sum of such blocks."""
    assert blocks.size == packed_elements(values.size, is_rounded=is_rounded)
    if is_rounded:
        _unpack_rounded(blocks.view(np.uint16), values)
    else:
        values[:] = blocks.reshape(-1, ALIGNED_FLOATS)[:, 1:].reshape(-1)[: values.size]


@compiled
def is_finite(blocks: Floats) -> bool:
    """Return whether all values in the blocks are finite."""
    halves = blocks.view(np.uint16)
    has_non_finite = False
    for index in range(blocks.shape[0] // ALIGNED_FLOATS):
        if halves[index * _BLOCK_HALVES]:
            for i in range(1, ALIGNED_FLOATS):
                has_non_finite |= not np.isfinite(blocks[index * ALIGNED_FLOATS + i])
        else:
            for i in range(_BLOCK_HALVES):
                has_non_finite |= (halves[index * _BLOCK_HALVES + i] & _EXPONENT) == _EXPONENT
    return not has_non_finite


# -- sums ----------------------------------------------------------------------------------------


@compiled
def _add_halves(sums: Floats, own: Halves, parts: Halves, slot: int, offset: int) -> None:
    for i in range(own.shape[0]):
        sums[i] = _widen(own[i])
    for index in range(parts.shape[0]):
        remote = parts[index, slot, offset:]
        for i in range(own.shape[0]):
            sums[i] = sums[i] + _widen(remote[i])


@compiled
def _round_all(sums: Floats, divisor: np.float32, halves: Halves) -> None:
    for i in range(halves.shape[0]):
        halves[i] = _round(sums[i] / divisor)


@compiled
def _add_floats(sums: Floats, own: Floats, parts: Floats, slot: int, offset: int) -> None:
    for i in range(own.shape[0]):
        sums[i] = own[i]
    for index in range(parts.shape[0]):
        remote = parts[index, slot, offset:]
        for i in range(own.shape[0]):
            sums[i] = sums[i] + remote[i]


@compiled
def _write_float_blocks(sums: Floats, divisor: np.float32, total: Floats, halves: Halves) -> None:
    for index in range(total.shape[0] // ALIGNED_FLOATS):
        if halves[index * _BLOCK_HALVES]:
            halves[index * _BLOCK_HALVES] = FLOAT_TAG
            for i in range(1, ALIGNED_FLOATS):
                total[index * ALIGNED_FLOATS + i] = sums[index * ALIGNED_FLOATS + i] / divisor


@compiled
def _sum_blocks(
    total: Floats, own: Floats, parts: Floats, part_halves: Halves, slot: int, divisor: np.float32
) -> None:
    half_sums, float_sums = np.empty(2 * _TILE, np.float32), np.empty(_TILE, np.float32)
    for first in range(0, own.shape[0], _TILE):
        local, result = own[first : first + _TILE], total[first : first + _TILE]
        # Long loops vectorize well, so all blocks are first treated as bfloat16.
        _add_halves(half_sums, local.view(np.uint16), part_halves, slot, 2 * first)
        has_floats = False
        for index in range(local.shape[0] // ALIGNED_FLOATS):
            has_floats |= half_sums[index * _BLOCK_HALVES] != 0
        if has_floats:  # before ``total`` changes, because it may be ``own``
            _add_floats(float_sums, local, parts, slot, first)
        _round_all(half_sums, divisor, result.view(np.uint16))
        if has_floats:
            _write_float_blocks(float_sums, divisor, result, result.view(np.uint16))


def sum_slots(
    total: Floats, own: Floats, parts: Floats, slot: int, start: int, stop: int, divisor: np.float32
) -> None:
    """Compute ``summation.sum_slots`` on buffers that hold blocks.

    Offsets are still in float32 elements and must be aligned to blocks.
    """
    assert 0 <= start <= stop <= min(total.size, own.size)
    assert 0 <= slot < parts.shape[1]
    assert stop - start <= parts.shape[2] or not parts.shape[0]
    assert divisor > 0, "the tag 0 must stay 0"
    assert start % ALIGNED_FLOATS == stop % ALIGNED_FLOATS == 0
    _sum_blocks(total[start:stop], own[start:stop], parts, parts.view(np.uint16), slot, divisor)


def sum_parts(total: Floats, own: Floats, parts: Sequence[Floats]) -> None:
    """Compute ``summation.sum_parts`` on whole vectors of blocks, with at least one part."""
    assert all(vector.shape == total.shape for vector in (own, *parts))
    sum_slots(total, own, np.stack(parts)[:, np.newaxis], 0, 0, total.size, np.float32(1))


def warm_sums() -> None:
    """Compile or load the summation kernel, so that the first chunk does not wait for it."""
    block = np.zeros(ALIGNED_FLOATS, np.float32)
    sum_parts(block, block, [block])


def warm() -> None:
    """Compile all kernels of this module, or load them from the cache."""
    warm_sums()
    block, values = np.zeros(ALIGNED_FLOATS, np.float32), np.ones(EXACT_VALUES, np.float32)
    pack(values, block, is_rounded=False)
    pack(values, block, is_rounded=True)
    unpack(block, values, is_rounded=True)
    is_finite(block)
