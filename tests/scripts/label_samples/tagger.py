"""A plain loop on padded sequences, many of which have no label. An argument selects the loss."""

import sys

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

import greedw

NAME, PADDING = sys.argv[2], 7
torch.manual_seed(1)
texts = [torch.randint(1, 7, (length,)) for length in torch.randint(3, 9, (38,)).tolist()]
samples = [(text, (text * 3 % 7).where(text[0] > 2, -100)) for text in texts]
model = torch.nn.Sequential(torch.nn.Embedding(8, 6), torch.nn.Linear(6, 8))
weights = torch.arange(1.0, 9.0)


def collate(some):
    tokens = pad_sequence([one[0] for one in some], True, PADDING)
    labels = pad_sequence([one[1] for one in some], True, -100)
    if NAME == "random masks":
        labels = labels.where(torch.rand(labels.shape) < 0.08, -100)
    return (tokens.T, labels.T) if NAME == "sequence first" else (tokens, labels)


def loss_fn(model, batch):  # noqa: PLR0911
    tokens, labels = batch
    logits = model(tokens).transpose(1, 2)
    match NAME:
        case "smoothed class weights":
            return cross_entropy(logits, labels, weights, label_smoothing=0.1)
        case "shifted in the loss":
            tokens = tokens.masked_fill(tokens == PADDING, -100)
            return cross_entropy(logits[:, :, :-1], tokens[:, 1:])
        case "own division":
            return cross_entropy(logits, labels, reduction="sum") / (labels >= 0).sum().clamp(min=1)
        case "selection":
            return cross_entropy(logits, labels, reduction="none")[labels >= 0].mean()
        case "two means":
            return cross_entropy(logits, labels) + logits[:, :, 0].square().mean()
        case "in-batch negatives":
            return cross_entropy(logits[:, :, 0] @ logits[:, :, 1].T, torch.arange(len(tokens)))
    return cross_entropy(logits, labels)


loader = torch.utils.data.DataLoader(samples, 8, collate_fn=collate)
optimizer = torch.optim.SGD(model.parameters(), 0.3, momentum=0.5)
steps = greedw.train(model, loader, optimizer, loss_fn, epochs=2, accumulate=3)
losses = [step.loss for step in steps]
