"""Train a program's model with plain PyTorch, and print each step's end time and loss.

    RANK=0 WORLD_SIZE=8 ... python benchmarks/peers/ddp.py PROGRAM '{"steps": 100, ...}'

The ranks use DistributedDataParallel with gloo, and split each batch equally.
"""

import json
import os
import sys
import time
from importlib.util import module_from_spec, spec_from_file_location
from itertools import count
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


def main() -> None:
    """Train, and print the result as JSON on rank 0."""
    path, order = sys.argv[1], json.loads(sys.argv[2])
    torch.set_num_threads(1)
    torch.manual_seed(order["seed"])
    program = _program(path)
    dist.init_process_group("gloo")
    size = dist.get_world_size()
    ends_s, losses = _train(program, order, size)
    total = torch.tensor(losses)
    dist.all_reduce(total)
    if dist.get_rank() == 0:
        answer = {"ends_s": ends_s, "losses": (total / size).tolist()}
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()
    dist.barrier()
    dist.destroy_process_group()


class ThreadSlowdown:
    """Slows this thread down by a factor, like greedw's workers in a lab."""

    def __init__(self, slowdown: float) -> None:
        self._more = slowdown - 1
        self._before_s = time.thread_time()

    def sleep(self, *_: object) -> None:
        """Sleep in proportion to the CPU time used since the last call."""
        if self._more:
            time.sleep((time.thread_time() - self._before_s) * self._more)
            self._before_s = time.thread_time()


def _program(path: str) -> ModuleType:
    sys.path.insert(0, os.path.dirname(path))  # allow sibling imports, as greedw does
    spec = spec_from_file_location("program", path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _train(
    program: ModuleType, order: dict[str, Any], size: int
) -> tuple[list[float], list[float]]:
    """Return the Unix time at the end of each step, and this rank's losses."""
    train, _ = program.data()
    model = program.model()
    slowdown = ThreadSlowdown(order["slowdowns"][dist.get_rank()] if "slowdowns" in order else 1.0)
    for parameter in model.parameters():  # slow down per layer, to keep the overlap realistic
        parameter.register_post_accumulate_grad_hook(slowdown.sleep)
    # The seed gives all ranks the same parameters, so no initial broadcast is needed.
    model = DistributedDataParallel(model, init_sync=False)
    rate, momentum = order["learning_rate"], order["momentum"]
    optimizer = torch.optim.SGD(model.parameters(), lr=rate, momentum=momentum)
    sampler = DistributedSampler(train, seed=order["seed"])
    loader = DataLoader(train, order["batch"] // size, sampler=sampler, drop_last=True)
    ends_s: list[float] = []
    losses: list[float] = []
    for epoch in count():
        sampler.set_epoch(epoch)
        for batch in loader:
            loss = program.loss(model, batch)
            loss.backward()
            losses.append(float(loss.detach()))
            optimizer.step()
            optimizer.zero_grad()
            slowdown.sleep()
            ends_s.append(time.time())
            if len(ends_s) == order["steps"]:
                return ends_s, losses
    raise AssertionError("the epoch loop is infinite")


if __name__ == "__main__":
    main()
