"""A two-layer network in plain numpy, with a hand-written gradient."""

import numpy as np
from digits import images


def model():
    return {
        "in": np.random.randn(784, 64) / 28,
        "in_bias": np.zeros(64),
        "out": np.random.randn(64, 10) / 8,
        "out_bias": np.zeros(10),
    }


def data():
    return [
        [(image / 255.0, label) for image, label in zip(*part, strict=True)] for part in images()
    ]


def forward(model, images):
    hidden = np.maximum(images @ model["in"] + model["in_bias"], 0)
    scores = hidden @ model["out"] + model["out_bias"]
    powers = np.exp(scores - scores.max(1, keepdims=True))
    return hidden, powers / powers.sum(1, keepdims=True)


def loss(model, batch):
    images, labels = batch
    return -np.log(forward(model, images)[1][np.arange(len(labels)), labels]).mean()


def gradient(model, batch):
    """Return the gradient of each array, summed over the batch."""
    images, labels = batch
    hidden, errors = forward(model, images)
    errors[np.arange(len(labels)), labels] -= 1
    back = errors @ model["out"].T * (hidden > 0)
    return {
        "in": images.T @ back, "in_bias": back.sum(0),
        "out": hidden.T @ errors, "out_bias": errors.sum(0),
    }  # fmt: skip


def correct(model, batch):
    images, labels = batch
    return forward(model, images)[1].argmax(1) == labels
