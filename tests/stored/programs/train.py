"""A plain loop that reads a data file: ``train.py NAME EPOCHS`` saves its weights as NAME.npz.

Files in the directory ``$PAUSES`` delay a run: NAME.job slows its job down, and NAME.script blocks
the script in its second epoch.
"""

import os
import sys
import time

import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset

import greedw

name, epochs = sys.argv[1], int(sys.argv[2])
pause = os.path.join(os.environ.get("PAUSES", os.devnull), name)
torch.manual_seed(1)
table = torch.from_numpy(np.loadtxt("points.txt", np.float32))
loader = DataLoader(TensorDataset(table[:, :4], table[:, 4].long()), 10, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)


def loss_fn(model, batch):
    if os.path.exists(f"{pause}.job"):
        time.sleep(0.3)
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


for step in greedw.train(model, loader, optimizer, loss_fn, epochs=epochs):
    while step.epoch == 2 and os.path.exists(f"{pause}.script"):
        time.sleep(0.1)
    if step.ends_epoch:
        norm = model[0].weight.norm().item()
        print(f"epoch {step.epoch} loss {step.loss:.6f} norm {norm:.6f}", flush=True)  # noqa: T201
np.savez(name, **{key: value.numpy() for key, value in model.state_dict().items()})
