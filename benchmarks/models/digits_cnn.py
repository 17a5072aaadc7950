"""A CNN for handwritten digits with 0.4 million parameters (1.6 MB per round)."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset, TensorDataset

from greedw_p2p.data.images.mnist import load_digits


def model() -> nn.Module:
    """Return the network."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(32 * 7 * 7, 256),
        nn.ReLU(),
        nn.Linear(256, 10),
    )


def data() -> tuple[Dataset, Dataset]:
    """Return greedw's embedded digits."""
    digits = load_digits("")
    train, held_out = (
        TensorDataset(
            torch.from_numpy(part.images.copy()).reshape(-1, 1, 28, 28) / 255,
            torch.from_numpy(part.labels.copy()).long(),
        )
        for part in (digits.train, digits.held_out)
    )
    return train, held_out


def loss(model: nn.Module, batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
    """Return the mean loss of the batch."""
    images, labels = batch
    return cross_entropy(model(images), labels)


def correct(model: nn.Module, batch: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
    """Return the number of correctly classified samples."""
    images, labels = batch
    return (model(images).argmax(1) == labels).sum()
