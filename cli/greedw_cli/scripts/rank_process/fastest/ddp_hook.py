"""Times the first steps of each DDP model, and then exchanges its gradients in the fastest way.

The clock is the number of backward passes with an exchange, which DDP keeps equal on all ranks.
"""

# PyTorch's annotations are incomplete. Each run checks the private names.
# pyright: reportPrivateUsage=false, reportUnknownArgumentType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# ruff: noqa: ANN401, SLF001

import time
import weakref
from collections import defaultdict
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final, cast

import torch
from torch import Tensor
from torch.distributed import GradBucket  # type: ignore[attr-defined]  # public, but not exported
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
)

from greedw_cli.scripts.rank_process.distributed.channel import CollectiveWork, SumChannel, then
from greedw_cli.scripts.rank_process.distributed.collectives import Collective
from greedw_cli.scripts.rank_process.distributed.group import DaemonGroup
from greedw_cli.scripts.rank_process.fastest.compression import BucketCompressor, compressed_values
from greedw_p2p.cluster.ranks.exchange_choice import (
    REVIEW_PASSES,
    Exchange,
    StepCosts,
    choose_exchange,
)
from greedw_p2p.compute import patches
from greedw_p2p.limits import MATRIX_RANKS

_LATENCY_PROBES: Final = 3


def _first_output(done: "Future[list[Tensor]]") -> Tensor:
    return done.value()[0]


class _ModelExchange:
    """The communication hook of one model."""

    def __init__(self, model: DistributedDataParallel, channel: SumChannel) -> None:
        self.script_hook: Callable[[GradBucket], Future[Tensor]] | None = None
        self._channel = channel
        self._group = cast("DaemonGroup", model.process_group)
        self._trained = [one for one in model.module.parameters() if one.requires_grad]
        self._exchange, self._passes, self._is_in_step = Exchange(), 0, False
        self._costs: StepCosts | None = None
        self._steps = 0
        self._is_own_optimizer = weakref.WeakKeyDictionary[Optimizer, bool]()
        self._compressors = defaultdict[int, BucketCompressor](BucketCompressor)
        self._transfers_s: list[list[float]] = []
        self._computes_s: list[float] = []
        self._sum_ended_s = self._step_ended_s = time.perf_counter()

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Count a step of the model's first optimizer."""
        known = self._is_own_optimizer
        if optimizer not in known:
            updated = (id(one) for group in optimizer.param_groups for one in group["params"])
            is_first = not any(known.values())
            known[optimizer] = is_first and not set(map(id, self._trained)).isdisjoint(updated)
        self._steps += known.get(optimizer, False)

    def exchange(self, bucket: GradBucket) -> "Future[Tensor]":
        """Return a future of a bucket's mean."""
        if self.script_hook is not None:
            return self.script_hook(bucket)
        if not self._is_in_step:
            self._begin_step()
        self._is_in_step, buffer, method = not bucket.is_last(), bucket.buffer(), self._exchange
        if method.is_int8 and not buffer.is_sparse and buffer.itemsize <= 4:
            label = f"a mean of {buffer.numel():,} {method}"
            collective = Collective(self._channel, label, self._group.timeout_s)
            average = self._compressors[bucket.index()].average
            task = partial(average, bucket.gradients(), method.rank, collective)
            work = self._channel.submit(task, [buffer])
        else:
            work = self._exchange_exactly(buffer)
        return then(work.get_future(), _first_output)

    def _exchange_exactly(self, buffer: Tensor) -> CollectiveWork:
        is_last = not self._is_in_step
        if self._costs is None and buffer.device.type != "cpu":
            buffer.new_zeros(1, layout=torch.strided).item()  # wait for the device
        ready_s = time.perf_counter()

        def record(_: object) -> None:
            began_s, self._sum_ended_s = max(ready_s, self._sum_ended_s), time.perf_counter()
            self._transfers_s[-1].append(self._sum_ended_s - began_s)
            if is_last:
                self._computes_s.append(ready_s - self._step_ended_s)
                self._step_ended_s = self._sum_ended_s

        work = self._group.allreduce([buffer.div_(self._group.size())])
        if self._costs is None:
            work.outcome.add_done_callback(record)
        return work

    def _begin_step(self) -> None:
        if self._passes in REVIEW_PASSES:
            self._review()
        if self._costs is None:
            self._transfers_s.append([])
        self._passes += 1

    def _review(self) -> None:
        before, is_first = self._exchange, self._costs is None
        costs = self._costs or self._measure()
        steps = self._agreed_steps()
        self._costs, self._exchange = costs, choose_exchange(costs, steps, before)
        if is_first or self._exchange != before:
            self._channel.notify(f"--fastest, after step {steps:,}: {self._exchange}.")

    def _agreed_steps(self) -> int:
        """Return the optimizer steps so far, including the few that a gradient scaler skips."""
        steps = torch.tensor([self._steps], dtype=torch.int64, device="cpu")
        self._group.allreduce([steps], op=torch.distributed.ReduceOp.MAX).wait()
        return self._passes // max(round(self._passes / max(int(steps), 1)), 1)

    def _measure(self) -> StepCosts:
        """Agree on the slowest computation, and on the transfer time without latency or waiting."""
        collective = Collective(self._channel, "the step times", self._group.timeout_s)
        times = torch.zeros(2, dtype=torch.int64, device="cpu")

        def timed_barrier_s() -> float:
            began_s = time.perf_counter()
            collective.barrier()
            return time.perf_counter() - began_s

        def agree() -> None:
            latency_s = min(timed_barrier_s() for _ in range(_LATENCY_PROBES))
            transfer_s = min(sum(step) - latency_s * len(step) for step in self._transfers_s)
            times[0], times[1] = int(1e6 * min(self._computes_s)), -int(1e6 * max(transfer_s, 0))
            collective.all_reduce(times, "max")

        self._channel.submit(agree, [times]).wait()
        values = {
            r: sum(compressed_values(one, r) for one in self._trained) for r in (0, *MATRIX_RANKS)
        }
        return StepCosts(int(times[0]), -int(times[1]), values)


