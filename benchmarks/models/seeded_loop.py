"""A plain PyTorch loop on ``digits.npz``. Its arguments are the seed and the number of epochs."""

import sys

import numpy as np
import torch
from torch import nn


def main(seed: int, epochs: int) -> None:
    """Train a small CNN, and save its weights and its last loss."""
    torch.manual_seed(seed)
    digits = np.load("digits.npz")
    images = torch.tensor(digits["images"]).reshape(-1, 1, 28, 28) / 255
    labels = torch.tensor(digits["labels"]).long()
    model = nn.Sequential(
        *(nn.Conv2d(1, 16, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(800, 10)),
    )
    optimizer = torch.optim.Adam(model.parameters())
    loss = torch.zeros(())
    for _ in range(epochs):
        for batch in torch.randperm(len(labels)).split(64):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(images[batch]), labels[batch])
            loss.backward()
            optimizer.step()
    torch.save(model.state_dict(), f"model-{seed}.pt")
    np.save(f"loss-{seed}.npy", loss.item())


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
