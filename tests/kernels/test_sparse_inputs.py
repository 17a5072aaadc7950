"""Products that skip zeros are bit-identical to dense products."""

import numpy as np
import pytest
from numpy.lib.stride_tricks import sliding_window_view

from greedw_p2p.kernels.contraction import contract, multiply
from greedw_p2p.kernels.simd import LANES
from greedw_p2p.kernels.sparse_inputs import (
    PANEL_BYTES,
    convolve_sparse,
    convolve_sparse_reference,
    is_sparse,
    multiply_sparse,
)

pytestmark = pytest.mark.skipif(not LANES, reason="this processor has no fused multiply-add")


def random_array(*shape, filled=1.0):
    random = np.random.default_rng(shape)
    return np.where(random.random(shape) < filled, random.standard_normal(shape), 0).astype("f4")


@pytest.mark.slow_variants
@pytest.mark.parametrize("filled", [0.0, 0.05, 0.3, 1.0])
@pytest.mark.parametrize("adds", [False, True])
@pytest.mark.parametrize("is_transposed", [False, True])
def test_sparse_product_is_bit_identical_to_dense_and_stays_in_bounds(filled, adds, is_transposed):
    left = (
        random_array(23, 7, filled=filled).T
        if is_transposed
        else random_array(7, 23, filled=filled)
    )
    for columns in (*range(1, 240), 512):
        right, inside = random_array(23, columns + 3)[:, 3:], np.s_[1:-1, 20:-20]
        found, expected = random_array(9, columns + 40), random_array(9, columns + 40)
        multiply_sparse(left, right, found[inside], accumulate=adds)
        multiply(left, right, expected[inside], accumulate=adds)
        assert found.tobytes() == expected.tobytes(), columns


@pytest.mark.parametrize("adds", [False, True])
@pytest.mark.parametrize("steps", [47, 48, 49, 100, 391])
@pytest.mark.parametrize("order", "CF")
def test_sparse_product_over_several_panels_is_bit_identical_to_dense(adds, steps, order):
    columns = PANEL_BYTES // (4 * 48)
    left, right = random_array(41, steps, filled=0.3).copy(order), random_array(steps, columns)
    left[0], left[1, :48], left[2, 48:] = 0, 0, 0
    found, expected = random_array(41, columns), random_array(41, columns)
    multiply_sparse(left, right, found, accumulate=adds)
    multiply(left, right, expected, accumulate=adds)
    assert found.tobytes() == expected.tobytes()


def test_every_zero_pattern_of_eight_inputs_is_indexed_in_order():
    is_filled = np.arange(256)[:, None] >> np.arange(8) & 1
    left, found = random_array(256, 8) * is_filled.astype("f4"), np.ones((256, 8), "f4")
    multiply_sparse(left, np.eye(8, dtype="f4"), found)
    assert (found == left).all()


@pytest.mark.parametrize("place", [4, 10])
def test_nan_input_is_not_treated_as_zero(place):
    left, out = np.zeros((2, 11), "f4"), np.ones((2, 9), "f4")
    left[1, place] = np.nan
    multiply_sparse(left, random_array(11, 9), out)
    assert not out[0].any()
    assert np.isnan(out[1]).all()


def test_only_mostly_zero_input_is_sparse():
    assert is_sparse(random_array(3, 784, filled=0.2))
    assert not is_sparse(random_array(30, 784, filled=0.5))


@pytest.mark.parametrize("filled", [0.0, 0.3, 1.0])
@pytest.mark.parametrize(("rows", "inputs", "channels"), [(5, 32, 64), (3, 2, 11)])
def test_sparse_convolution_is_bit_identical_to_dense(filled, rows, inputs, channels):
    images = random_array(2, 3 + rows, 5 + rows, inputs, filled=filled)
    weights = random_array(rows, rows * inputs, channels)
    found, expected, plain = np.ones((3, 2, 4, 6, channels), "f4")
    windows = sliding_window_view(images, (rows, rows, inputs), (1, 2, 3))
    contract(windows.copy().reshape(2, 4, 6, rows, -1), weights, expected)
    convolve_sparse(images, weights, found, *(np.empty(images[0].size, t) for t in ("i4", "f4")))
    convolve_sparse_reference(images, weights, plain)
    assert found.tobytes() == expected.tobytes()
    np.testing.assert_allclose(found, plain, atol=1e-3)
