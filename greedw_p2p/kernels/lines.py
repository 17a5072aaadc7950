"""Int8 block quantization of float vectors, used on slow links.

A quantization block has 64 bytes: a float32 scale and 60 integers from -127 to 127 that are
multiplied by the scale. Stripe and chunk boundaries are aligned to cache lines, so they never split
a block. Sums are computed in float32 and rounded once for each output block.

A block with a negative scale (``EXACT``) holds 15 unquantized floats. It is used for values such as
counts, which would make the gradients in the same block round to zero.

A value that is not finite, or has a magnitude of 2^127 or more, cannot be quantized. It makes its
whole block NaN, and therefore every sum that includes the block.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats
from greedw_p2p.kernels.compiled import compiled

NUMBERS: Final = 60
"""Number of int8 values that follow the scale in a block."""

EXACT_FLOATS: Final = ALIGNED_FLOATS - 1
"""Number of floats that follow the ``EXACT`` marker in an unquantized block."""

EXACT: Final = np.float32(-1)

_SCALE_BYTES: Final = 4
_LINE_BYTES: Final = _SCALE_BYTES + NUMBERS
_MOST: Final = np.float32(127)

SCALE_MIN: Final = np.float32(2.0**-126)
"""Smallest scale. A smaller one would be subnormal, which loses precision and is flushed to 0 by
some CPUs. A block with a smaller scale is stored as zeros."""

_SIGN: Final = np.int32(0x7FFFFFFF)
"""Mask that clears the sign of a float32. The remaining bits, as an integer, grow with the
magnitude."""

_TOO_LARGE: Final = np.int32(0x7F000000)
"""Bit pattern of 2^127. For larger values, 127 times the scale can overflow. The patterns of
infinity and NaN are greater."""

_ONE: Final = np.float32(1)

Bytes = NDArray[np.int8]
"""An int8 view of the float32 array that is passed with it."""

assert _LINE_BYTES == 4 * ALIGNED_FLOATS


def lines_of(floats: int) -> int:
    """Return the number of quantization blocks needed for ``floats`` values."""
    return -(-floats // NUMBERS)


def exact_lines_of(floats: int) -> int:
    """Return the number of unquantized blocks needed for ``floats`` values."""
    return -(-floats // EXACT_FLOATS)


# -- one block -----------------------------------------------------------------------------------


def round_reference(values: Floats, packed: Floats, divisor: np.float32) -> None:
    """Quantize ``values / divisor``, shape (blocks, 60), with numpy only."""
    with np.errstate(all="ignore"):
        most = np.abs(values).max(axis=1)
        scales = most / _MOST / divisor
        factors = np.where(scales < SCALE_MIN, np.float32(0), _MOST / most)
        numbers = np.rint(values * factors[:, np.newaxis])
    is_finite = most < np.float32(2.0**127)
    rows = packed.reshape(-1, ALIGNED_FLOATS)
    rows[:, 0] = np.where(is_finite, np.where(factors == 0, 0, scales), np.nan)
    numbers = np.where(is_finite[:, np.newaxis], numbers, 0)
    rows.view(np.int8)[:, _SCALE_BYTES:] = numbers.astype(np.int8)


def _round(
    values: Floats, bits: NDArray[np.int32], numbers: Bytes, divisor: np.float32
) -> np.float32:
    for i in range(_SCALE_BYTES):
        values[i] = np.float32(0)
    # An integer maximum can be vectorized; a float maximum would have to handle NaN.
    most = np.int32(0)
    for i in range(_LINE_BYTES):
        most = max(most, bits[i] & _SIGN)
    bits[0] = most
    scale = values[0] / _MOST / divisor
    factor = _MOST / values[0]
    if most >= _TOO_LARGE:
        for i in range(_LINE_BYTES):
            values[i] = np.float32(0)  # converting NaN to an integer is undefined
        scale, factor = np.float32(np.nan), np.float32(0)
    elif scale < SCALE_MIN:
        scale, factor = np.float32(0), np.float32(0)
    for i in range(_LINE_BYTES):
        numbers[i] = np.int8(np.rint(values[i] * factor))
    return np.float32(scale)


_round_line: Final = compiled(_round)
"""Quantize one block and return its scale, which the caller stores in the first four bytes.

