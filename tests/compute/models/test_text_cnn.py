import math

import msgspec
import numpy as np
import pytest

from greedw_p2p.compute.models.layout import Layout
from greedw_p2p.compute.models.text_cnn import NORM_MAX, TextCnn, Texts, shapes_of
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from tests.compute.jobs.conftest import ignore_bucket

from .text_reference import SETTINGS, batch, gradient_arrays, named, parameters, reference

LENGTHS = [7, 1, 30, 12, 3]


def test_reference_gradient_matches_finite_differences() -> None:
    texts, labels, _ = batch(1, LENGTHS)
    arrays = {name: array.astype(np.float64) for name, array in named(parameters(1)).items()}
    _, gradients = reference(arrays, texts, labels)
    rng, step = np.random.default_rng(2), 1e-7
    for name, array in arrays.items():
        direction = rng.standard_normal(array.shape)
        if name == "embedding":
            direction[0] = 0
        high, low = (
            reference(arrays | {name: array + sign * step * direction}, texts, labels)[0]
            for sign in (1, -1)
        )
        expected = float((gradients[name] * direction).sum())
        assert math.isclose((high - low) / (2 * step), expected, rel_tol=1e-5)


@pytest.mark.parametrize("dimension", [4, 12, 100])
@pytest.mark.parametrize("lengths", [[1], LENGTHS, [30] * 20])
def test_loss_and_gradient_match_reference(lengths: list[int], dimension: int) -> None:
    settings = msgspec.structs.replace(SETTINGS, dimension=dimension)
    texts, labels, touched = batch(len(lengths), lengths, settings)
    weights, model = parameters(4, settings), TextCnn(settings, 20)
    gradient = aligned_floats(sum(model.buckets))
    gradient[...] = np.nan
    score = model.gradient(weights, texts, labels, gradient, ready=ignore_bucket)
    loss_sum, expected = reference(named(weights, settings), texts, labels)
    assert math.isclose(score.loss_sum, loss_sum, rel_tol=1e-5)
    assert np.isfinite(gradient).all()
    expected["embedding"] = expected["embedding"][touched]
    for name, found in gradient_arrays(gradient, settings).items():
        scale = float(np.abs(expected[name]).max())
        np.testing.assert_allclose(found, expected[name], rtol=0, atol=5e-6 * scale, err_msg=name)


def test_gradient_of_text_does_not_depend_on_rest_of_batch() -> None:
    texts, labels, _ = batch(1, LENGTHS)
    model, weights = TextCnn(SETTINGS, 8), parameters(1)
    whole, total, part = (aligned_floats(sum(model.buckets)) for _ in range(3))
    model.gradient(weights, texts, labels, whole, ready=ignore_bucket)
    for text in range(len(labels)):
        one = slice(text, text + 1)
        spans = type(texts.spans)(texts.spans.firsts[one], texts.spans.stops[one])
        alone = Texts(texts.tokens, spans, texts.rows, texts.keys[one])
        target = part if text else total
        model.gradient(weights, alone, labels[one], target, ready=ignore_bucket)
        if text:
            total += part
    np.testing.assert_allclose(total, whole, rtol=0, atol=3e-6 * float(np.abs(whole).max()))


def test_accumulate_adds_to_existing_gradient() -> None:
    model, weights = TextCnn(SETTINGS, 8), parameters(1)
    first, second, total = (aligned_floats(sum(model.buckets)) for _ in range(3))
    (texts, labels, _), (others, their_labels, _) = batch(1, LENGTHS), batch(2, [9, 9])
    model.gradient(weights, texts, labels, first, ready=ignore_bucket)
    model.gradient(weights, others, their_labels, second, ready=ignore_bucket)
    model.gradient(weights, texts, labels, total, ready=ignore_bucket)
    model.gradient(weights, others, their_labels, total, ready=ignore_bucket, accumulate=True)
    np.testing.assert_allclose(total, first + second, rtol=0, atol=1e-5)


@pytest.mark.parametrize("touched", [0, SETTINGS.touched])
def test_buckets_are_announced_in_order_when_final(touched: int) -> None:
    settings = msgspec.structs.replace(SETTINGS, touched=touched)
    texts, labels, _ = batch(1, LENGTHS, settings)
    model = TextCnn(settings, 8)
    gradient, seen = aligned_floats(sum(model.buckets)), list[bytes]()
    ends = np.cumsum([0, *model.buckets]).tolist()

    def ready(bucket: int) -> None:
        assert bucket == len(seen)
        seen.append(gradient[ends[bucket] : ends[bucket + 1]].tobytes())

    model.gradient(parameters(1), texts, labels, gradient, ready=ready)
    assert len(seen) == len(model.buckets) == (5 if touched else 4)
    assert b"".join(seen) == gradient.tobytes()


def test_scoring_applies_no_dropout() -> None:
    texts, labels, _ = batch(1, LENGTHS)
    model, weights = TextCnn(SETTINGS, 8), parameters(1)
    without_keys = Texts(texts.tokens, texts.spans, texts.rows[:0], texts.keys[:0])
    scored = model.score(weights, without_keys, labels)
    trained = model.gradient(
        weights, texts, labels, aligned_floats(sum(model.buckets)), ready=ignore_bucket
    )
    assert scored.loss_sum != trained.loss_sum
    assert scored == model.score(weights, texts, labels)


@pytest.mark.parametrize("name", ["w", "b", "w5", "b5", "w3", "b3", "embedding"])
def test_nan_parameter_propagates_to_loss(name: str) -> None:
    texts, labels, touched = batch(1, [30] * 8)
    weights, model = parameters(1), TextCnn(SETTINGS, 8)
    array = named(weights)[name]
    if name == "embedding":
        array[touched[0]] = np.nan
    else:
        array[...] = np.nan
    gradient = aligned_floats(sum(model.buckets))
    score = model.gradient(weights, texts, labels, gradient, ready=ignore_bucket)
    assert np.isnan(score.loss_sum)
    assert np.isnan(gradient_arrays(gradient)["w"]).any()


def test_only_class_weights_above_max_norm_are_rescaled() -> None:
    weights, model = parameters(1), TextCnn(SETTINGS, 8)
    matrix = named(weights)["w"]
    matrix[:, 1] *= 100
    before = weights.copy()
    model.constrain(weights)
    assert math.isclose(float(np.linalg.norm(matrix[:, 1])), NORM_MAX, rel_tol=1e-6)
    matrix[:, 1] = named(before)["w"][:, 1]
    is_short = np.linalg.norm(named(before)["w"], axis=0) <= NORM_MAX
    assert (matrix[:, is_short] == named(before)["w"][:, is_short]).all()


def test_initial_parameters_zero_padding_row_and_use_given_embeddings() -> None:
    def begin(embedding: Floats) -> None:
        embedding[:3] = 7

    vector = aligned_floats(Layout(shapes_of(SETTINGS)).elements)
    TextCnn(SETTINGS, 1, begin).initial_parameters(1, vector)
    arrays = named(vector)
    assert not arrays["embedding"][0].any()
    assert (arrays["embedding"][1:3] == 7).all()
    assert 0 < np.abs(arrays["embedding"][3:]).max() <= 0.05
    assert not arrays["b4"].any()
