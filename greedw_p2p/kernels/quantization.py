"""Int8 block quantization of float vectors, used on slow links.

A quantization block has 64 bytes: a float32 scale and 60 integers from -127 to 127 that are
multiplied by the scale. Stripe and chunk boundaries are aligned to cache lines, so they never split
a block. Sums are computed in float32 and rounded once for each output block.

A block with a negative scale (``EXACT``) holds 15 unquantized floats. It is used for large values
such as counts: in a quantized block, they would raise the scale until the gradients round to zero.

A value that is not finite, or has a magnitude of 2^127 or more, cannot be quantized. It makes its
whole block NaN, and therefore every sum that includes the block.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats
from greedw_p2p.kernels.compiled import compiled

BLOCK_VALUES: Final = 60
"""Number of int8 values that follow the scale in a block."""

EXACT_FLOATS: Final = ALIGNED_FLOATS - 1
"""Number of floats that follow the ``EXACT`` marker in an unquantized block."""

EXACT: Final = np.float32(-1)

_SCALE_BYTES: Final = 4
_BLOCK_BYTES: Final = _SCALE_BYTES + BLOCK_VALUES
_INT8_MAX: Final = np.float32(127)

SCALE_MIN: Final = np.float32(2.0**-126)
"""Smallest scale. A smaller one would be subnormal, which loses precision and is flushed to 0 by
some CPUs. A block with a smaller scale is stored as zeros."""

_MAGNITUDE_MASK: Final = np.int32(0x7FFFFFFF)
"""Mask that clears the sign of a float32. The remaining bits, as an integer, grow with the
magnitude."""

_TOO_LARGE: Final = np.int32(0x7F000000)
"""Bit pattern of 2^127. For larger values, 127 times the scale can overflow. The patterns of
infinity and NaN are greater."""

_ONE: Final = np.float32(1)

Bytes = NDArray[np.int8]
"""An int8 view of the float32 array that is passed with it."""

assert _BLOCK_BYTES == 4 * ALIGNED_FLOATS


def block_count(floats: int) -> int:
    """Return the number of quantization blocks needed for ``floats`` values."""
    return -(-floats // BLOCK_VALUES)


def exact_block_count(floats: int) -> int:
    """Return the number of unquantized blocks needed for ``floats`` values."""
    return -(-floats // EXACT_FLOATS)


# -- one block -----------------------------------------------------------------------------------


def quantize_blocks_reference(values: Floats, quantized: Floats, divisor: np.float32) -> None:
    """Quantize ``values / divisor``, shape (blocks, 60), with numpy only."""
    with np.errstate(all="ignore"):
        max_abs = np.abs(values).max(axis=1)
        scales = max_abs / _INT8_MAX / divisor
        factors = np.where(scales < SCALE_MIN, np.float32(0), _INT8_MAX / max_abs)
        codes = np.rint(values * factors[:, np.newaxis])
    is_finite = max_abs < np.float32(2.0**127)
    rows = quantized.reshape(-1, ALIGNED_FLOATS)
    rows[:, 0] = np.where(is_finite, np.where(factors == 0, 0, scales), np.nan)
    codes = np.where(is_finite[:, np.newaxis], codes, 0)
    rows.view(np.int8)[:, _SCALE_BYTES:] = codes.astype(np.int8)


def _quantize_block(
    values: Floats, bits: NDArray[np.int32], codes: Bytes, divisor: np.float32
) -> np.float32:
    for i in range(_SCALE_BYTES):
        values[i] = np.float32(0)
    # An integer maximum can be vectorized; a float maximum would have to handle NaN.
    max_abs = np.int32(0)
    for i in range(_BLOCK_BYTES):
        max_abs = max(max_abs, bits[i] & _MAGNITUDE_MASK)
    bits[0] = max_abs
    scale = values[0] / _INT8_MAX / divisor
    factor = _INT8_MAX / values[0]
    if max_abs >= _TOO_LARGE:
        for i in range(_BLOCK_BYTES):
            values[i] = np.float32(0)  # converting NaN to an integer is undefined
        scale, factor = np.float32(np.nan), np.float32(0)
    elif scale < SCALE_MIN:
        scale, factor = np.float32(0), np.float32(0)
    for i in range(_BLOCK_BYTES):
        codes[i] = np.int8(np.rint(values[i] * factor))
    return np.float32(scale)


_compiled_quantize_block: Final = compiled(_quantize_block)
"""Quantize one block and return its scale, which the caller stores in the first four bytes.

