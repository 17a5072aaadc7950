"""An MLP for handwritten digits with 10 million parameters (40 MB per round)."""

from digits_cnn import correct, data, loss
from torch import nn

__all__ = ["correct", "data", "loss", "model"]


def model() -> nn.Module:
    """Return the network."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(784, 2700),
        nn.ReLU(),
        nn.Linear(2700, 2900),
        nn.ReLU(),
        nn.Linear(2900, 10),
    )
