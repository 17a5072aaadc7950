"""Train the workloads of ``loss_workloads.py`` without greedw, and print their evaluations.

Each rank reads requests from its standard input, as lines of JSON with the fields of ``Request``.
Rank 0 responds with the step, the seconds and the held-out loss of each evaluation.

Each rank's batch is proportional to its speed, so that no rank waits for a slower one.
"""

import json
import os
import socket
import sys
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from loss_workloads import SLOWDOWN_VARIABLE, WORKLOADS, held_out_loss, warmup_factor

POWER_SGD_RANK: Final = 4
POWER_SGD_START: Final = 2
"""The first compressed step; error feedback allows no earlier one."""

LOCAL_WEIGHT: Final = 0.5
"""Weight of the local parameters when a delayed result is merged, as in Streaming DiLoCo."""

QUORUM_TICK_MS: Final = 10
"""The lighthouse's default of 100 ms could delay every round."""

DIVERGED: Final = 1e9
"""The loss that is reported in place of a non-finite one."""

Evaluation = tuple[int, float, float]


@dataclass(frozen=True, slots=True)
class Request:
    """One training run. It ends at the first evaluation that reaches ``target`` or ``limit``."""

    workload: str
    method: str
    """``alone``, which trains on rank 0 only, ``ddp``, ``powersgd`` or ``diloco``."""

    rate: float
    seed: int
    batches: list[int]
    slowdowns: list[float]
    target: float
    limit: float
    """Maximum number of steps."""

    evaluate_steps: int
    local_steps: int
    delay_steps: int
    """Number of local steps that overlap the all-reduce."""


def main() -> None:
    """Serve requests until the standard input is closed."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    for line in sys.stdin:
        request = Request(**json.loads(line))
        if dist.get_rank() < len(request.batches):
            os.environ[SLOWDOWN_VARIABLE] = str(request.slowdowns[dist.get_rank()])
            torch.manual_seed(request.seed)
            evaluations = _train(request, dist.get_rank())
            if dist.get_rank() == 0:
                sys.stdout.write(json.dumps({"evaluations": evaluations}) + "\n")
                sys.stdout.flush()
    dist.destroy_process_group()


@cache
def _data(workload: str) -> tuple[Any, Any]:
    return WORKLOADS[workload].load().data()


def _batches(request: Request, rank: int) -> Iterator[Any]:
    train, _ = _data(request.workload)
    generator, total = torch.Generator().manual_seed(request.seed), sum(request.batches)
    while True:
        for whole in torch.randperm(len(train), generator=generator).split(total):
            if len(whole) == total:
                yield train[whole.split(request.batches)[rank]]


def _trained(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def _train(request: Request, rank: int) -> list[Evaluation]:
    """Train until the request's end. The times exclude the evaluations."""
    workload, sizes = WORKLOADS[request.workload], request.batches
    program, loss_of = workload.load(), workload.slowed_loss()
    _, held_out = _data(request.workload)
    model = wrapped = program.model()
    optimizer = torch.optim.AdamW(_trained(model), request.rate)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, warmup_factor)
    evaluations: list[Evaluation] = []
    with ExitStack() as stack:
        agreed, weight = _trained(model), 1.0
        if request.method == "diloco":
            agreed = stack.enter_context(_diloco(request, model, optimizer))
        elif request.method != "alone":
            wrapped = _data_parallel(model, is_compressed=request.method == "powersgd")
            # The all-reduce averages over the ranks; this makes it an average over the samples.
            weight = len(sizes) * sizes[rank] / sum(sizes)
        started_s = time.monotonic()
        for step, batch in enumerate(_batches(request, rank), 1):
            (loss_of(wrapped, batch) * weight).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            if step % request.evaluate_steps:
                continue
            seconds, loss = time.monotonic() - started_s, torch.zeros(())
            if rank == 0:
                loss += held_out_loss(program, _with_parameters(model, agreed), held_out)
            if len(sizes) > 1:
                dist.all_reduce(loss)
            evaluations.append((step, seconds, float(loss.nan_to_num(DIVERGED, DIVERGED))))
            if loss <= request.target or step >= request.limit:
                break
            started_s = time.monotonic() - seconds
    return evaluations


def _with_parameters(model: nn.Module, values: list[Any]) -> nn.Module:
    copy = deepcopy(model)
    for parameter, value in zip(_trained(copy), values, strict=True):
        parameter.data = value.detach()
    return copy


def _data_parallel(model: nn.Module, *, is_compressed: bool) -> nn.Module:
    # The seed gives all ranks the same parameters. A single bucket needs the fewest round trips.
    wrapped = DistributedDataParallel(
        model, init_sync=False, broadcast_buffers=False, bucket_cap_mb=25
    )
    if is_compressed:
        state = powerSGD_hook.PowerSGDState(None, POWER_SGD_RANK, POWER_SGD_START)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped


@contextmanager
def _diloco(
    request: Request, model: nn.Module, optimizer: torch.optim.Optimizer
) -> Generator[list[Any]]:
    """Attach torchft's DiLoCo to the optimizer, and yield the parameters that all ranks share.

    The outer optimizer is plain averaging. On these workloads, it needs fewer steps than the
    paper's Nesterov momentum (see ``local_sgd_methods.py``).
    """
    from torchft import Manager, ProcessGroupGloo  # noqa: PLC0415 - optional
    from torchft.coordination import LighthouseServer  # noqa: PLC0415
    from torchft.local_sgd import DiLoCo  # noqa: PLC0415

    rank, size, host = dist.get_rank(), dist.get_world_size(), socket.gethostname()
    with ExitStack() as stack:
        address = [""]
        if rank == 0:
            lighthouse = LighthouseServer("[::]:0", size, quorum_tick_ms=QUORUM_TICK_MS)
            stack.callback(lighthouse.shutdown)
            address = [lighthouse.address()]
        dist.broadcast_object_list(address)
        store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            ProcessGroupGloo(),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=size,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=host,
            store_port=store.port,
            lighthouse_addr=address[0],
            replica_id=str(rank),
            init_sync=False,
        )
        stack.callback(manager.shutdown, wait=False)
        # The fragment omits frozen parameters, which DiLoCo would otherwise send.
        with DiLoCo(
            manager,
            [nn.ParameterList(_trained(model))],
            optimizer,
            torch.optim.SGD(_trained(model), lr=1.0),
            request.local_steps,
            use_bucketization=True,
            fragment_sync_delay=request.delay_steps,
            fragment_update_alpha=LOCAL_WEIGHT if request.delay_steps else 0.0,
        ) as diloco:
            yield list(diloco._fragments[0].original_parameters.values())  # noqa: SLF001
        dist.barrier()


if __name__ == "__main__":
    main()
