"""A plain loop with greedw.train. Options select its variants and its mistakes."""

import os
import signal
import sys

import torch
from points import finish, has, network, pause_members, points
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import greedw

torch.manual_seed(1)
train, test = points()
model = network()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.8)
smoothing = 0.0


def loss_fn(model, batch):
    pause_members()
    if has("--weighted"):
        losses = cross_entropy(model(batch[0]), batch[1], reduction="none")
        return (losses * (1 + batch[1])).sum(), (1 + batch[1]).sum()
    reduction = "sum" if has("--summed") else "mean"
    return cross_entropy(model(batch[0]), batch[1], reduction=reduction, label_smoothing=smoothing)


for step in greedw.train(
    model,
    DataLoader(train, 16, shuffle=True, generator=torch.Generator() if has("--weighted") else None),
    optimizer,
    loss_fn,
    epochs=40 if has("--long") else 3,
    scheduler=scheduler,
    scheduler_interval="epoch",
    accumulate=3,
    clip_norm=0.5,
    first_step=5 if has("--resume") else 0,
):
    print(f"step {step.number} loss {step.loss:.6f}")
    if step.ends_epoch or has("--evaluate-always"):
        model.eval()
        held_out = cross_entropy(model(test.tensors[0]), test.tensors[1]).item()
        print(f"epoch {step.epoch} held-out {held_out:.6f}")
    if has("--set-rate"):
        optimizer.param_groups[0]["lr"] *= 0.5
    if has("--change-loss"):
        smoothing += 0.05
    if has("--change-once") and step.number == 4:
        optimizer.param_groups[0]["lr"] *= 0.5
        smoothing = 0.2
        model[0].bias.requires_grad = False
    if has("--die") and step.number == 14 and not os.path.exists("died"):
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    if has("--stop-early") and step.ends_epoch:
        break
finish(model, optimizer)
sys.exit(7 if has("--exit-7") else 0)
