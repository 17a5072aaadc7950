"""The layout of a gradient whose matrices are replaced by low-rank factors."""

import math
from collections.abc import Sequence

from greedw_p2p.compute.programs.flat_layout import ArrayLocation, FlatLayout
from greedw_p2p.limits import MATRIX_RANKS, TIMED_MATRIX_RANK
from greedw_p2p.reduction.layout import ELEMENT_BYTES


def matrix_shape(location: ArrayLocation, rank: int) -> tuple[int, int] | None:
    """Return the ``compressible_shape`` of a trained array."""
    return None if location.settings is None else compressible_shape(location.shape, rank)


def compressible_shape(shape: Sequence[int], rank: int) -> tuple[int, int] | None:
    """Return a shape as a matrix; None unless its factors have at most half its size."""
    if len(shape) < 2 or not math.prod(shape):
        return None
    rows, columns = shape[0], math.prod(shape[1:])
    return (rows, columns) if 2 * rank * (rows + columns) <= rows * columns else None


def timed_rank(locations: Sequence[ArrayLocation]) -> int:
    """Return ``TIMED_MATRIX_RANK``, or a lower rank if most matrices are too narrow for it."""
    sizes = {
        rank: sum(math.prod(one.shape) for one in locations if matrix_shape(one, rank))
        for rank in MATRIX_RANKS
        if rank <= TIMED_MATRIX_RANK
    }
    return max(rank for rank, size in sizes.items() if 2 * size >= sizes[MATRIX_RANKS[0]])


def factor_layout(flat: FlatLayout, rank: int) -> FlatLayout:
    """Return the layout of the compressed gradient, in the same buckets."""

    def shape_of(location: ArrayLocation) -> tuple[int, ...]:
        matrix = matrix_shape(location, rank)
        return location.shape if matrix is None else (sum(matrix), rank)

    return flat.with_shapes(shape_of)


def compressed_sizes(flat: FlatLayout) -> tuple[int, ...]:
    """Return the float32 bytes at the first ``MATRIX_RANKS`` that at least halve the gradient."""
    sizes = (factor_layout(flat, rank).elements for rank in MATRIX_RANKS)
    return tuple(ELEMENT_BYTES * size for size in sizes if 2 * size <= flat.elements)
