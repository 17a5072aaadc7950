"""ResNet-18 on random pictures of 64 x 64 pixels, for ``large_models.py step``.

Arguments: a file to which each step appends its start time, and the number of steps. Run as a
script, it trains in a plain loop.
"""

import sys
import time

import torch
from torch import nn

TIMES, STEPS, BATCH = sys.argv[1], int(sys.argv[2]), 32


def convolution(inputs, outputs, size, stride):
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Block(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        stride = outputs // inputs
        self.first = convolution(inputs, outputs, 3, stride)
        self.second = convolution(outputs, outputs, 3, 1)
        self.shortcut = nn.Identity() if stride == 1 else convolution(inputs, outputs, 1, stride)

    def forward(self, x):
        return (self.second(self.first(x).relu()) + self.shortcut(x)).relu()


def model():
    widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
    stem = convolution(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 1000)
    return nn.Sequential(*stem, *map(Block, widths, widths[1:]), *head)


def data():
    pictures, labels = torch.randn(STEPS * BATCH, 3, 64, 64), torch.randint(1000, (STEPS * BATCH,))
    return torch.utils.data.TensorDataset(pictures, labels), []


def loss(model, batch):
    with open(TIMES, "a") as file:
        print(time.monotonic(), file=file)
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def optimizer(model, steps):
    return torch.optim.AdamW(model.parameters())


if __name__ == "__main__":
    net = model()
    adamw = optimizer(net, STEPS)
    for batch in torch.utils.data.DataLoader(data()[0], BATCH, shuffle=True):
        loss(net, batch).backward()
        adamw.step()
        adamw.zero_grad()