class _Fastest:
    """The hooks of a process."""

    def __init__(self, channel: SumChannel) -> None:
        self._channel = channel
        self._exchanges = weakref.WeakKeyDictionary[DistributedDataParallel, _ModelExchange]()
        self._has_stepped = False

    def install(self) -> None:
        ddp = DistributedDataParallel
        construct, register = ddp.__init__, ddp.register_comm_hook

        @wraps(construct)
        def construct_with_hook(model: DistributedDataParallel, *args: Any, **kwargs: Any) -> None:
            construct(model, *args, **kwargs)
            group = cast("DaemonGroup", model.process_group)
            if group.size() > 1 and not model._comm_hooks:
                exchange = _ModelExchange(model, self._channel)
                # DDP's own method would make the hook a part of every copy of the model.
                hook = torch.compiler.disable(_ModelExchange.exchange)
                torch.distributed._register_comm_hook(model.reducer, exchange, hook)  # type: ignore[attr-defined]
                self._exchanges[model] = exchange

        @wraps(register)
        def register_instead(
            model: DistributedDataParallel, state: object, hook: "Callable[..., Future[Tensor]]"
        ) -> None:
            self._channel.notify("note: --fastest keeps the script's own communication hook")
            if model in self._exchanges:
                self._exchanges[model].script_hook = partial(hook, state)
            else:
                register(model, state, hook)

        patches.replace(ddp, "__init__", construct_with_hook)
        patches.replace(ddp, "register_comm_hook", register_instead)
        register_optimizer_step_post_hook(self._after_step)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling():
            return
        if self._channel.is_sharded:
            self._channel.refuse(
                "--fastest does not support a sharded model or optimizer, as in FSDP and ZeRO",
                "run the script without --fastest, or with DistributedDataParallel alone",
            )
        if not self._has_stepped and not self._exchanges:
            self._channel.notify("note: --fastest changes only DistributedDataParallel models")
        self._has_stepped = True
        for exchange in self._exchanges.values():
            exchange.note_optimizer(optimizer)


def install(channel: SumChannel) -> None:
    """Apply ``--fastest`` to the models that the script wraps from now on."""
    _Fastest(channel).install()
