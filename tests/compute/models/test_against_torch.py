"""Losses and gradients match PyTorch's. Skipped if PyTorch is not installed."""

import math
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from greedw_cli.measuring.text_steps import torch_hidden, torch_text_cnn
from greedw_cli.measuring.torch_models import torch_model
from greedw_p2p.compute.models import mnist_2nn, mnist_cnn
from greedw_p2p.compute.models.text_cnn import HIDDEN, WIDTHS, TextCnn, Texts
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.dropout import drop_half
from greedw_p2p.kernels.time_pooling import Spans
from greedw_p2p.loading.registry import open_model

from .text_reference import SETTINGS, gradient_arrays, named, parameters

torch: Any = pytest.importorskip("torch", reason="PyTorch is not installed")

SAMPLES = 20


def mnist_in_torch_layout(kind: str, vector: Floats) -> list[NDArray[np.float32]]:
    """Return parameters or gradients in the shapes and the order of PyTorch's layers."""
    if kind == MNIST_2NN:
        small = mnist_2nn.arrays_of(vector)
        return [small.w1.T, small.b1, small.w2.T, small.b2, small.w3.T, small.b3]
    large = mnist_cnn.arrays_of(vector)
    return [
        large.w1.transpose(2, 0, 1)[:, None],
        large.b1,
        large.w2.transpose(0, 3, 1, 2),
        large.b2,
        # PyTorch orders the features by channel first.
        large.w3.reshape(7, 7, 64, 512).transpose(3, 2, 0, 1).reshape(512, -1),
        large.b3,
        large.w4.T,
        large.b4,
    ]


@pytest.mark.parametrize("kind", [MNIST_2NN, MNIST_CNN])
def test_mnist_loss_and_gradient_match_pytorch(kind: str) -> None:
    rng, model = np.random.default_rng(1), open_model(kind)
    inputs = rng.random((SAMPLES, 784), np.float32)
    labels = rng.integers(0, 10, SAMPLES, dtype=np.uint8)
    parameters, gradient = (aligned_floats(sum(model.buckets)) for _ in "pg")
    model.initial_parameters(1, parameters)
    score = model.gradient(parameters, inputs, labels, gradient, ready=lambda _: None)

    theirs = torch_model(kind).double()
    with torch.no_grad():
        for own, other in zip(
            mnist_in_torch_layout(kind, parameters), theirs.parameters(), strict=True
        ):
            other.copy_(torch.from_numpy(own.astype(np.float64)))
    images = torch.from_numpy(inputs.astype(np.float64))
    outputs = theirs(images.reshape(-1, 1, 28, 28) if kind == MNIST_CNN else images)
    targets = torch.from_numpy(labels.astype(np.int64))
    loss = torch.nn.functional.cross_entropy(outputs, targets, reduction="sum")
    loss.backward()
    assert math.isclose(score.loss_sum, loss.item(), rel_tol=1e-5)
    for found, other in zip(
        mnist_in_torch_layout(kind, gradient), theirs.parameters(), strict=True
    ):
        expected = other.grad.numpy()
        scale = float(np.abs(expected).max())
        np.testing.assert_allclose(found, expected, rtol=0, atol=5e-6 * scale)


def test_text_cnn_loss_and_gradient_match_pytorch() -> None:
    words, rng = 20, np.random.default_rng(1)
    tokens = rng.integers(1, SETTINGS.touched, SAMPLES * words, dtype=np.int32)
    labels = rng.integers(0, SETTINGS.classes, SAMPLES, dtype=np.uint8)
    firsts = np.arange(0, len(tokens), words, dtype=np.int32)
    keys = rng.integers(0, 2**62, SAMPLES).astype(np.uint64)
    # Row k of the gradient belongs to token k.
    texts = Texts(tokens, Spans(firsts, firsts + np.int32(words)), tokens, keys)
    weights, model = parameters(1), TextCnn(SETTINGS, SAMPLES)
    gradient = aligned_floats(sum(model.buckets))
    score = model.gradient(weights, texts, labels, gradient, ready=lambda _: None)
    kept = np.ones((SAMPLES, HIDDEN), np.float32)
    drop_half(kept, keys)

    sizes = SETTINGS.vocabulary, SETTINGS.dimension, SETTINGS.classes
    embedding, filters, last = (part.double() for part in torch_text_cnn(*sizes))
    own = named(weights)
    theirs = {"embedding": embedding.weight, "w": last.weight, "b": last.bias}
    for width, one in zip(WIDTHS, filters, strict=True):
        theirs |= {f"w{width}": one.weight, f"b{width}": one.bias}
    with torch.no_grad():
        for name, other in theirs.items():
            other.copy_(
                torch.from_numpy(text_cnn_in_torch_layout(name, own[name]).astype(np.float64))
            )
    batch = torch.from_numpy(tokens.reshape(SAMPLES, words).astype(np.int64))
    hidden = torch_hidden(embedding, filters, batch) * torch.from_numpy(kept)
    targets = torch.from_numpy(labels.astype(np.int64))
    loss = torch.nn.functional.cross_entropy(last(hidden), targets, reduction="sum")
    loss.backward()
    assert math.isclose(score.loss_sum, loss.item(), rel_tol=1e-5)
    for name, found in gradient_arrays(gradient).items():
        expected = (
            theirs[name].grad.to_dense().numpy()[: len(found) if name == "embedding" else None]
        )
        scale = float(np.abs(expected).max())
        np.testing.assert_allclose(
            text_cnn_in_torch_layout(name, found), expected, rtol=0, atol=5e-6 * scale, err_msg=name
        )


def text_cnn_in_torch_layout(name: str, array: Floats) -> Floats:
    """Return an array of TextCNN in the shape of PyTorch's layer."""
    if name == "w":
        return array.T
    if name.startswith("w"):
        return array.reshape(len(array), -1, SETTINGS.dimension).transpose(0, 2, 1)
    return array
