"""Euclidean norms, with the same summation order on every host."""

import math
import operator
from collections.abc import Iterable
from functools import reduce
from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats
from greedw_p2p.kernels.compiled import compiled

LANES: Final = ALIGNED_FLOATS
"""Number of independent accumulators; element i goes to accumulator i % LANES. A single accumulator
would be limited by the latency of each addition. The number is fixed, so the result does not depend
on the SIMD width."""


def ordered_sum(values: Iterable[float]) -> float:
    """Add from left to right. The built-in ``sum`` rounds differently from Python 3.12 on."""
    return reduce(operator.add, values, 0.0)


def square_sum_reference(vector: Floats) -> float:
    """Return the float64 sum of squares of a vector with a multiple of ``LANES`` elements.

    Squares of float32 values are exact in float64. The accumulators are added from left to right at
    the end.
    """
    lanes = np.zeros(LANES)
    for row in vector.astype(np.float64).reshape(-1, LANES):
        lanes += row * row
    return ordered_sum(lanes.tolist())


def _square_sum(vector: Floats) -> float:
    lanes = np.zeros(LANES)
    for first in range(0, vector.shape[0], LANES):
        for lane in range(LANES):
            value = np.float64(vector[first + lane])
            lanes[lane] += value * value
    total = 0.0
    for lane in range(LANES):
        total += lanes[lane]
    return total


square_sum: Final = compiled(_square_sum)
"""Compiled version of :func:`square_sum_reference`; bit-identical on every host."""


def norm(vector: Floats) -> float:
    """Return the Euclidean norm of a vector of whole cache lines; NaN if it contains NaN."""
    assert vector.ndim == 1
    assert len(vector) % LANES == 0
    return math.sqrt(square_sum(vector))


def limit_columns_reference(matrix: Floats, norm_max: float) -> None:
    """Clip the norm of each column to ``norm_max``, summing the squares in row order."""
    squares = np.zeros(matrix.shape[1])
    for row in matrix.astype(np.float64):
        squares += row * row
    norms = np.sqrt(squares)
    is_long = norms > norm_max
    matrix[:, is_long] *= (norm_max / norms[is_long]).astype(np.float32)


def _limit_columns(matrix: Floats, norm_max: float) -> None:
    for column in range(matrix.shape[1]):
        square = 0.0
        for row in range(matrix.shape[0]):
            value = np.float64(matrix[row, column])
            square += value * value
        length = math.sqrt(square)
        if length > norm_max:
            factor = np.float32(norm_max / length)
            for row in range(matrix.shape[0]):
                matrix[row, column] *= factor


limit_columns: Final = compiled(_limit_columns)
"""Compiled version of :func:`limit_columns_reference`; bit-identical on every host."""
