import numpy as np
import pytest

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.convolution import (
    SparseLists,
    add_weight_gradient,
    image_gradient_reference,
    weight_gradient_reference,
    write_image_gradient,
)
from greedw_p2p.kernels.pooling import ArgmaxIndices
from greedw_p2p.kernels.sparse_rows import Offsets, add_rows, add_rows_reference

SIZES = [(1, 1, 1, 1, 1), (2, 3, 4, 5, 3), (1, 2, 2, 32, 5), (3, 7, 7, 6, 5)]
"""Images, height and width after pooling, input channels, kernel rows."""


def small_integers(seed: int, *shape: int) -> Floats:
    """Return small integer values, so that sums are exact in any order."""
    return np.random.default_rng(seed).integers(-9, 10, shape).astype(np.float32)


def test_add_rows_matches_reference_for_every_length_and_count() -> None:
    rng = np.random.default_rng(1)
    source = small_integers(2, 1000)
    for size in range(1, 41):
        for floats, rows in ((size, 5), (170 + size, 5), (21, size), (21, 0)):
            offsets: Offsets = (4 * rng.integers(0, 1000 - floats, rows)).astype(np.int32)
            factors, memory = small_integers(size, rows), small_integers(3, floats + 40)
            expected = memory.copy()
            add_rows_reference(expected[20 : 20 + floats], source, offsets, factors)
            add_rows(memory[20 : 20 + floats], source, offsets, factors)
            assert np.array_equal(memory, expected), (floats, rows)


def make_layer(
    images: int, height: int, width: int, channels: int, rows: int, out: int = 9
) -> tuple[Floats, Floats, ArgmaxIndices, Floats, SparseLists]:
    """Return a convolution's input, gradient, argmax indices, weights and scratch memory."""
    rng = np.random.default_rng(4)
    bordered = (images, 2 * height + rows - 1, 2 * width + rows - 1, channels)
    argmax = rng.integers(0, 5, (images, height, width, out), dtype=np.uint8)
    return (
        small_integers(5, *bordered),
        small_integers(6, images, height, width, out),
        argmax,
        small_integers(7, out, rows, rows * channels),
        SparseLists.allocate(4 * height * width, out),
    )


@pytest.mark.parametrize("sizes", SIZES)
def test_weight_and_image_gradients_match_reference(sizes: tuple[int, ...]) -> None:
    images, gradient, argmax, weights, lists = make_layer(*sizes)
    found, expected = weights.copy(), weights.copy()
    add_weight_gradient(images, gradient, argmax, found, lists)
    weight_gradient_reference(images, gradient, argmax, expected)
    assert np.array_equal(found, expected)
    found, expected = np.full_like(images, np.nan), np.full_like(images, np.nan)
    write_image_gradient(weights, gradient, argmax, found, lists)
    image_gradient_reference(weights, gradient, argmax, expected)
    assert np.array_equal(found, expected)


def test_nan_gradient_propagates_to_weights_and_images() -> None:
    images, gradient, argmax, weights, lists = make_layer(*SIZES[1])
    gradient[0, 1, 1, 3] = np.nan
    argmax[0, 1, 1, 3] = 2
    total, images_gradient = np.zeros_like(weights), np.zeros_like(images)
    add_weight_gradient(images, gradient, argmax, total, lists)
    write_image_gradient(weights, gradient, argmax, images_gradient, lists)
    assert np.isnan(total[3]).all()
    assert np.isfinite(np.delete(total, 3, axis=0)).all()
    assert np.isnan(images_gradient[0, 3:6, 2:5]).all()
    assert np.isnan(images_gradient).sum() == 3 * 3 * 5
