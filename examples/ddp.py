"""A DistributedDataParallel script with its own loop, which learns to separate three spirals.

Both commands give the same result:

    torchrun --nproc-per-node 3 examples/ddp.py
    greedw run --ranks 3 examples/ddp.py
"""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def spirals(count):
    labels, radius = torch.randint(3, (count,)), 0.2 + torch.rand(count)
    angle = 2 * torch.pi * labels / 3 + 4 * radius + 0.2 * torch.randn(count)
    return torch.stack([radius * angle.cos(), radius * angle.sin()], dim=1), labels


device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")

torch.manual_seed(0)
data = TensorDataset(*spirals(3072))
test_points, test_labels = (tensor.to(device) for tensor in spirals(1000))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=64, sampler=sampler)

network = nn.Sequential(nn.Linear(2, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 3))
model = DistributedDataParallel(network.to(device))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

for epoch in range(5):
    sampler.set_epoch(epoch)
    total = torch.zeros((), device=device)
    for points, labels in loader:
        loss = nn.functional.cross_entropy(model(points.to(device)), labels.to(device))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.detach()
    dist.all_reduce(total)
    if dist.get_rank() == 0:
        print(f"epoch {epoch + 1}: loss {total / len(loader) / dist.get_world_size():.4f}")

if dist.get_rank() == 0:
    accuracy = (network(test_points).argmax(dim=1) == test_labels).float().mean()
    print(f"accuracy {accuracy:.1%}")
    torch.save(network.state_dict(), "spirals.pt")
dist.destroy_process_group()
