"""Each machine's ~/.pace has its seconds per sample, and per optimizer step."""

import sys
from pathlib import Path

import torch
from fixed_measurements import fix_speeds, work
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import greedw


def pause(column, count=1):
    work(count * float((Path.home() / ".pace").read_text().split()[column]))


def loss(model, batch):
    pause(0, len(batch[0]))
    return nn.functional.mse_loss(model(batch[0]), batch[1])


class Optimizer(torch.optim.SGD):
    def step(self):
        pause(1)
        return super().step()


fix_speeds()
torch.manual_seed(0)
inputs = torch.randn(1200, 4)
loader = DataLoader(TensorDataset(inputs, inputs.sin()), 12)
model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
optimizer = Optimizer(model.parameters(), 0.01, momentum=0.9)
saved = {}
for step in greedw.train(model, loader, optimizer, loss, steps=600, keep_every=25):
    saved[f"loss {step.number}"] = step.loss
    if step.number % 25 == 0:
        saved[f"weights {step.number}"] = model[0].weight.detach().clone()
Path(sys.argv[1]).mkdir(exist_ok=True)
torch.save(saved | model.state_dict(), Path(sys.argv[1], "final.pt"))
