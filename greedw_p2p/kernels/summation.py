"""Gradient reduction: one pass over the local and the received parts, in a fixed order.

An integer sum that does not fit in 64 bits becomes ``OVERFLOWED`` instead of silently wrapping.

Each reference function specifies its compiled version and is the oracle in its tests.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.quantization import warm_sums

Vector = NDArray[np.float32]
"""Shape (n,), float32, contiguous."""

Slots = NDArray[np.float32]
"""Shape (parts, slots, elements of a slot), float32, contiguous."""

Integers = NDArray[np.uint64]
"""Shape (n,), contiguous. Holds two's complement int64 as unsigned, so wraparound is defined."""

OVERFLOWED: Final = -(2**63)
"""Sentinel for a sum that overflowed 64 bits. Like NaN, it propagates through additions."""

BLOCK: Final = 4096
"""Number of elements summed over all parts at a time, so that the running sum stays in the L1
cache."""


def sum_slots_reference(
    total: Vector, own: Vector, parts: Slots, slot: int, start: int, stop: int, divisor: np.float32
) -> None:
    """Compute ``sum_slots`` with numpy only."""
    result = total[start:stop]
    result[:] = own[start:stop]
    for part in parts:
        result += part[slot, : stop - start]
    if divisor != 1:
        result /= divisor


def _sum_slots(
    total: Vector, own: Vector, parts: Slots, slot: int, start: int, stop: int, divisor: np.float32
) -> None:
    count = parts.shape[0]
    for first in range(start, stop, BLOCK):
        last = min(first + BLOCK, stop)
        size = last - first
        result = total[first:last]
        local = own[first:last]
        if count == 0:
            for i in range(size):
                result[i] = local[i]
        else:
            remote = parts[0, slot, first - start : last - start]
            for i in range(size):
                result[i] = local[i] + remote[i]
        for index in range(1, count):
            remote = parts[index, slot, first - start : last - start]
            for i in range(size):
                result[i] = result[i] + remote[i]
        # Multiplying by the reciprocal would round twice.
        if divisor != np.float32(1):
            for i in range(size):
                result[i] = result[i] / divisor


_compiled_sum: Final = compiled(_sum_slots)


def sum_slots(
    total: Vector, own: Vector, parts: Slots, slot: int, start: int, stop: int, divisor: np.float32
) -> None:
    """Set elements [start, stop) of ``total`` to (own + parts[0] + parts[1] + ...) / divisor.

    Each part is read from the start of its slot ``slot``, and the parts are added from left to
    right. ``total`` may be ``own``, but must not overlap a part. A divisor of 1 skips the division.
    This wrapper checks the lengths because the compiled loops do not.
    """
    assert 0 <= start <= stop <= min(total.size, own.size)
    assert 0 <= slot < parts.shape[1]
    assert stop - start <= parts.shape[2] or not parts.shape[0]
    _compiled_sum(total, own, parts, slot, start, stop, divisor)


def sum_integer_slots_reference(
    total: Vector, own: Vector, parts: Slots, slot: int, start: int, stop: int
) -> None:
    """Compute ``sum_integer_slots`` with numpy only."""
    result = total[start:stop].view(np.int64)
    result[:] = own[start:stop].view(np.int64)
    for part in parts:
        addend = part[slot, : stop - start].view(np.int64)
        added = result + addend
        is_overflow = ((result ^ added) & (addend ^ added)) < 0
        is_overflow |= (result == OVERFLOWED) | (addend == OVERFLOWED)
        result[:] = np.where(is_overflow, OVERFLOWED, added)


def _sum_integer_slots(
    total: Integers, own: Integers, parts: NDArray[np.uint64], slot: int, start: int, stop: int
) -> None:
    sentinel = np.uint64(1 << 63)
    for first in range(start, stop, BLOCK):
        last = min(first + BLOCK, stop)
        result = total[first:last]
        local = own[first:last]
        for i in range(last - first):
            result[i] = local[i]
        for index in range(parts.shape[0]):
            remote = parts[index, slot, first - start : last - start]
            for i in range(last - first):
                one, other = result[i], remote[i]
                added = one + other
                # The sum has wrapped exactly if its sign differs from the signs of both operands.
                is_overflow = (((one ^ added) & (other ^ added)) >= sentinel) | (one == sentinel)
                result[i] = sentinel if is_overflow | (other == sentinel) else added


_compiled_integer_sum: Final = compiled(_sum_integer_slots)


def sum_integer_slots(
    total: Vector, own: Vector, parts: Slots, slot: int, start: int, stop: int
) -> None:
    """Compute ``sum_slots``, without the division, on buffers that hold int64.

    Offsets are still in float32 elements and must be even. A sum that overflows becomes
    ``OVERFLOWED``.
    """
    assert 0 <= start <= stop <= min(total.size, own.size)
    assert 0 <= slot < parts.shape[1]
    assert stop - start <= parts.shape[2] or not parts.shape[0]
    assert start % 2 == stop % 2 == 0
    _compiled_integer_sum(
        total.view(np.uint64),
        own.view(np.uint64),
        parts.view(np.uint64),
        slot,
        start // 2,
        stop // 2,
    )


def sum_parts(total: Vector, own: Vector, parts: Sequence[Vector]) -> None:
    """Set ``total = own + parts[0] + parts[1] + ...`` for whole vectors, from left to right."""
    assert all(part.shape == total.shape for part in parts)
    assert own.shape == total.shape
    np.copyto(total, own)
    for part in parts:
        np.add(total, part, out=total)


def sum_integer_parts(total: Vector, own: Vector, parts: Sequence[Vector]) -> None:
    """Compute ``sum_parts`` on int64 vectors; a sum that overflows becomes ``OVERFLOWED``."""
    assert all(part.shape == total.shape for part in parts)
    assert own.shape == total.shape
    np.copyto(total, own)
    for part in parts:
        sum_integer_slots(total, total, part.reshape(1, 1, -1), 0, 0, total.size)


def warm_floats() -> None:
    """Compile or load the kernel of ``sum_slots``."""
    total = np.zeros(2, np.float32)
    sum_slots(total, total, np.zeros((1, 1, 2), np.float32), 0, 0, 2, np.float32(1))


def warm_integers() -> None:
    """Compile or load the kernel of ``sum_integer_slots``."""
    total = np.zeros(2, np.float32)
    sum_integer_slots(total, total, np.zeros((1, 1, 2), np.float32), 0, 0, 2)


def warm() -> None:
    """Compile or load the summation kernels of all number formats."""
    warm_floats()
    warm_integers()
    warm_sums()
