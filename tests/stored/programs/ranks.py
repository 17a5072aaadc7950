"""A DDP script: ``ranks.py STEPS`` trains a linear model, and prints its loss after each step."""

import sys
import time

import torch
from torch import distributed, nn

distributed.init_process_group("gloo")
torch.manual_seed(distributed.get_rank())
model = nn.parallel.DistributedDataParallel(nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1, int(sys.argv[1]) + 1):
    points = torch.randn(10, 4)
    loss = nn.functional.mse_loss(model(points), points.sum(1, keepdim=True))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(f"step {step} loss {loss.item():.6f}", flush=True)  # noqa: T201
    time.sleep(0.1)
distributed.destroy_process_group()
