"""A plain loop with batches of one sample, which are not padded."""

import torch

import greedw

torch.manual_seed(1)
texts = [torch.randint(7, (length,)) for length in range(3, 30)]
model = torch.nn.Embedding(7, 7)


def loss_fn(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0, :-1]), batch[0, 1:])


loader = torch.utils.data.DataLoader(texts, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.3)
steps = greedw.train(model, loader, optimizer, loss_fn, epochs=2, accumulate=12)
losses = [step.loss for step in steps]
