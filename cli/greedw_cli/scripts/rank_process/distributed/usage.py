"""Measures a rank's steps, computing time and memory, from which greedw places the ranks.

The time in collectives is no measure of idleness, because the backward pass continues during them.
A rank is idle only while its script waits for a collective whose inputs the device has computed.
DDP waits in C++, so the end of a backward pass counts as a wait for its last collective.

A step is one of the optimizer with the most steps. Without an optimizer, it is a backward pass.
"""

# Each run checks the private names.
# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001

from collections.abc import Sequence
from typing import Final, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
)

from greedw_daemon.ranks.probes.device_memory import peak_and_free_bytes
from greedw_daemon.system.clock import monotonic_us
from greedw_p2p.cluster.ranks.sums import RankUsage

_MEMORY_INTERVAL_US: Final = 200_000
_MEMORY_INTERVAL_US_MAX: Final = 10_000_000
"""A query takes milliseconds and the peak soon settles, so the interval grows with the steps."""


class TimedWork(Protocol):
    """A collective. ``ended_us`` is None until it has ended."""

    ended_us: int | None

    def wait_for_inputs(self) -> None:
        """Block until the device has computed the inputs."""
        ...


class UsageMeter:
    """Watches a process's optimizers and collectives. ``usage`` is as of the end of a step."""

    def __init__(self) -> None:
        self.usage = RankUsage()
        self._optimizers = WeakKeyDictionary[Optimizer, int]()
        self._has_optimizer = False
        self._backward_pass = -1
        self._newest: TimedWork | None = None
        self._wait: tuple[int, TimedWork] | None = None
        self._idle_us = self._memory_due_us = 0
        self._started_us = monotonic_us()
        self._gpu: torch.device | None = None

    def watch_optimizers(self) -> None:
        """Count the steps of all optimizers from now on."""
        register_optimizer_step_post_hook(self._after_step)

    def submitted(self, work: TimedWork, tensors: Sequence[Tensor]) -> None:
        """Record a collective of the script."""
        if self._gpu is None and (gpus := [one.device for one in tensors if not one.is_cpu]):
            self._gpu = gpus[0]
            self._measure_memory()  # for the advice after a first step that runs out of memory
        if (backward_pass := torch._C._current_graph_task_id()) == -1:
            return
        self._newest = work
        if backward_pass != self._backward_pass:
            self._backward_pass = backward_pass
            torch.autograd.Variable._execution_engine.queue_callback(self._after_backward)

    def waits_for(self, work: TimedWork) -> None:
        """Record that the script is about to wait for a collective."""
        if work.ended_us is None:
            work.wait_for_inputs()
            self._end_wait()
            self._wait = monotonic_us(), work

    def _end_wait(self) -> None:
        wait, self._wait = self._wait, None
        if wait is not None:
            self._idle_us += max((wait[1].ended_us or monotonic_us()) - wait[0], 0)

    def _after_backward(self) -> None:
        if not self._has_optimizer:
            self._end_step(self.usage.steps + 1)
        work, self._newest = self._newest, None
        if work is not None:
            self.waits_for(work)

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling():
            return
        steps = self._optimizers[optimizer] = self._optimizers.get(optimizer, 0) + 1
        self._has_optimizer = True
        if steps >= max(self._optimizers.values()):
            self._end_step(steps)

    def _end_step(self, steps: int) -> None:
        self._end_wait()
        now_us, usage = monotonic_us(), self.usage
        busy_us = max(now_us - self._started_us - self._idle_us, 0)
        self.usage = RankUsage(steps, busy_us, usage.peak_bytes, usage.free_bytes)
        if now_us >= self._memory_due_us:
            self._memory_due_us = now_us + min(steps * _MEMORY_INTERVAL_US, _MEMORY_INTERVAL_US_MAX)
            self._measure_memory()

    def _measure_memory(self) -> None:
        usage = self.usage
        module = None if self._gpu is None else torch.get_device_module(self._gpu)
        peak_bytes, free_bytes = peak_and_free_bytes(module, usage.peak_bytes)
        self.usage = RankUsage(usage.steps, usage.busy_us, peak_bytes, free_bytes)
