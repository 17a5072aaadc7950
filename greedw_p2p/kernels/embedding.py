"""Embedding lookup (gather of table rows) and its gradient (scatter-add)."""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled

Numbers = NDArray[np.int32]
"""Indices of tokens, rows or positions. Kernels do not check their bounds."""

NOWHERE: Final = -1
"""Sentinel row index for which nothing is added."""


def take_rows_reference(table: Floats, numbers: Numbers, out: Floats) -> None:
    """Write table[indices] to ``out``; shapes (rows, dimension), (n,), (n, dimension)."""
    out[...] = table[numbers]


def _take_rows(table: Floats, numbers: Numbers, out: Floats) -> None:
    for place in range(numbers.shape[0]):
        row = table[numbers[place]]
        for column in range(table.shape[1]):
            out[place, column] = row[column]


take_rows: Final = compiled(_take_rows)
"""Compiled version of :func:`take_rows_reference`; bit-identical."""


def add_to_rows_reference(values: Floats, numbers: Numbers, table: Floats) -> None:
    """Add values[i] to table[indices[i]] in order of i, skipping ``NOWHERE`` indices."""
    for row, number in zip(values, numbers, strict=True):
        if number != NOWHERE:
            table[number] += row


def _add_to_rows(values: Floats, numbers: Numbers, table: Floats) -> None:
    for place in range(numbers.shape[0]):
        if numbers[place] != NOWHERE:
            row = table[numbers[place]]
            for column in range(table.shape[1]):
                row[column] += values[place, column]


add_to_rows: Final = compiled(_add_to_rows)
"""Compiled version of :func:`add_to_rows_reference`; bit-identical."""