``values`` and ``bits`` are views of the same memory, with one element per byte of the block. A loop
over 64 elements, the first four being padding, takes half as long as a loop over 60.
"""


# -- whole vectors -------------------------------------------------------------------------------


def quantize_reference(values: Floats, quantized: Floats) -> None:
    """Compute ``quantize`` with numpy only."""
    padded = np.zeros((block_count(len(values)), BLOCK_VALUES), np.float32)
    padded.reshape(-1)[: len(values)] = values
    quantize_blocks_reference(padded, quantized, _ONE)


def _quantize(values: Floats, quantized: Floats, codes: Bytes) -> None:
    block = np.zeros(_BLOCK_BYTES, np.float32)
    bits = block.view(np.int32)
    for index in range(quantized.shape[0] // ALIGNED_FLOATS):
        first = index * BLOCK_VALUES
        size = min(BLOCK_VALUES, values.shape[0] - first)
        for i in range(size):
            block[_SCALE_BYTES + i] = values[first + i]
        for i in range(_SCALE_BYTES + size, _BLOCK_BYTES):
            block[i] = np.float32(0)
        byte_offset = index * _BLOCK_BYTES
        scale = _compiled_quantize_block(
            block, bits, codes[byte_offset : byte_offset + _BLOCK_BYTES], _ONE
        )
        quantized[index * ALIGNED_FLOATS] = scale


_compiled_quantize: Final = compiled(_quantize)


def quantize(values: Floats, quantized: Floats) -> None:
    """Quantize ``values`` into ``quantized``, which must have ``block_count`` blocks."""
    assert quantized.size == ALIGNED_FLOATS * block_count(values.size)
    _compiled_quantize(values, quantized, quantized.view(np.int8))


def dequantize_reference(quantized: Floats, values: Floats) -> None:
    """Compute ``dequantize`` with numpy only."""
    rows = quantized.reshape(-1, ALIGNED_FLOATS)
    codes = rows.view(np.int8)[:, _SCALE_BYTES:].astype(np.float32)
    values[:] = (codes * rows[:, :1]).reshape(-1)[: len(values)]


def _dequantize(quantized: Floats, codes: Bytes, values: Floats) -> None:
    for index in range(quantized.shape[0] // ALIGNED_FLOATS):
        scale = quantized[index * ALIGNED_FLOATS]
        first = index * BLOCK_VALUES
        source = codes[index * _BLOCK_BYTES + _SCALE_BYTES :]
        size = min(BLOCK_VALUES, values.shape[0] - first)
        for i in range(size):
            values[first + i] = np.float32(source[i]) * scale


_compiled_dequantize: Final = compiled(_dequantize)


def dequantize(quantized: Floats, values: Floats) -> None:
    """Dequantize the blocks of ``quantized`` into ``values``."""
    assert quantized.size == ALIGNED_FLOATS * block_count(values.size)
    _compiled_dequantize(quantized, quantized.view(np.int8), values)


def store_exact(values: Floats, quantized: Floats) -> None:
    """Store ``values`` in unquantized blocks, whose number is given by ``exact_block_count``."""
    rows = quantized.reshape(-1, ALIGNED_FLOATS)
    padded = np.zeros((len(rows), EXACT_FLOATS), np.float32)
    padded.reshape(-1)[: len(values)] = values
    rows[:, 0], rows[:, 1:] = EXACT, padded


def load_exact(quantized: Floats, count: int) -> Floats:
    """Return the first ``count`` floats of unquantized blocks."""
    return quantized.reshape(-1, ALIGNED_FLOATS)[:, 1:].reshape(-1)[:count]


def is_finite(quantized: Floats) -> bool:
    """Return whether all values in the blocks are finite."""
    rows = quantized.reshape(-1, ALIGNED_FLOATS)
    scales = rows[:, 0]
    return bool(np.isfinite(scales).all() and np.isfinite(rows[scales < 0]).all())


# -- sums ----------------------------------------------------------------------------------------


def sum_quantized_slots_reference(
    total: Floats, own: Floats, parts: Floats, slot: int, start: int, stop: int, divisor: np.float32
) -> None:
    """Compute ``sum_quantized_slots`` with numpy only."""
    shape = -1, ALIGNED_FLOATS
    local = own[start:stop].reshape(shape)
    source = [part[slot, : stop - start].reshape(shape) for part in parts]
    is_exact = local[:, 0] < 0
    sums = np.empty((len(local), BLOCK_VALUES), np.float32)
    dequantize_reference(local, sums.reshape(-1))
    exact = local.copy()
    for part in source:
        dequantized = np.empty_like(sums)
        dequantize_reference(part, dequantized.reshape(-1))
        with np.errstate(all="ignore"):
            sums += dequantized
            exact += part
    result = np.empty_like(local)
    quantize_blocks_reference(sums, result.reshape(-1), divisor)
    with np.errstate(all="ignore"):
        result[is_exact] = exact[is_exact] / divisor
    result[is_exact, 0] = EXACT
    total[start:stop] = result.reshape(-1)


def _sum_blocks(
    total: Floats,
    total_codes: Bytes,
    own: Floats,
    own_codes: Bytes,
    parts: Floats,
    part_codes: Bytes,
    slot: int,
    start: int,
    stop: int,
    divisor: np.float32,
) -> None:
    block = np.zeros(_BLOCK_BYTES, np.float32)
    bits = block.view(np.int32)
    for offset in range(start, stop, ALIGNED_FLOATS):
        scale, part_offset, byte_offset = own[offset], offset - start, 4 * offset
        if scale < 0:
            for i in range(1, ALIGNED_FLOATS):
                value = own[offset + i]
                for index in range(parts.shape[0]):
                    value = value + parts[index, slot, part_offset + i]
                total[offset + i] = value / divisor
            total[offset] = EXACT
            continue
        local = own_codes[byte_offset : byte_offset + _BLOCK_BYTES]
        for i in range(_BLOCK_BYTES):
            block[i] = np.float32(local[i]) * scale
        for index in range(parts.shape[0]):
            scale = parts[index, slot, part_offset]
            source = part_codes[index, slot, 4 * part_offset : 4 * part_offset + _BLOCK_BYTES]
            for i in range(_BLOCK_BYTES):
                block[i] = block[i] + np.float32(source[i]) * scale
        total[offset] = _compiled_quantize_block(
            block, bits, total_codes[byte_offset : byte_offset + _BLOCK_BYTES], divisor
        )


_compiled_sum: Final = compiled(_sum_blocks)


def sum_quantized_slots(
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


def sum_quantized_parts(total: Floats, own: Floats, parts: Sequence[Floats]) -> None:
    """Compute ``summation.sum_parts`` on quantized vectors, rounding each block once."""
    assert all(part.shape == total.shape for part in parts)
    assert own.shape == total.shape
    slots = np.stack(parts)[:, np.newaxis] if parts else np.empty((0, 1, 0), np.float32)
    sum_quantized_slots(total, own, slots, 0, 0, total.size, _ONE)


def warm_sums() -> None:
    """Compile or load the summation kernel, so that the first chunk does not wait for it."""
    total, part = np.zeros(ALIGNED_FLOATS, np.float32), np.zeros(ALIGNED_FLOATS, np.float32)
    sum_quantized_parts(total, total, [part])


def warm() -> None:
    """Compile all kernels of this module, or load them from the cache."""
    warm_sums()
    quantized, values = np.zeros(ALIGNED_FLOATS, np.float32), np.ones(BLOCK_VALUES, np.float32)
    quantize(values, quantized)
    dequantize(quantized, values)
