"""A numpy-only program with very fast rounds."""

TINY = """
import numpy as np

def model():
    return {"weights": np.zeros(6), "bias": np.zeros(1)}

def data():
    rows = [(row, row.sum() > 0) for row in np.random.randn(340, 6)]
    return rows[:300], rows[300:]

def scores(model, rows):
    return 1 / (1 + np.exp(-(rows @ model["weights"] + model["bias"])))

def loss(model, batch):
    found = np.clip(scores(model, batch[0]), 1e-6, 1 - 1e-6)
    return -np.where(batch[1], np.log(found), np.log(1 - found)).mean()

def gradient(model, batch):
    errors = scores(model, batch[0]) - batch[1]
    return {"weights": errors @ batch[0], "bias": errors.sum(keepdims=True)}
"""
