"""A loop that a job takes over: ``hand_over.py NAME EPOCHS`` saves its weights as NAME.npz.

Files in the directory ``$PAUSES`` control a run. With ``slow``, all steps are slow, and the
script's own ones much slower than a member's. A worker's set-up waits while a file has the name of
its state directory. With ``process``, the script has a thread of its own, and so gets no worker
thread, which would need no set-up.
"""

import os
import sys
import threading
import time
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset

import greedw

IS_MEMBER = "GREEDW_MEMBER" in os.environ
PAUSES = os.environ.get("PAUSES", os.devnull)


def loss_fn(model, batch):
    if os.path.exists(f"{PAUSES}/slow"):
        time.sleep(0.2 if IS_MEMBER else 1.0)
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


if not IS_MEMBER and os.path.exists(f"{PAUSES}/process"):
    timer = threading.Timer(3600, int)
    timer.daemon = True
    timer.start()
while IS_MEMBER and any(os.path.exists(f"{PAUSES}/{name}") for name in Path.cwd().parts[1:]):
    time.sleep(0.1)
torch.manual_seed(1)
table = torch.from_numpy(np.loadtxt("points.txt", np.float32))
loader = DataLoader(TensorDataset(table[:, :4], table[:, 4].long()), 10, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
optimizer = torch.optim.AdamW(model.parameters(), 0.003)
for step in greedw.train(model, loader, optimizer, loss_fn, epochs=int(sys.argv[2])):
    if step.ends_epoch:
        norm = model[0].weight.norm().item()
        print(f"epoch {step.epoch} loss {step.loss:.6f} norm {norm:.6f}", flush=True)  # noqa: T201
np.savez(sys.argv[1], **{key: value.numpy() for key, value in model.state_dict().items()})
