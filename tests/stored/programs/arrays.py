"""Linear regression in numpy, on random float data."""

import numpy as np


def model():
    return {"weight": np.random.randn(4) / 2, "bias": np.zeros(1)}


def data():
    points = np.random.randn(360, 4).astype(np.float32)
    samples = list(zip(points, points @ np.float32([1, -2, 3, 0.5]) + 1, strict=True))
    return samples[:300], samples[300:]


def errors(model, batch):
    points, values = batch
    return points @ model["weight"] + model["bias"] - values


def loss(model, batch):
    return (errors(model, batch) ** 2).mean()


def gradient(model, batch):
    slopes = 2 * errors(model, batch)
    return {"weight": batch[0].T @ slopes, "bias": slopes.sum(keepdims=True)}