``values`` and ``bits`` are views of the same memory, with one element per byte of the block. A loop
over 64 elements, the first four being padding, takes half as long as a loop over 60.
"""


# -- whole vectors -------------------------------------------------------------------------------


def pack_reference(values: Floats, packed: Floats) -> None:
    """Compute ``pack`` with numpy only."""
    padded = np.zeros((lines_of(len(values)), NUMBERS), np.float32)
    padded.reshape(-1)[: len(values)] = values
    round_reference(padded, packed, _ONE)


def _pack(values: Floats, packed: Floats, numbers: Bytes) -> None:
    line = np.zeros(_LINE_BYTES, np.float32)
    bits = line.view(np.int32)
    for number in range(packed.shape[0] // ALIGNED_FLOATS):
        first = number * NUMBERS
        size = min(NUMBERS, values.shape[0] - first)
        for i in range(size):
            line[_SCALE_BYTES + i] = values[first + i]
        for i in range(_SCALE_BYTES + size, _LINE_BYTES):
            line[i] = np.float32(0)
        at = number * _LINE_BYTES
        scale = _round_line(line, bits, numbers[at : at + _LINE_BYTES], _ONE)
        packed[number * ALIGNED_FLOATS] = scale


_compiled_pack: Final = compiled(_pack)


def pack(values: Floats, packed: Floats) -> None:
    """Quantize ``values`` into ``packed``, whose number of blocks is given by ``lines_of``."""
    assert packed.size == ALIGNED_FLOATS * lines_of(values.size)
    _compiled_pack(values, packed, packed.view(np.int8))


def unpack_reference(packed: Floats, values: Floats) -> None:
    """Compute ``unpack`` with numpy only."""
    rows = packed.reshape(-1, ALIGNED_FLOATS)
    numbers = rows.view(np.int8)[:, _SCALE_BYTES:].astype(np.float32)
    values[:] = (numbers * rows[:, :1]).reshape(-1)[: len(values)]


def _unpack(packed: Floats, numbers: Bytes, values: Floats) -> None:
    for number in range(packed.shape[0] // ALIGNED_FLOATS):
        scale = packed[number * ALIGNED_FLOATS]
        first = number * NUMBERS
        theirs = numbers[number * _LINE_BYTES + _SCALE_BYTES :]
        size = min(NUMBERS, values.shape[0] - first)
        for i in range(size):
            values[first + i] = np.float32(theirs[i]) * scale


_compiled_unpack: Final = compiled(_unpack)


def unpack(packed: Floats, values: Floats) -> None:
    """Dequantize the blocks of ``packed`` into ``values``."""
    assert packed.size == ALIGNED_FLOATS * lines_of(values.size)
    _compiled_unpack(packed, packed.view(np.int8), values)


def pack_exact(values: Floats, packed: Floats) -> None:
    """Store ``values`` in unquantized blocks, whose number is given by ``exact_lines_of``."""
    rows = packed.reshape(-1, ALIGNED_FLOATS)
    padded = np.zeros((len(rows), EXACT_FLOATS), np.float32)
    padded.reshape(-1)[: len(values)] = values
    rows[:, 0], rows[:, 1:] = EXACT, padded


def unpack_exact(packed: Floats, count: int) -> Floats:
    """Return the first ``count`` floats of unquantized blocks."""
    return packed.reshape(-1, ALIGNED_FLOATS)[:, 1:].reshape(-1)[:count]


def is_finite(packed: Floats) -> bool:
    """Return whether all values in the blocks are finite."""
    rows = packed.reshape(-1, ALIGNED_FLOATS)
    scales = rows[:, 0]
    return bool(np.isfinite(scales).all() and np.isfinite(rows[scales < 0]).all())


# -- sums ----------------------------------------------------------------------------------------


def sum_line_slots_reference(
    total: Floats, own: Floats, parts: Floats, slot: int, start: int, stop: int, divisor: np.float32
) -> None:
    """Compute ``sum_line_slots`` with numpy only."""
    shape = -1, ALIGNED_FLOATS
    mine = own[start:stop].reshape(shape)
    theirs = [part[slot, : stop - start].reshape(shape) for part in parts]
    is_exact = mine[:, 0] < 0
    sums = np.empty((len(mine), NUMBERS), np.float32)
    unpack_reference(mine, sums.reshape(-1))
    exact = mine.copy()
    for part in theirs:
        more = np.empty_like(sums)
        unpack_reference(part, more.reshape(-1))
        with np.errstate(all="ignore"):
            sums += more
            exact += part
    result = np.empty_like(mine)
    round_reference(sums, result.reshape(-1), divisor)
    with np.errstate(all="ignore"):
        result[is_exact] = exact[is_exact] / divisor
    result[is_exact, 0] = EXACT
    total[start:stop] = result.reshape(-1)


def _sum_lines(
    total: Floats,
    total_numbers: Bytes,
    own: Floats,
    own_numbers: Bytes,
    parts: Floats,
    part_numbers: Bytes,
    slot: int,
    start: int,
    stop: int,
    divisor: np.float32,
) -> None:
    line = np.zeros(_LINE_BYTES, np.float32)
    bits = line.view(np.int32)
    for place in range(start, stop, ALIGNED_FLOATS):
        scale, there, at = own[place], place - start, 4 * place
        if scale < 0:
            for i in range(1, ALIGNED_FLOATS):
                value = own[place + i]
                for number in range(parts.shape[0]):
                    value = value + parts[number, slot, there + i]
                total[place + i] = value / divisor
            total[place] = EXACT
            continue
        mine = own_numbers[at : at + _LINE_BYTES]
        for i in range(_LINE_BYTES):
            line[i] = np.float32(mine[i]) * scale
        for number in range(parts.shape[0]):
            scale = parts[number, slot, there]
            theirs = part_numbers[number, slot, 4 * there : 4 * there + _LINE_BYTES]
            for i in range(_LINE_BYTES):
                line[i] = line[i] + np.float32(theirs[i]) * scale
        total[place] = _round_line(line, bits, total_numbers[at : at + _LINE_BYTES], divisor)


_compiled_sum: Final = compiled(_sum_lines)


def sum_line_slots(
    total: Floats, own: Floats, parts: Floats, slot: int, start: int, stop: int, divisor: np.float32
) -> None:
    """Compute ``summation.sum_slots`` on buffers that hold quantization blocks.

    Offsets are still in float32 elements and must be aligned to blocks.
    """
    assert 0 <= start <= stop <= min(total.size, own.size)
    assert 0 <= slot < parts.shape[1]
    assert stop - start <= parts.shape[2] or not parts.shape[0]
    assert start % ALIGNED_FLOATS == stop % ALIGNED_FLOATS == 0
    # Pass the whole array of slots. For a slice, numba would compile another specialization in the
    # middle of a round.
    _compiled_sum(
        total,
        total.view(np.int8),
        own,
        own.view(np.int8),
        parts,
        parts.view(np.int8),
        slot,
        start,
        stop,
        divisor,
    )


def sum_line_parts(total: Floats, own: Floats, parts: Sequence[Floats]) -> None:
    """Compute ``summation.sum_parts`` on quantized vectors, rounding each block once."""
    assert all(part.shape == total.shape for part in parts)
    assert own.shape == total.shape
    slots = np.stack(parts)[:, np.newaxis] if parts else np.empty((0, 1, 0), np.float32)
    sum_line_slots(total, own, slots, 0, 0, total.size, _ONE)


def warm_sums() -> None:
    """Compile or load the summation kernel, so that the first chunk does not wait for it."""
    total, part = np.zeros(ALIGNED_FLOATS, np.float32), np.zeros(ALIGNED_FLOATS, np.float32)
    sum_line_parts(total, total, [part])


def warm() -> None:
    """Compile all kernels of this module, or load them from the cache."""
    warm_sums()
    packed, values = np.zeros(ALIGNED_FLOATS, np.float32), np.ones(NUMBERS, np.float32)
    pack(values, packed)
    unpack(packed, values)
