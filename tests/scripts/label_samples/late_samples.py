"""A plain loop whose rare samples follow 640 ordinary ones. An argument selects the loss."""

import sys

import torch
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy

import greedw

NAME, ORDINARY = sys.argv[2], 640
torch.manual_seed(1)
points = torch.randn(ORDINARY + 39, 4)
classes = points[:, :3].argmax(1)
is_rare = torch.arange(len(points)) >= ORDINARY
is_rare[ORDINARY + 3 :: 7] = is_rare[ORDINARY + 24 : ORDINARY + 28] = False
labels = classes.masked_fill(is_rare, 9 if NAME.startswith("own index") else -100)
samples = list(zip(points, labels if "index" in NAME else classes, ~is_rare, strict=True))
model = torch.nn.Linear(4, 3)


def loss_fn(model, batch):
    inputs, labels, mask = batch
    logits = model(inputs)
    spread = logits.square().mean()
    match NAME:
        case "default index, two terms":
            return cross_entropy(logits, labels) + spread
        case "own index":
            return cross_entropy(logits, labels, ignore_index=9)
        case "own index, two terms":
            return cross_entropy(logits, labels, ignore_index=9) + spread
    return binary_cross_entropy_with_logits(logits[:, :1].squeeze(), mask.float())


loader = torch.utils.data.DataLoader(samples, 8)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
steps = greedw.train(model, loader, optimizer, loss_fn, epochs=1, accumulate=3)
losses = [step.loss for step in steps]
