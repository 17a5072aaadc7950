import numpy as np
import pytest

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.pooling import (
    INACTIVE,
    ArgmaxIndices,
    add_bias_gradient,
    add_bias_gradient_reference,
    pool,
    pool_reference,
    unpool,
    unpool_reference,
)


def normal(seed: int, *shape: int) -> Floats:
    return np.random.default_rng(seed).standard_normal(shape, dtype=np.float32)


def pooled(values: Floats, bias: Floats, border: int) -> list[tuple[Floats, ArgmaxIndices]]:
    """Return the outputs of the compiled kernel and of its reference implementation."""
    images, height, width, channels = values.shape
    results: list[tuple[Floats, ArgmaxIndices]] = []
    for kernel in (pool, pool_reference):
        shape = (images, height // 2 + 2 * border, width // 2 + 2 * border, channels)
        out = np.full(shape, 7, np.float32)
        argmax = np.full((images, height // 2, width // 2, channels), 9, np.uint8)
        kernel(values, bias, out, argmax)
        results.append((out, argmax))
    return results


@pytest.mark.parametrize("border", [0, 2])
@pytest.mark.parametrize("channels", [1, 7, 32, 40])
def test_pooling_forward_and_backward_are_bit_identical_to_reference(
    border: int, channels: int
) -> None:
    values, bias = normal(1, 3, 6, 8, channels), normal(2, channels)
    # Create ties: the first of equal values must be selected.
    values[0] = np.round(values[0])
    values[1] -= 9  # ReLU zeroes this image
    (out, argmax), (expected, expected_argmax) = pooled(values, bias, border)
    assert out.tobytes() == expected.tobytes()
    assert argmax.tobytes() == expected_argmax.tobytes()
    assert set(np.unique(argmax)) == {0, 1, 2, 3, INACTIVE}

    gradient = normal(3, *out.shape)
    spread, expected_spread = np.empty_like(values), np.empty_like(values)
    unpool(gradient, argmax, spread)
    unpool_reference(gradient, argmax, expected_spread)
    assert np.array_equal(spread, expected_spread)
    total, expected_total = bias.copy(), bias.copy()
    add_bias_gradient(gradient, argmax, total)
    add_bias_gradient_reference(gradient, argmax, expected_total)
    assert total.tobytes() == expected_total.tobytes()
    np.testing.assert_allclose(total - bias, spread.sum(axis=(0, 1, 2)), atol=1e-4)


@pytest.mark.parametrize("place", range(4))
def test_nan_is_selected_as_maximum_at_any_position(place: int) -> None:
    values = normal(1, 1, 2, 2, 40)
    values[0, place // 2, place % 2, 5] = np.nan
    for out, argmax in pooled(values, np.zeros(40, np.float32), 0):
        assert np.isnan(out[0, 0, 0]).nonzero()[0].tolist() == [5]
        assert argmax[0, 0, 0, 5] == place


def test_nan_bias_leaves_no_unit_inactive() -> None:
    for out, argmax in pooled(normal(1, 1, 4, 4, 3), np.full(3, np.nan, np.float32), 0):
        assert np.isnan(out).all()
        assert (argmax != INACTIVE).all()
