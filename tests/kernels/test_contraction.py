from typing import cast

import numpy as np
import pytest
from numpy.lib.stride_tricks import sliding_window_view

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.contraction import PANEL_STEPS, contract, contract_reference, multiply

AXES = ("images", "lines", "positions", "rows", "steps", "channels")
DEFAULT_SIZES = dict(zip(AXES, (2, 3, 5, 2, 7, 35), strict=True))
UNTOUCHED = np.float32(12345)


def small_integers(rng: np.random.Generator, *shape: int) -> Floats:
    """Return small integer values, so that sums are exact in any order."""
    return rng.integers(-9, 10, shape).astype(np.float32)


def normal(seed: int, *shape: int) -> Floats:
    return np.random.default_rng(seed).standard_normal(shape, dtype=np.float32)


def padded_view(shape: tuple[int, ...]) -> tuple[Floats, Floats]:
    """Return a view with padding on both sides of each row, and its backing array."""
    memory = np.full((*shape[:-1], shape[-1] + 40), UNTOUCHED, np.float32)
    return memory[..., 3 : 3 + shape[-1]], memory


@pytest.mark.parametrize("axis", AXES)
def test_every_size_matches_reference_and_writes_nothing_out_of_bounds(axis: str) -> None:
    rng = np.random.default_rng(1)
    for size in range(1, 41):
        images, lines, positions, rows, steps, channels = (DEFAULT_SIZES | {axis: size}).values()
        windows = small_integers(rng, images, lines, positions, rows, steps)
        weights = small_integers(rng, rows, steps, channels)
        out, memory = padded_view((images, lines, positions, channels))
        expected = np.empty_like(out)
        for accumulate in (False, True):
            contract_reference(windows, weights, expected, accumulate=accumulate)
            contract(windows, weights, out, accumulate=accumulate)
            assert np.array_equal(out, expected), (axis, size, accumulate)
        out[...] = UNTOUCHED
        assert (memory == UNTOUCHED).all(), (axis, size)


@pytest.mark.parametrize("steps", [PANEL_STEPS - 1, PANEL_STEPS, PANEL_STEPS + 1, 500])
@pytest.mark.parametrize("rows", [1, 3])
def test_sums_longer_than_a_panel_match_reference(steps: int, rows: int) -> None:
    rng = np.random.default_rng(steps)
    windows, weights = (
        small_integers(rng, 1, 2, 17, rows, steps),
        small_integers(rng, rows, steps, 9),
    )
    out, expected = np.empty((1, 2, 17, 9), np.float32), np.empty((1, 2, 17, 9), np.float32)
    contract(windows, weights, out)
    contract_reference(windows, weights, expected, accumulate=False)
    assert np.array_equal(out, expected)


def test_element_bits_do_not_depend_on_neighboring_elements() -> None:
    left, right = normal(1, 40, 333), normal(2, 333, 75)
    whole = np.empty((40, 75), np.float32)
    multiply(left, right, whole)
    for row in (0, 13, 14, 39):
        for column in (0, 31, 32, 74):
            alone = np.empty((1, 1), np.float32)
            multiply(left[row : row + 1], right[:, column : column + 1], alone)
            assert alone[0, 0] == whole[row, column]


def test_sum_accumulated_in_two_parts_is_bit_identical() -> None:
    left, right = normal(1, 10, 300), normal(2, 300, 20)
    whole, parts = np.empty((10, 20), np.float32), np.empty((10, 20), np.float32)
    multiply(left, right, whole)
    multiply(left[:, :77], right[:77], parts)
    multiply(left[:, 77:], right[77:], parts, accumulate=True)
    assert whole.tobytes() == parts.tobytes()


def test_product_is_close_to_float64_result() -> None:
    left, right = normal(1, 33, 900), normal(2, 900, 50)
    out = np.empty((33, 50), np.float32)
    multiply(left, right, out)
    truth = left.astype(np.float64) @ right.astype(np.float64)
    np.testing.assert_allclose(out, truth, rtol=0, atol=1e-4)


def test_strided_views_are_accepted_without_copying() -> None:
    rng = np.random.default_rng(3)
    image, weights = small_integers(rng, 12, 12), small_integers(rng, 5, 5, 8)
    windows = sliding_window_view(image, (5, 5), writeable=True)[None]
    out, expected = np.empty((1, 8, 8, 8), np.float32), np.empty((1, 8, 8, 8), np.float32)
    contract(windows, weights, out)
    contract_reference(windows, weights, expected, accumulate=False)
    assert np.array_equal(out, expected)
    left, right = small_integers(rng, 30, 20), small_integers(rng, 30, 40)[:, 5:]
    product = np.empty((20, 35), np.float32)
    multiply(left.T, right, product)
    assert np.array_equal(product, left.T @ right)


@pytest.mark.parametrize("is_in_weights", [False, True])
def test_nan_propagates_only_to_its_row_or_column(is_in_weights: bool) -> None:
    left, right = normal(1, 20, 30), normal(2, 30, 40)
    (right if is_in_weights else left)[7, 11] = np.nan
    out = np.empty((20, 40), np.float32)
    multiply(left, right, out)
    is_nan = np.isnan(out)
    assert is_nan[:, 11].all() if is_in_weights else is_nan[7].all()
    assert is_nan.sum() == (20 if is_in_weights else 40)


def test_mismatched_arrays_are_rejected() -> None:
    a, b, out = normal(1, 4, 5), normal(2, 5, 6), np.empty((4, 6), np.float32)
    with pytest.raises(AssertionError):
        multiply(a, b[:4], out)
    with pytest.raises(AssertionError):
        multiply(a, b, out[:, :5])
    with pytest.raises(AssertionError):
        multiply(a, normal(2, 6, 5).T, out)
    with pytest.raises(AssertionError):
        multiply(a, b, cast("Floats", np.empty((4, 6), np.float64)))
