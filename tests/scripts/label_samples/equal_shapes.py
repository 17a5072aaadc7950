"""A plain loop with steps of three batches of four sequences. An argument selects a variant."""

import sys

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

import greedw

NAME, SAMPLES, BATCH, LENGTH = sys.argv[2], 186, 4, 3
torch.manual_seed(1)
points = torch.randn(SAMPLES, LENGTH, 4)
labels = points[:, 0, :3].argmax(1)
if NAME == "late unlabeled sample":
    labels[161] = -100  # the analysis ends earlier
samples = [
    {"points": points[n], "label": labels[n], "task": n % 3, "name": f"sample {n}"}
    for n in range(SAMPLES)
]
model = torch.nn.Linear(4, 3)
torch.passes, torch.is_training = [], False  # the test reads and sets them


def collate(some):
    return {
        "points": pad_sequence([one["points"] for one in some], batch_first=True),
        "labels": torch.stack([one["label"] for one in some]),
        "tasks": torch.tensor([one["task"] for one in some]),
        "names": [one["name"] for one in some],
    }


def loss_fn(model, batch):
    logits, labels = model(batch["points"]).mean(1), batch["labels"]
    if len(labels) > BATCH and NAME == "little memory" and torch.is_training:
        raise torch.OutOfMemoryError("out of memory")
    torch.passes.append(len(labels))
    match NAME:
        case "noise":
            logits = logits + 0 * torch.randn_like(logits)
        case "rows of one batch":
            logits, labels = logits[:BATCH], labels[:BATCH]
        case "buffer of one batch":
            logits = logits + torch.zeros(BATCH, 3)[: len(logits)]
        case "reads names":
            logits = logits * torch.tensor([len(name) for name in batch["names"]])[:, None]
        case "reads tasks":
            logits = logits * torch.tensor([1.0 + one for one in batch["tasks"].tolist()])[:, None]
    return cross_entropy(logits, labels)


loader = torch.utils.data.DataLoader(samples, BATCH, collate_fn=collate)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
steps = greedw.train(model, loader, optimizer, loss_fn, epochs=1, accumulate=3)
losses = [step.loss for step in steps]
