"""The elimination of Gram matrices."""

import numpy as np
import pytest

from greedw_p2p.kernels.elimination import eliminate, eliminate_reference


@pytest.mark.parametrize("rank", [1, 2, 7, 32, 128])
def test_the_kernel_has_the_references_bits_and_inverts_the_cholesky_factor(rank):
    columns = np.random.default_rng(rank).integers(-2048, 2049, (3, 4 * rank, rank)).astype(float)
    grams = columns.transpose(0, 2, 1) @ columns
    tables = np.concatenate([grams, np.tile(np.eye(rank), (3, 1, 1))], 2)
    eliminate_reference(expected := tables.copy())
    eliminate(tables)
    assert tables.tobytes() == expected.tobytes()
    assert np.allclose(tables[:, :, rank:] @ np.linalg.cholesky(grams), np.eye(rank))
