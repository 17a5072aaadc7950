import math
import tracemalloc
from typing import Any

import numpy as np
import pytest
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

from greedw_p2p.compute.models.mnist_cnn import (
    BUCKETS,
    ELEMENTS,
    SHAPES,
    MnistCnn,
    arrays_of,
)
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.softmax import Labels
from greedw_p2p.limits import KIB
from tests.compute.jobs.conftest import ignore_bucket

Doubles = NDArray[np.float64]
NAMES = [name for name, _ in SHAPES]
SAMPLES_MAX = 9


@pytest.fixture(scope="module")
def model() -> MnistCnn:
    return MnistCnn(SAMPLES_MAX)


@pytest.fixture(scope="module")
def parameters(model: MnistCnn) -> Floats:
    vector = aligned_floats(ELEMENTS)
    model.initial_parameters(1, vector)
    rng, arrays = np.random.default_rng(2), arrays_of(vector)
    for bias in (arrays.b1, arrays.b2, arrays.b3, arrays.b4):
        bias[...] = rng.standard_normal(bias.shape) * 0.1
    return vector


def batch(seed: int, samples: int) -> tuple[Floats, Labels]:
    rng = np.random.default_rng(seed)
    return rng.random((samples, 784), np.float32), rng.integers(0, 10, samples, dtype=np.uint8)


def bordered(images: Doubles) -> Doubles:
    return np.pad(images, ((0, 0), (2, 2), (2, 2), (0, 0)))


