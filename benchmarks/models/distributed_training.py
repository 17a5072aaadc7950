"""A training of ``wall_clock.py`` as a torchrun script: DDP, PowerSGD, or torchft's DiLoCo.

The initial weights, batches, optimizer, schedule, evaluations and checkpoints are the script's.
Each rank computes a part of every batch in proportion to its ``--speeds``, and of each evaluation.
``--batches-per-step`` multiplies the global batch of a scale model.
"""

import argparse
import importlib
import math
import os
import socket
import sys
import time
from collections.abc import Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain, islice, repeat
from types import SimpleNamespace
from typing import Final

import emulated_copies
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

POWER_SGD_START: Final = 2
"""The number of uncompressed steps; error feedback allows no fewer."""

BUCKETS: Final = 4
"""DDP's default of 25 MB would give a scale model a single bucket, and thus no overlap."""

QUORUM_TICK_MS: Final = 10
"""The lighthouse's default of 100 ms could delay every round."""

Batch = Mapping[str, torch.Tensor] | Sequence[torch.Tensor]


def main() -> None:
    """Train, and print the losses on rank 0."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=("ddp", "powersgd", "diloco"))
    parser.add_argument("workload")
    for flag in ("--steps", "--seed", "--checkpoints", "--powersgd-rank", "--local-steps"):
        parser.add_argument(flag, type=int, required=True)
    parser.add_argument("--speeds", type=float, nargs="+", required=True)
    parser.add_argument("--batches-per-step", type=int, default=1)
    options = parser.parse_args()
    training = _build(
        options.workload, options.steps, options.seed, options.checkpoints, options.batches_per_step
    )
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    if size != len(options.speeds):
        sys.exit(f"there are {size} ranks, but {len(options.speeds)} speeds")
    if options.method == "diloco":
        # Evaluations need the averaged weights, also in a shortened run.
        with _diloco(training, math.gcd(options.local_steps, training.keep_every)):
            _train(training, training.model, options, 1.0)
    else:
        powersgd_rank = options.powersgd_rank * (options.method == "powersgd")
        wrapped = _data_parallel(training.model, powersgd_rank)
        # The all-reduce averages over the ranks; the weight makes it an average over the samples.
        _train(training, wrapped, options, size * options.speeds[rank] / sum(options.speeds))
    dist.barrier()
    dist.destroy_process_group()


def _build(
    workload: str, steps: int, seed: int, checkpoints: int, batches_per_step: int
) -> SimpleNamespace:
    if workload not in {"minilm", "quick"}:
        import scale_models  # noqa: PLC0415

        return scale_models.build(workload, steps, seed, checkpoints, batches_per_step)
    script = importlib.import_module(f"{workload}_trainer")
    # With these variables, Trainer would draw other batches than under python.
    hidden = {name: os.environ.pop(name) for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE")}
    trainer = script.build(steps, seed, checkpoints)
    os.environ.update(hidden)
    trainer.create_optimizer_and_scheduler(steps)
    held_out = list(trainer.get_eval_dataloader())
    return SimpleNamespace(
        model=trainer.model.train(),
        loader=trainer.get_train_dataloader(),
        optimizer=trainer.optimizer,
        scheduler=trainer.lr_scheduler,
        loss=lambda model, batch: model(**batch).loss,
        clip_norm=trainer.args.max_grad_norm,
        keep_every=trainer.args.eval_steps,
        held_out=held_out,
        interim_held_out=held_out,
    )


def _train(
    training: SimpleNamespace, wrapped: nn.Module, options: argparse.Namespace, weight: float
) -> None:
    model, optimizer = training.model, training.optimizer
    batches = chain.from_iterable(repeat(training.loader))
    for step, batch in enumerate(islice(batches, options.steps), 1):
        loss = training.loss(wrapped, _share(batch, options.speeds))
        (loss * weight).backward()
        nn.utils.clip_grad_norm_(model.parameters(), training.clip_norm)
        optimizer.step()
        optimizer.zero_grad()
        training.scheduler.step()
        _print_loss(step, "training", loss.item())
        if step % training.keep_every == 0:
            held_out = training.held_out if step == options.steps else training.interim_held_out
            _print_loss(step, "held-out", _evaluate(training, held_out))
            if dist.get_rank() == 0:
                torch.save([model.state_dict(), optimizer.state_dict()], "checkpoint.pt")


def _share(batch: Batch, speeds: Sequence[float]) -> Batch:
    if isinstance(batch, Mapping):
        return dict(zip(batch, _share(list(batch.values()), speeds), strict=True))
    rank = dist.get_rank()
    first, end = (round(len(batch[0]) * sum(speeds[:n]) / sum(speeds)) for n in (rank, rank + 1))
    return [tensor[first:end] for tensor in batch]


@torch.no_grad()
def _evaluate(training: SimpleNamespace, batches: Sequence[Batch]) -> float:
    model = training.model.eval()
    for buffer in model.buffers():
        if buffer.is_floating_point():
            dist.broadcast(buffer, 0)
    own = batches[dist.get_rank() :: dist.get_world_size()]
    total = sum((training.loss(model, batch) for batch in own), torch.zeros(()))
    dist.all_reduce(total)
    model.train()
    return float(total) / len(batches)


def _print_loss(step: int, kind: str, loss: float) -> None:
    if dist.get_rank() == 0:
        sys.stdout.write(f"step {step} {kind} {loss:.5f} at {time.time():.3f}\n")
        sys.stdout.flush()


def _trained(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def _data_parallel(model: nn.Module, powersgd_rank: int) -> nn.Module:
    size_mb = sum(parameter.nbytes for parameter in _trained(model)) / 2**20
    wrapped = DistributedDataParallel(
        model,
        init_sync=False,  # the seed gives all ranks the same parameters
        broadcast_buffers=False,
        # PowerSGD runs three all-reduces for each bucket.
        bucket_cap_mb=2 * size_mb if powersgd_rank else size_mb / BUCKETS,
    )
    if emulated_copies.BYTE_S:
        emulated_copies.charge_all_reduces()
        if not powersgd_rank:  # DDP's native all-reduce would not be charged
            wrapped.register_comm_hook(None, default_hooks.allreduce_hook)
    if powersgd_rank:
        # Without the epsilon, a gradient of a lower rank can cause a division by zero.
        state = powerSGD_hook.PowerSGDState(
            None, powersgd_rank, POWER_SGD_START, orthogonalization_epsilon=1e-8
        )
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped


@contextmanager
def _diloco(training: SimpleNamespace, local_steps: int) -> Generator[None]:
    """Attach torchft's DiLoCo to the optimizer."""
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
        manager.allreduce = emulated_copies.charged(manager.allreduce, lambda t, *_: 2 * t.nbytes)
        # The fragment omits frozen parameters, which DiLoCo would otherwise send.
        trained = nn.ParameterList(_trained(training.model))
        # In so few rounds, plain averaging ends at a lower loss than the paper's Nesterov momentum.
        outer = torch.optim.SGD(trained, lr=1.0)
        with DiLoCo(
            manager, [trained], training.optimizer, outer, local_steps, use_bucketization=True
        ):
            yield
        if manager.current_step() * local_steps != training.scheduler.last_epoch:
            sys.exit("DiLoCo has discarded steps after a failed all-reduce")
        dist.barrier()


if __name__ == "__main__":
    main()
