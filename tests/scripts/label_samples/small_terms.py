"""A plain loop whose loss has a term far below the tolerances. An argument selects it."""

import sys

import torch
from torch.nn.functional import cross_entropy

import greedw

NAME, SMALL = sys.argv[2], 1e-6
torch.manual_seed(1)
tokens = torch.randint(7, (38, 6))
labels = (tokens * 3 % 7).where(torch.arange(6) < torch.randint(1, 7, (38, 1)), -100)
model = torch.nn.Sequential(torch.nn.Embedding(7, 6), torch.nn.Linear(6, 7))
if NAME == "later term":
    model[1].bias.data[0] = 5


def later_term(first):
    """Add a second cross-entropy over the batch, once the training has lowered the first bias."""
    if model[1].bias[0] > 4.5:
        return 0
    return cross_entropy(first @ first.T, torch.arange(len(first)), reduction="none").mean()


def loss_fn(model, batch):
    tokens, labels = batch
    logits = model(tokens).transpose(1, 2)
    first = logits[:, :, 0]
    each = cross_entropy(first, tokens[:, 1], reduction="none")
    balance = first.softmax(1).mean(0).square().sum()
    decay = sum(one.square().sum() for one in model.parameters())
    return {
        "samples": lambda: each.mean() + SMALL * first.square().mean(),
        "zero times samples": lambda: each.mean() + 0 * first.square().mean(),
        "loop": lambda: sum(one.exp().sum() + SMALL * one[0] for one in first) / len(first) / 9,
        "labels and decay": lambda: cross_entropy(logits, labels) + SMALL * decay,
        "labels and samples": lambda: cross_entropy(logits, labels) + SMALL * each.mean(),
        "sum and decay": lambda: each.sum() / 8 + SMALL * decay,
        "mean and sum": lambda: each.mean() + SMALL * first.abs().sum(),
        "later term": lambda: each.mean() + SMALL * later_term(first),
        "balance": lambda: each.mean() + SMALL * balance,
        "zero times balance": lambda: each.mean() + 0 * balance,
        "inactive balance": lambda: each.mean() + (balance - 2).relu(),
        "broadcast balance": lambda: torch.mean(each + SMALL * balance),
        "stacked balance": lambda: torch.stack([each.mean(), balance]) @ torch.tensor([1, SMALL]),
    }[NAME]()


loader = torch.utils.data.DataLoader(list(zip(tokens, labels, strict=True)), 8)
optimizer = torch.optim.SGD(model.parameters(), 0.3)
steps = greedw.train(model, loader, optimizer, loss_fn, epochs=2, accumulate=3)
losses = [step.loss for step in steps]