def layer_of(images: Doubles, weights: Doubles, bias: Doubles) -> tuple[Doubles, Doubles]:
    """Apply convolution, ReLU and pooling. Also return the unpooled mask of the maxima."""
    windows = sliding_window_view(bordered(images), (5, 5), axis=(1, 2))
    values = np.maximum(np.einsum("nyxiab,oabi->nyxo", windows, weights, optimize=True) + bias, 0)
    count, height, width, channels = values.shape
    squares = values.reshape(count, height // 2, 2, width // 2, 2, channels)
    pooled = squares.max(axis=(2, 4))
    max_mask = (squares == pooled[:, :, None, :, None]) & (squares > 0)
    return pooled, max_mask.reshape(values.shape).astype(np.float64)


def layer_gradients(
    images: Doubles, weights: Doubles, max_mask: Doubles, gradient: Doubles
) -> tuple[Doubles, Doubles, Doubles]:
    """Return the gradients of the weights, the bias and the images."""
    spread = gradient.repeat(2, axis=1).repeat(2, axis=2) * max_mask
    windows = sliding_window_view(bordered(images), (5, 5), axis=(1, 2))
    of_weights = np.einsum("nyxiab,nyxo->oabi", windows, spread, optimize=True)
    # The gradient of a convolution's input is a convolution with the flipped kernel.
    windows = sliding_window_view(bordered(spread), (5, 5), axis=(1, 2))
    of_images = np.einsum("nyxoab,oabi->nyxi", windows, weights[:, ::-1, ::-1], optimize=True)
    return of_weights, spread.sum(axis=(0, 1, 2)), of_images


def doubles_of(vector: Floats) -> dict[str, Doubles]:
    return {name: getattr(arrays_of(vector), name).astype(np.float64) for name in NAMES}


def reference(
    arrays: dict[str, Doubles], inputs: NDArray[Any], labels: Labels
) -> tuple[float, dict[str, Doubles]]:
    """Run a textbook float64 model. Return the summed loss and the gradients."""
    images = inputs.astype(np.float64).reshape(-1, 28, 28, 1)
    w1 = arrays["w1"].transpose(2, 0, 1)[..., None]
    pooled1, max_mask1 = layer_of(images, w1, arrays["b1"])
    pooled2, max_mask2 = layer_of(pooled1, arrays["w2"], arrays["b2"])
    features = pooled2.reshape(len(images), -1)
    hidden = np.maximum(features @ arrays["w3"] + arrays["b3"], 0)
    logits = hidden @ arrays["w4"] + arrays["b4"]
    log_probability = logits - np.log(np.exp(logits).sum(axis=1, keepdims=True))
    rows = np.arange(len(images))
    d4 = np.exp(log_probability)
    d4[rows, labels] -= 1
    d3 = (d4 @ arrays["w4"].T) * (hidden > 0)
    d2 = (d3 @ arrays["w3"].T).reshape(pooled2.shape)
    of_w2, of_b2, d1 = layer_gradients(pooled1, arrays["w2"], max_mask2, d2)
    of_w1, of_b1, _ = layer_gradients(images, w1, max_mask1, d1)
    return -float(log_probability[rows, labels].sum()), {
        "w4": hidden.T @ d4,
        "b4": d4.sum(axis=0),
        "w3": features.T @ d3,
        "b3": d3.sum(axis=0),
        "w2": of_w2,
        "b2": of_b2,
        "w1": of_w1[..., 0].transpose(1, 2, 0),
        "b1": of_b1,
    }


def test_reference_gradient_matches_finite_differences(parameters: Floats) -> None:
    inputs, labels = batch(3, 2)
    arrays = doubles_of(parameters)
    _, gradients = reference(arrays, inputs, labels)
    rng = np.random.default_rng(4)
    step = 1e-7  # small enough that no argmax changes and no ReLU switches
    for name in NAMES:
        # A random direction per array tests all its elements in two evaluations.
        direction = rng.standard_normal(arrays[name].shape)
        high = reference({**arrays, name: arrays[name] + step * direction}, inputs, labels)[0]
        low = reference({**arrays, name: arrays[name] - step * direction}, inputs, labels)[0]
        expected = float((gradients[name] * direction).sum())
        assert math.isclose((high - low) / (2 * step), expected, rel_tol=1e-4), name


@pytest.mark.slow_variants
@pytest.mark.parametrize("samples", range(1, SAMPLES_MAX + 1))
def test_loss_and_gradient_match_reference(
    model: MnistCnn, parameters: Floats, samples: int
) -> None:
    inputs, labels = batch(samples, samples)
    gradient = aligned_floats(ELEMENTS)
    gradient[...] = np.nan
    score = model.gradient(parameters, inputs, labels, gradient, ready=ignore_bucket)
    loss_sum, expected = reference(doubles_of(parameters), inputs, labels)
    assert math.isclose(score.loss_sum, loss_sum, rel_tol=1e-5)
    for name in NAMES:
        found = getattr(arrays_of(gradient), name)
        scale = float(np.abs(expected[name]).max())
        np.testing.assert_allclose(found, expected[name], rtol=0, atol=5e-6 * scale, err_msg=name)


def test_accumulate_adds_to_existing_gradient(model: MnistCnn, parameters: Floats) -> None:
    parts, total = [aligned_floats(ELEMENTS) for _ in range(2)], aligned_floats(ELEMENTS)
    batches = batch(2, 7), batch(3, 2)
    for part, samples in zip(parts, batches, strict=True):
        model.gradient(parameters, *samples, part, ready=ignore_bucket)
    for number, samples in enumerate(batches):
        model.gradient(parameters, *samples, total, ready=ignore_bucket, accumulate=number > 0)
    for name in NAMES:
        found, first, second = (getattr(arrays_of(vector), name) for vector in (total, *parts))
        scale = float(np.abs(found).max())
        np.testing.assert_allclose(found, first + second, rtol=0, atol=3e-6 * scale)


@pytest.mark.parametrize("accumulate", [False, True])
def test_buckets_are_announced_in_order_when_final(parameters: Floats, accumulate: bool) -> None:
    model = MnistCnn(5)
    gradient = aligned_floats(ELEMENTS)
    gradient[...] = 0
    offsets = [sum(BUCKETS[:bucket]) for bucket in range(len(BUCKETS) + 1)]
    seen: list[tuple[int, bytes]] = []

    def ready(bucket: int) -> None:
        seen.append((bucket, gradient[offsets[bucket] : offsets[bucket + 1]].tobytes()))

    model.gradient(parameters, *batch(2, 5), gradient, ready=ready, accumulate=accumulate)
    assert tuple(bucket for bucket, _ in seen) == tuple(range(len(BUCKETS)))
    assert b"".join(content for _, content in sorted(seen)) == gradient.tobytes()
    same = aligned_floats(ELEMENTS)
    MnistCnn(5).gradient(parameters, *batch(2, 5), same, ready=ignore_bucket)
    assert (same == gradient).all()


def test_layout_holds_1663370_parameters_in_cache_aligned_arrays() -> None:
    vector = aligned_floats(ELEMENTS)
    vector[...] = 0
    for name in NAMES:
        array = getattr(arrays_of(vector), name)
        array += 1
        assert array.ctypes.data % 64 == 0
    assert vector.sum(dtype=np.int64) == 1_663_370
    assert vector.max() == 1


def test_padding_is_zero_in_parameters_and_gradients(model: MnistCnn, parameters: Floats) -> None:
    gradient = aligned_floats(ELEMENTS)
    gradient[...] = np.nan
    model.gradient(parameters, *batch(1, 2), gradient, ready=ignore_bucket)
    for vector in (parameters.copy(), gradient):
        assert np.isfinite(vector).all()
        for name in NAMES:
            getattr(arrays_of(vector), name)[...] = 0
        assert not vector.any()


@pytest.mark.parametrize("name", NAMES)
def test_nan_parameter_propagates_to_loss_and_gradient(
    model: MnistCnn, parameters: Floats, name: str
) -> None:
    with_nan, gradient = parameters.copy(), aligned_floats(ELEMENTS)
    getattr(arrays_of(with_nan), name).flat[0] = np.nan
    score = model.gradient(with_nan, *batch(1, 2), gradient, ready=ignore_bucket)
    assert np.isnan(score.loss_sum)
    assert score.correct == 0
    assert np.isnan(arrays_of(gradient).b4).any()


def test_score_matches_gradient_pass(model: MnistCnn, parameters: Floats) -> None:
    samples, gradient = batch(1, 6), aligned_floats(ELEMENTS)
    trained = model.gradient(parameters, *samples, gradient, ready=ignore_bucket)
    assert model.score(parameters, *samples) == trained


def test_a_step_allocates_nothing_large(model: MnistCnn, parameters: Floats) -> None:
    samples, gradient = batch(1, SAMPLES_MAX), aligned_floats(ELEMENTS)
    model.gradient(parameters, *samples, gradient, ready=ignore_bucket)
    tracemalloc.start()
    try:
        model.gradient(parameters, *samples, gradient, ready=ignore_bucket)
        assert tracemalloc.get_traced_memory()[1] < 32 * KIB
    finally:
        tracemalloc.stop()
