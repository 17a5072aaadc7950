"""Samples of the machines' memory, descriptors and disk use, and their growth."""

import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from long_run.result import SCRIPT
from report import table

MIB: Final = 1024.0 * 1024.0
ROLES: Final = {
    "greedw_daemon": "daemon",
    "greedw_daemon.worker.main": "worker",
    "greedw_cli": "command",
    "greedw_cli.scripts.supervisor.main": "supervisor",
    SCRIPT: "script",
}
"""The kinds of processes, by the first of these arguments in their command lines."""


@dataclass(frozen=True, slots=True)
class Usage:
    """The resources of a process, or of a whole machine with its state directory.

    The memory excludes mapped files, which the kernel evicts. A machine's includes shared memory,
    and counts the common pages of a worker and its forked loaders once.
    """

    at_s: float
    name: str
    pid: int | None
    memory_mib: float
    descriptors: int
    threads: int
    disk_mib: float | None = None


def sample_machine(at_s: float, name: str, pids: Iterable[int], state_dir: Path) -> list[Usage]:
    """Return the usage of a machine, and that of each of its processes."""
    processes: list[Usage] = []
    memory_mib = 0.0
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
            memory = _memory_mib(pid)
            process = psutil.Process(pid)
            role = _role_of(process)
            counts = process.num_fds(), process.num_threads()
            processes.append(Usage(at_s, role, pid, memory["Anonymous"], *counts))
            memory_mib += memory["Pss_Anon"] + memory["Pss_Shmem"]
    total = Usage(
        at_s,
        name,
        pid=None,
        memory_mib=memory_mib,
        descriptors=sum(one.descriptors for one in processes),
        threads=sum(one.threads for one in processes),
        disk_mib=_disk_mib(state_dir),
    )
    return [total, *processes]


def _role_of(process: psutil.Process) -> str:
    words = process.cmdline()
    if (parent := process.parent()) is not None and parent.cmdline() == words:
        return "fork"  # such as a worker's loader
    return next((ROLES[word] for word in words if word in ROLES), "other")


def _memory_mib(pid: int) -> dict[str, float]:
    text = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
    return {name: int(kib) / 1024 for name, kib in re.findall(r"(\w+): +(\d+) kB", text)}


def _disk_mib(directory: Path) -> float:
    sizes: dict[int, int] = {}
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                found = Path(parent, name).lstat()
                sizes[found.st_ino] = 512 * found.st_blocks
    return sum(sizes.values()) / MIB


def growth_table(samples: Sequence[Usage]) -> str:
    """Return the first, middle and last values of each machine and of each kind of process.

    A restart hides a leak, so the process with the most samples represents its kind.
    """
    histories = defaultdict[tuple[str, int | None], list[Usage]](list)
    for sample in samples:
        histories[sample.name, sample.pid].append(sample)
    longest = {history[0].name: history for history in sorted(histories.values(), key=len)}
    machines = [name for name, pid in histories if pid is None]
    rows = (_growth_row(longest[name]) for name in (*machines, *ROLES.values()) if name in longest)
    head = ["of", "minutes", "memory, MiB", "descriptors", "threads", "state directory, MiB"]
    return table(head, rows)


def _growth_row(history: Sequence[Usage]) -> list[str]:
    shown = history[0], history[len(history) // 2], history[-1]
    values = [(one.memory_mib, one.descriptors, one.threads, one.disk_mib) for one in shown]
    cells = (
        "-" if None in column else " / ".join(f"{value:,.0f}" for value in column)
        for column in zip(*values, strict=True)
    )
    return [history[0].name, f"{(history[-1].at_s - history[0].at_s) / 60:.0f}", *cells]
