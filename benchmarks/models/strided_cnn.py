"""A CNN with batch normalization and 0.03 million parameters, for the bundled digits."""

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from greedw_p2p.data.images.mnist import load_digits


def model():
    return nn.Sequential(
        nn.Conv2d(1, 16, 5, 2, 2), nn.BatchNorm2d(16), nn.ReLU(),
        nn.Conv2d(16, 32, 3, 2, 1), nn.BatchNorm2d(32), nn.ReLU(),
        nn.Conv2d(32, 64, 3, 2, 1), nn.BatchNorm2d(64), nn.ReLU(),
        nn.Flatten(), nn.Linear(64 * 4 * 4, 10),
    )  # fmt: skip


def data():
    digits = load_digits("")
    train, held_out = (
        TensorDataset(
            torch.from_numpy(part.images.copy()).reshape(-1, 1, 28, 28) / 255,
            torch.from_numpy(part.labels.copy()).long(),
        )
        for part in (digits.train, digits.held_out)
    )
    return train, held_out


def loss(model, batch):
    images, labels = batch
    return cross_entropy(model(images), labels)
