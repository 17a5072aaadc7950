"""A PyTorch classifier without batch normalization, which would prevent overlapped local steps."""

import time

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
    # Local SGD splits each batch, so it gains nothing unless a step's time depends on its samples.
    end_s = time.thread_time() + 0.002 * len(points)
    while time.thread_time() < end_s:
        pass
    return nn.functional.cross_entropy(model(points), labels)
