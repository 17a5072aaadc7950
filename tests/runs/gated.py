"""A plain loop that a test advances. Its arguments are a name and the learning rate.

The script passes an epoch only if the file NAME in the directory GATES allows it. It saves the
weights of every epoch in the directory NAME.
"""

import os
import sys
import time
from pathlib import Path

import torch

import greedw

EPOCHS = 40
NAME, GATES = sys.argv[1], os.environ.get("GATES")


def pass_gate(epoch):
    while GATES and (allowed := Path(GATES, NAME).read_text()) != "open":
        if allowed == "fail":
            raise OSError("the evaluation has failed")
        if epoch <= int(allowed or 0):
            return
        time.sleep(0.02)


def loss(model, batch):
    return (model(batch) - batch.flip(1)).square().mean()


torch.manual_seed(0)
model = torch.nn.Linear(256, 256)
optimizer = torch.optim.SGD(model.parameters(), float(sys.argv[2]), momentum=0.9)
loader = torch.utils.data.DataLoader(torch.randn(48, 256), 16)
Path(NAME).mkdir(exist_ok=True)
losses = []
for step in greedw.train(model, loader, optimizer, loss, epochs=EPOCHS):
    losses.append(step.loss)
    if step.number == 2 and "--debug" in sys.argv:
        breakpoint()
    if step.ends_epoch:
        pass_gate(step.epoch)
        torch.save(model.bias, f"{NAME}/{step.epoch}.pt")
pass_gate(EPOCHS + 1)
torch.save([model.weight, losses, step.epoch], f"{NAME}/final.pt")
