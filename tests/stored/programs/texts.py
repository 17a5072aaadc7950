"""A loop over padded texts: ``texts.py NAME EPOCHS`` saves its weights as NAME.npz.

While the file ``$PAUSES/slow`` exists, a pass takes as long as its padded texts suggest, and a
member reports each pass that joins texts of several batches.
"""

import os
import sys
import time

import numpy as np
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

import greedw

BATCH = 4
SLOW = os.path.join(os.environ.get("PAUSES", os.devnull), "slow")


def collate(texts):
    ids = pad_sequence([torch.tensor(text) for text in texts], batch_first=True)
    return ids, torch.tensor([text[0] % 2 for text in texts])


def loss_fn(model, batch):
    ids, labels = batch
    if os.path.exists(SLOW):
        time.sleep(0.001 * (10 + ids.numel()))
        if len(labels) > BATCH + 1:  # the test of the regrouping has one more than a batch
            os.write(2, b"a pass has joined batches\n")
    mask = (ids > 0)[..., None]
    pooled = (model[1](ids) * mask).sum(1) / mask.sum(1)
    return nn.functional.cross_entropy(model[0](pooled.tanh()), labels)


torch.manual_seed(1)
with open("texts.txt") as lines:
    data = [list(map(int, line.split())) for line in lines]
loader = DataLoader(data, BATCH, shuffle=True, collate_fn=collate)
model = nn.ModuleList([nn.Linear(8, 2), nn.Embedding(30, 8)])
optimizer = torch.optim.SGD(model.parameters(), 0.2, momentum=0.5)
for step in greedw.train(model, loader, optimizer, loss_fn, epochs=int(sys.argv[2]), accumulate=4):
    if step.ends_epoch:
        norm = model[0].weight.norm().item()
        print(f"epoch {step.epoch} loss {step.loss:.6f} norm {norm:.6f}", flush=True)  # noqa: T201
np.savez(sys.argv[1], **{key: value.numpy() for key, value in model.state_dict().items()})
