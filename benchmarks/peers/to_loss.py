"""Train a workload with plain PyTorch until its target loss, and print the evaluations.

    RANK=0 WORLD_SIZE=4 ... python benchmarks/peers/to_loss.py '{"workload": "lm", ...}'

The method ``alone`` trains on rank 0 only. ``ddp`` and ``powersgd`` use DistributedDataParallel
with gloo, and give each rank a batch in proportion to its speed, so that no rank waits. The times
start after the first step and exclude the evaluations.
"""

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from ddp import ThreadSlowdown
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from loss_workloads import EVALUATIONS, WORKLOADS, held_out_loss, warmup_factor

POWER_SGD_RANK: Final = 4
POWER_SGD_START: Final = 2
"""The first compressed step; error feedback allows no earlier one."""


def main() -> None:
    """Train, and print a list of (step, seconds, held-out loss) as JSON on rank 0."""
    order = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    if rank == 0 or order["method"] != "alone":
        evaluations = _train(order, rank)
        if rank == 0:
            sys.stdout.write(json.dumps({"evaluations": evaluations}) + "\n")
            sys.stdout.flush()
    dist.barrier()
    dist.destroy_process_group()


def _batches(samples: int, sizes: list[int], rank: int, seed: int) -> Iterator[torch.Tensor]:
    generator, total = torch.Generator().manual_seed(seed), sum(sizes)
    while True:
        for whole in torch.randperm(samples, generator=generator).split(total):
            if len(whole) == total:
                yield whole.split(sizes)[rank]


def _train(order: dict[str, Any], rank: int) -> list[tuple[int, float, float]]:
    workload, sizes = WORKLOADS[order["workload"]], order["batches"]
    program, is_alone = workload.load(), order["method"] == "alone"
    train, held_out = program.data()
    torch.manual_seed(order["seed"])
    model = wrapped = program.model()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not is_alone:
        wrapped = DistributedDataParallel(model, init_sync=False, broadcast_buffers=False)
    if order["method"] == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, POWER_SGD_RANK, POWER_SGD_START)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer = torch.optim.AdamW(trained, order["rate"])
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, warmup_factor)
    slowdown = ThreadSlowdown(order["slowdowns"][rank])
    for parameter in trained:
        parameter.register_post_accumulate_grad_hook(slowdown.sleep)
    evaluations: list[tuple[int, float, float]] = []
    started_s = 0.0
    for step, positions in enumerate(_batches(len(train), sizes, rank, order["seed"]), 1):
        # The all-reduce averages over the ranks; this factor makes it an average over the samples.
        (program.loss(wrapped, train[positions]) * len(sizes) * sizes[rank] / sum(sizes)).backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        slowdown.sleep()
        started_s = started_s or time.monotonic()
        if step % (workload.steps // EVALUATIONS):
            continue
        seconds = time.monotonic() - started_s
        loss = torch.tensor(held_out_loss(program, model, held_out) if rank == 0 else 0.0)
        if not is_alone:
            dist.all_reduce(loss)
        evaluations.append((step, seconds, float(loss.nan_to_num(nan=1e9, posinf=1e9))))
        if loss <= workload.target or step >= order["steps"]:
            break
        slowdown.restart()
        started_s = time.monotonic() - seconds
    return evaluations


if __name__ == "__main__":
    main()
