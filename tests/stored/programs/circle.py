"""A PyTorch classifier without batch normalization, which would prevent overlapped local steps."""

import torch
from torch import nn


def model():
    return nn.Sequential(nn.Linear(2, 48), nn.ReLU(), nn.Linear(48, 48), nn.Linear(48, 2))


def data():
    points = torch.rand(1400, 2) * 2 - 1
    samples = list(zip(points, (points.norm(dim=1) < 0.8).long(), strict=True))
    return samples[:1200], samples[1200:]


def loss(model, batch):
    points, labels = batch
    return nn.functional.cross_entropy(model(points), labels)
