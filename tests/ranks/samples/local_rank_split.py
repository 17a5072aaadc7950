"""Divides samples at random on local rank 0, as a plain script for one machine does."""

import argparse
import os
import random
from pathlib import Path

import torch
import torch.distributed as dist
from rank_cases import record

parser = argparse.ArgumentParser()
parser.add_argument("--local-rank", type=int, default=os.environ["LOCAL_RANK"])
parser.add_argument("--seed", type=int)
parser.add_argument("--without-barrier", action="store_true")
arguments = parser.parse_args()
dist.init_process_group("gloo")
rank = dist.get_rank()


def wait():
    if arguments.without_barrier:
        dist.all_reduce(torch.zeros(1))
    else:
        dist.barrier()


if arguments.local_rank not in (-1, 0):
    wait()
if arguments.local_rank == 0:
    # A rank's number stands in for the system's entropy.
    order = random.Random(arguments.seed or rank).sample(range(40), 40)  # noqa: S311
    for part, numbers in ("train", order[:30]), ("val", order[30:]):
        Path("data", part).mkdir(parents=True, exist_ok=True)
        for number in numbers:
            Path("data", part, f"{number}.txt").write_text(str(number))
    wait()
if arguments.without_barrier:
    torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
counts = [len(os.listdir(f"data/{part}")) for part in ("train", "val")]

dist.all_reduce(torch.zeros(1))
Path("predictions").mkdir(exist_ok=True)
for number in range(rank, 40, dist.get_world_size()):
    Path("predictions", f"{number}.txt").touch()
dist.barrier()
names = "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"
record("split", [counts, [int(os.environ[name]) for name in names]])
