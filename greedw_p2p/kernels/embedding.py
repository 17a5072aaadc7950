"""Embedding lookup (gather of table rows) and its gradient (scatter-add)."""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled

Indices = NDArray[np.int32]
"""Indices of tokens, rows or positions. Kernels do not check their bounds."""

NO_INDEX: Final = -1
"""Sentinel row index for which nothing is added."""


def take_rows_reference(table: Floats, indices: Indices, out: Floats) -> None:
    """Write table[indices] to ``out``; shapes (rows, dimension), (n,), (n, dimension)."""
    out[...] = table[indices]


def _take_rows(table: Floats, indices: Indices, out: Floats) -> None:
    for position in range(indices.shape[0]):
        row = table[indices[position]]
        for column in range(table.shape[1]):
            out[position, column] = row[column]


take_rows: Final = compiled(_take_rows)
"""Compiled version of :func:`take_rows_reference`; bit-identical."""


def add_to_rows_reference(values: Floats, indices: Indices, table: Floats) -> None:
    """Add values[i] to table[indices[i]] in order of i, skipping ``NO_INDEX`` indices."""
    for row, index in zip(values, indices, strict=True):
        if index != NO_INDEX:
            table[index] += row


def _add_to_rows(values: Floats, indices: Indices, table: Floats) -> None:
    for position in range(indices.shape[0]):
        if indices[position] != NO_INDEX:
            row = table[indices[position]]
            for column in range(table.shape[1]):
                row[column] += values[position, column]


add_to_rows: Final = compiled(_add_to_rows)
"""Compiled version of :func:`add_to_rows_reference`; bit-identical."""
