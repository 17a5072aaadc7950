"""A PyTorch classifier with batch normalisation, a constant float buffer and a frozen layer."""

import torch
from torch import nn


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("scale", torch.tensor([2.0, 0.5]))
        self.frozen = nn.Linear(2, 8).requires_grad_(requires_grad=False)
        self.head = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))

    def forward(self, points):
        return self.head(self.frozen(points * self.scale))


def model():
    return Classifier()


def data():
    points = torch.rand(360, 2) * 2 - 1
    samples = list(zip(points, (points.norm(dim=1) < 0.8).long(), strict=True))
    return samples[:300], samples[300:]


def loss(model, batch):
    points, labels = batch
    return nn.functional.cross_entropy(model(points), labels)
