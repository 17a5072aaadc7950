"""Data and a model for the samples, and the record of their results."""

import json
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn


def points(count=96, seed=0):
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > inputs[:, 1]).long())


def network(*middle, outputs=2):
    return nn.Sequential(nn.Linear(8, 24), nn.Tanh(), *middle, nn.Linear(24, outputs))


def numbers(tensors):
    return [number for one in tensors for number in one.detach().cpu().double().flatten().tolist()]


def record(name, result):
    """Write the list of all ranks' results to NAME.json."""
    results = [None] * dist.get_world_size()
    dist.all_gather_object(results, result)
    if dist.get_rank() == 0:
        Path(f"{name}.json").write_text(json.dumps(results))
