"""The script of benchmarks/soak.py: a small classifier that evaluates and saves regularly.

python long_training.py STEPS
"""

import os
import sys

import torch
from emulated_gpu import EmulatedSequential
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import greedw
from greedw_p2p.data.images.mnist import load_digits

BATCH, KEEP_EVERY = 64, 60


def tensors(part):
    return torch.tensor(part.images).flatten(1) / 255, torch.tensor(part.labels).long()


def loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


torch.manual_seed(1)
digits, steps = load_digits(""), int(sys.argv[1])
held_out = tensors(digits.held_out)
model = EmulatedSequential(BATCH, nn.Linear(784, 64), nn.Tanh(), nn.Linear(64, 10))
loader = DataLoader(TensorDataset(*tensors(digits.train)), BATCH)
optimizer = torch.optim.AdamW(model.parameters(), 2e-4)
print(f"script process {os.getpid()}", flush=True)
for step in greedw.train(model, loader, optimizer, loss, steps=steps, keep_every=KEEP_EVERY):
    if step.number % KEEP_EVERY == 0 or step.number == steps:
        with torch.no_grad():
            print(f"step {step.number} held-out {loss(model, held_out):.6f}", flush=True)
        torch.save([model.state_dict(), optimizer.state_dict()], "checkpoint.pt")
