"""A convolutional network with batch normalization and dropout, on randomly shifted digits."""

import random

import torch
from digits import images
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import Dataset


class Digits(Dataset):
    def __init__(self, images, labels, moves):
        self.images = torch.from_numpy(images).reshape(-1, 1, 28, 28)
        self.labels, self.moves = labels, moves

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, number):
        image = self.images[number] / 255
        if self.moves:
            image = image.roll((random.randint(-2, 2), random.randint(-2, 2)), (1, 2))
        return image, int(self.labels[number])


def model():
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Dropout(0.3), nn.Linear(32 * 7 * 7, 10),
    )  # fmt: skip


def data():
    train, held_out = images()
    return Digits(*train, moves=True), Digits(*held_out, moves=False)


def loss(model, batch):
    images, labels = batch
    return cross_entropy(model(images), labels)


def correct(model, batch):
    images, labels = batch
    return (model(images).argmax(1) == labels).sum()
