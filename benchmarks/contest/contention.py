"""Measurements of how much a command was delayed by sharing the host's cores."""

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import psutil

WAITED_MAX: Final = 0.05
OTHER_CORES_MAX: Final = 0.15


class Contention(msgspec.Struct):
    """The host's load during a command."""

    cpu_s: float = 0.0
    """The CPU time of all the command's machines."""

    other_cores: float = 0.0
    """The mean number of cores that other processes, or the hypervisor, have used."""

    waited: float | None = None
    """``waited_s`` as a fraction of the (projected) time; None without emulated GPUs."""

    host_busy: float | None = None
    """The fraction of all cores' time that was used after the first step; None without a step."""

    own_busy: float = 0.0
    """The part of ``host_busy`` that the command's machines have used."""

    @property
    def is_distorting(self) -> bool:
        """Whether the command's time should be measured again with less load."""
        if self.waited is None:
            return self.other_cores > OTHER_CORES_MAX
        return self.waited > WAITED_MAX


class Pass(NamedTuple):
    """A line in the log of ``models/emulated_gpu.py``."""

    thread: float
    batches: float
    late_s: float
    waited_before_s: float
    waited_after_s: float


def pass_log(torch_home: Path, machine: int | str) -> Path:
    """Return the log of a machine's passes, for processes with this ``TORCH_HOME``.

    A script and its worker append to the same log. A worker's changes to an existing file are
    private, unless a library manages its directory.
    """
    return torch_home / "hub" / f"passes-{machine}.txt"


def parse_passes(log: str) -> list[Pass]:
    """Return the passes in the text of a log."""
    return [Pass(*map(float, line.split())) for line in log.splitlines()]


def waited_s(passes: Iterable[Pass], extension: float = 1.0) -> float:
    """Return the largest total delay of a training thread since its start.

    A wait for a core counts only between passes. Within a pass, only a missed deadline counts.
    A projected training is ``extension`` times as long as the measured one. All delays after the
    first pass grow by that factor. They include the warm-up, so the result is an upper estimate.
    """
    totals_s, counted_s = defaultdict[float, float](float), defaultdict[float, float](float)
    for each in passes:
        factor = extension if each.thread in counted_s else 1.0
        delay_s = each.late_s + each.waited_before_s - counted_s[each.thread]
        totals_s[each.thread] += factor * delay_s
        counted_s[each.thread] = each.waited_after_s
    return max(totals_s.values(), default=0.0)


class LoadMeter:
    """Divides the host's CPU time between a changing set of processes and all others."""

    def __init__(self, pids: Callable[[], Iterable[int]]) -> None:
        self._pids = pids
        self._cpu_s: dict[int, float] = {}
        self.sample()
        self._before_s = sum(self._cpu_s.values())
        self._started_s, self._host_before_s = time.monotonic(), _host_cpu_s()
        self._first_step: tuple[float, float, float] | None = None

    def note_step(self) -> None:
        """Note that the training has begun. The start-up is always CPU-bound."""
        if self._first_step is None:
            self._first_step = time.monotonic(), _host_cpu_s(), sum(self._cpu_s.values())

    def sample(self) -> None:
        """Record the processes' CPU times, which are unavailable after they have exited."""
        for pid in self._pids():
            with contextlib.suppress(psutil.NoSuchProcess):
                times = psutil.Process(pid).cpu_times()
                self._cpu_s[pid] = times.user + times.system

    def result(self, passes: list[Pass]) -> Contention:
        """Return the load since the start."""
        self.sample()
        elapsed_s = time.monotonic() - self._started_s
        own_s = sum(self._cpu_s.values()) - self._before_s
        other_s = max(_host_cpu_s() - self._host_before_s - own_s, 0.0)
        load = Contention(
            own_s, other_s / elapsed_s, waited_s(passes) / elapsed_s if passes else None
        )
        if self._first_step is not None:
            step_at_s, host_before_s, own_before_s = self._first_step
            available_s = (time.monotonic() - step_at_s) * (psutil.cpu_count() or 1)
            load.host_busy = min((_host_cpu_s() - host_before_s) / available_s, 1.0)
            own_busy = (sum(self._cpu_s.values()) - own_before_s) / available_s
            load.own_busy = min(own_busy, load.host_busy)
        return load


def _host_cpu_s() -> float:
    times = psutil.cpu_times()
    return times.user + times.nice + times.system + times.irq + times.softirq + times.steal
