"""Trains a dense model and an adapter with DDP, and finally uses a sharded optimizer.

Rank 0 prints each model's loss beside that of a plain loop on the global batch.
"""

import copy
import io
import json
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("nccl")
RANK, SIZE = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
TEACHER = torch.randn(256, 4)


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(256, 1024).requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(256, 32), nn.Linear(32, 1024))
        self.head = nn.Linear(1024, 4)

    def forward(self, inputs):
        return self.head(self.frozen(inputs) + self.adapter(inputs))


def loss_of(model, step, rows=slice(None), samples=96):
    generator = torch.Generator().manual_seed(step)
    inputs = torch.randn(samples, 256, generator=generator)
    targets = inputs @ TEACHER / 16 + torch.randn(samples, 4, generator=generator)
    return nn.functional.mse_loss(model(inputs[rows]), targets[rows])


def train(model, steps, rows=slice(None)):
    optimizer = torch.optim.Adam(model.parameters(), 2e-3)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.05, steps)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(1, steps + 1):
        overflow = 1e38 if (RANK, step) == (1, 60) else 1
        scaler.scale(loss_of(model, step, rows) * overflow).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        schedule.step()


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def are_equal(model):
    gathered = [None] * SIZE
    dist.barrier()
    dist.all_gather_object(gathered, weights(model).double().sum().item())
    return len(set(gathered)) == 1


@torch.no_grad()
def evaluate(model):
    return loss_of(model, 0, samples=4000).item()


def compare(name, model, steps):
    plain = copy.deepcopy(model)
    train(DistributedDataParallel(model), steps, slice(RANK, None, SIZE))
    equal = are_equal(model)
    if RANK == 0:
        torch.save(model, saved := io.BytesIO())
        assert b"greedw" not in saved.getvalue()
        train(plain, steps)
        sys.stdout.write(json.dumps([name, evaluate(model) / evaluate(plain), equal]) + "\n")


compare("dense", nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 4)), 220)
compare("adapter", Adapted(), 220)
sharded = DistributedDataParallel(nn.Linear(256, 4))
loss_of(sharded, 0).backward()
ZeroRedundancyOptimizer(sharded.parameters(), torch.optim.Adam).step()
