"""Test pattern of small integers, whose float32 sums and means are exact in any order.

Element ``k`` is ``1 + (k // ROW * SHIFT + k % ROW) % PERIOD``. Adjacent rows differ, and so do
elements of a row that are less than a period apart, so misplaced data is detected. The first
element of each row is a marker that also depends on the round, so stale data from an earlier round
is detected if it includes the start of a row.
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled

Vector = NDArray[np.float32]
"""Shape (n,), float32, contiguous."""

ROW: Final = 4096
"""Elements per row (16 KiB). Even the smallest chunk contains a marker, wherever it starts."""

PERIOD: Final = 509
"""Largest value of the pattern, which starts at 1. It is prime, so it divides no power of two."""

SHIFT: Final = 13
ROUND_STEP: Final = 31
"""Increment of the markers from one round to the next."""


def pattern_reference(elements: int, round_number: int) -> Vector:
    """Return the pattern of a round."""
    k = np.arange(elements, dtype=np.int64)
    pattern = 1 + (k // ROW * SHIFT + k % ROW) % PERIOD
    markers = k[::ROW]
    pattern[::ROW] = 1 + (markers // ROW * SHIFT + round_number * ROUND_STEP) % PERIOD
    return pattern.astype(np.float32)


def fill_reference(vector: Vector, elements: int, factor: np.float32, round_number: int) -> None:
    """Write ``factor`` times a round's pattern, and zero the tail after ``elements``."""
    vector[:elements] = pattern_reference(elements, round_number) * factor
    vector[elements:] = 0


def mark_reference(vector: Vector, elements: int, factor: np.float32, round_number: int) -> None:
    """Update an existing pattern to another round by rewriting only the markers."""
    vector[:elements:ROW] = pattern_reference(elements, round_number)[::ROW] * factor


def first_mismatch_reference(
    vector: Vector, elements: int, factor: np.float32, round_number: int
) -> int:
    """Return the index of the first element that differs from ``fill``'s output, or -1."""
    expected = np.empty_like(vector)
    fill_reference(expected, elements, factor, round_number)
    mismatches = np.flatnonzero(vector != expected)
    return int(mismatches[0]) if mismatches.size else -1


def _marker(row: int, round_number: int) -> int:
    return 1 + (row * SHIFT + round_number * ROUND_STEP) % PERIOD


_marker = compiled(_marker)


def _cycle(factor: np.float32) -> Vector:
    """Return ``factor`` times the cycle 1 to ``PERIOD``, repeated; each row is a slice."""
    numbers = np.empty(PERIOD + ROW, np.float32)
    for i in range(PERIOD + ROW):
        numbers[i] = np.float32(1 + i % PERIOD) * factor
    return numbers


_cycle = compiled(_cycle)


def _fill(vector: Vector, elements: int, factor: np.float32, round_number: int) -> None:
    numbers = _cycle(factor)
    for row in range(-(-elements // ROW)):
        start = row * ROW
        count = min(ROW, elements - start)
        first = row * SHIFT % PERIOD
        for i in range(count):
            vector[start + i] = numbers[first + i]
        vector[start] = np.float32(_marker(row, round_number)) * factor
    for i in range(elements, vector.shape[0]):
        vector[i] = np.float32(0)


def _mark(vector: Vector, elements: int, factor: np.float32, round_number: int) -> None:
    for row in range(-(-elements // ROW)):
        vector[row * ROW] = np.float32(_marker(row, round_number)) * factor


def _first_mismatch(vector: Vector, elements: int, factor: np.float32, round_number: int) -> int:
    numbers = _cycle(factor)
    for row in range(-(-elements // ROW)):
        start = row * ROW
        count = min(ROW, elements - start)
        first = row * SHIFT % PERIOD
        if vector[start] != np.float32(_marker(row, round_number)) * factor:
            return start
        # Count mismatches instead of exiting early, so that the loop compares eight at a time.
        mismatches = 0
        for i in range(1, count):
            if vector[start + i] != numbers[first + i]:
                mismatches += 1
        if mismatches:
            for i in range(1, count):
                if vector[start + i] != numbers[first + i]:
                    return start + i
    for i in range(elements, vector.shape[0]):
        if vector[i] != np.float32(0):
            return i
    return -1


fill: Final = compiled(_fill)
"""Compiled version of :func:`fill_reference`; bit-identical."""

mark: Final = compiled(_mark)
"""Compiled version of :func:`mark_reference`; bit-identical."""

first_mismatch: Final = compiled(_first_mismatch)
"""Compiled version of :func:`first_mismatch_reference`."""
