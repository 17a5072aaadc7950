"""A seeded sequence of faults, and a network that injects them."""

import contextlib
import itertools
import os
import random
import signal
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from greedw_daemon.harness.namespace_network import run_command
from greedw_daemon.harness.process import DaemonProcess
from network.bed import Bed

MACHINES: Final = 3
DURATIONS_S: Final = ((3, 30), (65, 90))
"""A script waits a minute for its daemon or a quorum, so only a long fault ends its job."""

_EXIT_S: Final = 60.0
_PRIORITY: Final = 6


class FaultKind(StrEnum):
    """The ways in which a machine fails."""

    KILL = "kill"
    """The daemon gets SIGKILL, which also ends its workers. It is then started again."""

    SUSPENSION = "suspension"
    """All of the machine's processes stand still, also a script, and its packets are dropped."""

    PARTITION = "partition"
    """The machine's packets are dropped."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A temporary failure of one machine. The script runs on machine 0."""

    kind: FaultKind
    machine: int
    duration_s: int


def seeded_faults(seed: int) -> Iterator[Fault]:
    """Yield all combinations of a kind, a machine and a range of durations, again and again."""
    generator = random.Random(seed)  # noqa: S311 - must be repeatable
    combinations = list(itertools.product(FaultKind, range(MACHINES), DURATIONS_S))
    while True:
        generator.shuffle(combinations)
        for kind, machine, bounds in combinations:
            yield Fault(kind, machine, generator.randint(*bounds))


class FaultyBed(Bed):
    """A testbed whose machines can fail."""

    def prioritize(self) -> None:
        """Prefer the machines to other programs, whose load could make one machine the fastest."""
        for group, name in itertools.product(self._groups, ("cpu.shares", "cpu.weight")):
            if (path := group.path / name).exists():
                weight = _PRIORITY * int(path.read_text(encoding="ascii"))
                path.write_text(str(weight), encoding="ascii")

    def pids_of(self, machine: int) -> list[int]:
        """Return the ids of a machine's processes."""
        return self._groups[machine].pids()

    @contextlib.contextmanager
    def failing(self, fault: Fault, daemon: DaemonProcess) -> Generator[None]:
        """Return a context during which the fault lasts. ``daemon`` is that of its machine."""
        with contextlib.ExitStack() as repairs:
            if fault.kind is FaultKind.KILL:
                daemon.signal(signal.SIGKILL)
                daemon.wait(_EXIT_S)
                repairs.callback(daemon.start)
            else:
                link = ("ip", "link", "set", self._veth(self._names[fault.machine]))
                run_command(*link, "nomaster")
                repairs.callback(run_command, *link, "master", self._bridges[0])
            if fault.kind is FaultKind.SUSPENSION:
                repairs.callback(self._signal, fault.machine, signal.SIGCONT)
                self._signal(fault.machine, signal.SIGSTOP)
            yield

    def _signal(self, machine: int, number: signal.Signals) -> None:
        for pid in self.pids_of(machine):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
