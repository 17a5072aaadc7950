"""Gaussian elimination of Gram matrices, with the same bits on every host, unlike LAPACK."""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled


def eliminate_reference(tables: NDArray[np.float64]) -> None:
    """Compute :func:`eliminate` with numpy only."""
    rank = tables.shape[1]
    for k in range(rank):
        row = tables[:, k, k : rank + k + 1]
        row /= np.sqrt(row[:, :1])
        tables[:, k + 1 :, k : rank + k + 1] -= row[:, 1 : rank - k, None] * row[:, None]


def _eliminate(tables: NDArray[np.float64]) -> None:
    rank = tables.shape[1]
    for number in range(tables.shape[0]):
        for k in range(rank):
            row = tables[number, k, k : rank + k + 1]
            root = np.sqrt(row[0])
            for j in range(row.shape[0]):
                row[j] /= root
            for i in range(1, rank - k):
                factor, below = row[i], tables[number, k + i, k : rank + k + 1]
                for j in range(row.shape[0]):
                    below[j] -= factor * row[j]


_kernel: Final = compiled(_eliminate)


def eliminate(tables: NDArray[np.float64]) -> None:
    """Replace the I of each table [G I] by the inverse of G's Cholesky factor, and overwrite G."""
    assert tables.dtype == np.float64
    assert tables.flags.c_contiguous
    assert tables.shape[2] == 2 * tables.shape[1]
    _kernel(tables)


def warm() -> None:
    """Compile the kernel, or load it from the cache."""
    eliminate(np.ones((1, 1, 2)))
