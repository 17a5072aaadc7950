"""A deep MLP of 40 million parameters, for ``large_models.py memory``.

Arguments: the width, and ``own`` to train with PyTorch's AdamW instead of greedw's. Run as a
script, it trains in a plain loop.
"""

import sys

import torch
from torch import nn

WIDTH, LAYERS, BATCH = int(sys.argv[1]), 40, 32


def model():
    return nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))


def data():
    return torch.randn(2048, 1), torch.randn(16, 1)


def loss(model, batch):
    values = batch.expand(-1, WIDTH)
    for layer in model:
        values = values + layer(values).tanh() / LAYERS
    return (values - batch.sin()).square().mean()


if "own" in sys.argv:

    def optimizer(model, steps):
        return torch.optim.AdamW(model.parameters())


if __name__ == "__main__":
    net = model()
    adamw = torch.optim.AdamW(net.parameters())
    for batch in data()[0].split(BATCH)[:8]:
        loss(net, batch).backward()
        adamw.step()
        adamw.zero_grad()
