"""The data and the reporting that the sample scripts share."""

import os
import sys
import time

import torch
from torch.utils.data import TensorDataset


def has(option):
    return option in sys.argv[2:]


def points():
    """Return a training set whose last batch is short, and a held-out set."""
    table = torch.tensor([[float(x) for x in line.split()] for line in open("data/points.txt")])
    inputs, labels = table[:, :4], table[:, 4].long()
    return TensorDataset(inputs[:150], labels[:150]), TensorDataset(inputs[150:], labels[150:])


def network():
    middle = [torch.nn.BatchNorm1d(8)] if has("--norm") else []
    return torch.nn.Sequential(
        torch.nn.Linear(4, 8, bias=not middle), *middle, torch.nn.Tanh(), torch.nn.Linear(8, 2)
    )


def pause_members():
    """Slow the members down for as long as the file in PAUSE_FILE exists."""
    if os.environ.get("GREEDW_MEMBER") and os.path.exists(os.environ.get("PAUSE_FILE", "")):
        time.sleep(0.05)


def finish(model, optimizer):
    """Save the trained values in the directory that the first argument names."""
    os.makedirs(sys.argv[1], exist_ok=True)
    moments = {
        f"{number}.{name}": value
        for number, state in optimizer.state_dict()["state"].items()
        for name, value in state.items()
    }
    torch.save(model.state_dict() | moments, f"{sys.argv[1]}/final.pt")
