"""Program sources that several tests extend."""

HEAD = """
import random
import torch
from torch import nn
from torch.nn.functional import cross_entropy

def data():
    draws = torch.Generator().manual_seed(1)
    images = torch.randn(42, 6, generator=draws)
    rows = list(zip(images, (images[:, 0] > 0).long()))
    return rows[:34], rows[34:]

def loss(model, batch):
    return cross_entropy(model(batch[0]), batch[1])
"""

CNN = (
    HEAD
    + """
class Moved(list):
    def __getitem__(self, number):
        row, label = super().__getitem__(number)
        return torch.roll(row, random.randint(0, 1)) + torch.randn(6) / 10, label

def model():
    return nn.Sequential(
        nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.3), nn.Linear(8, 2)
    )

plain = data
def data():
    train, held_out = plain()
    return Moved(train), held_out

def correct(model, batch):
    return model(batch[0]).argmax(1) == batch[1]
"""
)

LINE = """
import numpy as np

def model():
    return {"slopes": np.random.randn(3), "offset": np.zeros(())}

def data():
    rows = np.random.randn(30, 3)
    samples = [(row, row @ [1, 2, 3] + 4) for row in rows]
    return samples[:22], samples[22:]

def loss(model, batch):
    rows, wanted = batch
    return ((rows @ model["slopes"] + model["offset"] - wanted) ** 2).mean()

def gradient(model, batch):
    rows, wanted = batch
    errors = 2 * (rows @ model["slopes"] + model["offset"] - wanted)
    return {"offset": errors.sum(), "slopes": errors @ rows}
"""
