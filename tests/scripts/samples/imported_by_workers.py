"""A training whose loader workers import this file. Arguments: output and start method."""

import multiprocessing
import sys
from pathlib import Path

import torch
from fixed_measurements import fix_hand_over
from torch.utils.data import DataLoader, Dataset

import greedw


class Points(Dataset):
    def __init__(self):
        self.points = torch.randn(80, 4)

    def __len__(self):
        return len(self.points)

    def __getitem__(self, number):
        return self.points[number]


def loss_of(model, batch):
    return (model(batch) - batch.sin()).square().mean()


if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[2], force=True)
    fix_hand_over()
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    loader = DataLoader(Points(), 4, shuffle=True, num_workers=1)
    for step in greedw.train(model, loader, optimizer, loss_of, epochs=2):
        print(step.number, step.loss)
    Path(sys.argv[1]).mkdir()
    torch.save(model.state_dict(), Path(sys.argv[1], "final.pt"))
