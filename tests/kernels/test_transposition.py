"""Transposed copies are bit-exact for any shape and write nothing out of bounds."""

from itertools import product

import numpy as np

from greedw_p2p.kernels.transposition import transpose

SIDES = (1, 2, 7, 8, 9, 15, 16, 17, 24, 33, 100)


def test_transpose_is_bit_identical_to_numpy_and_stays_in_bounds():
    random = np.random.default_rng(1)
    for rows, columns in product(SIDES, SIDES):
        # Arbitrary bit patterns, including NaNs with payloads and negative zeros.
        bits = random.integers(0, 2**32, (rows + 2, columns + 5), np.uint32)
        source = bits.view(np.float32)[1:-1, 2:-3]
        found, expected = np.ones((2, columns + 2, rows + 18), np.float32)
        transpose(source, found[1:-1, 9:-9])
        expected[1:-1, 9:-9] = source.T
        assert found.tobytes() == expected.tobytes(), (rows, columns)
