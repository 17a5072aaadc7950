"""CPU and memory limits of this process, as set by a container or a service.

The limits come from cgroup v2 or v1.
"""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_OWN_CGROUPS: Final = Path("/proc/self/cgroup")
_TOPOLOGY: Final = Path("/sys/devices/system/cpu")

_MEMORY_FILES: Final = (
    ("memory.max", "memory.current", ""),
    ("memory.high", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)
"""For each memory limit: its file, the file of the usage, and the prefix of the entries in
``memory.stat`` that include descendants. Above ``memory.high``, the kernel throttles a process
almost to a halt. The last row is for cgroup v1."""

_UNLIMITED_BYTES: Final = 2**62
"""cgroup v1 shows the absence of a limit as a number just below 2**63."""

DEFAULT_THREADS_MAX: Final = 16
"""Maximum default thread count. More threads barely shorten a round, because its phases take only a
few milliseconds."""

SPARE_CORE_THRESHOLD: Final = 4
"""Minimum number of cores at which one is left free for the daemon and other users of the machine.
"""


def processors(cgroup_root: Path = _CGROUP_ROOT, own_cgroups_file: Path = _OWN_CGROUPS) -> int:
    """Return how many processors this process may keep busy."""
    allowed = min(len(os.sched_getaffinity(0)), cpu_quota(cgroup_root, own_cgroups_file))
    return max(int(allowed), 1)


def cpu_quota(cgroup_root: Path = _CGROUP_ROOT, own_cgroups_file: Path = _OWN_CGROUPS) -> float:
    """Return this process's CPU quota in processors; infinite if it is unlimited."""
    return min(map(_quota, _cgroups("cpu", cgroup_root, own_cgroups_file)), default=math.inf)


def default_threads(
    cgroup_root: Path = _CGROUP_ROOT,
    own_cgroups_file: Path = _OWN_CGROUPS,
    topology: Path = _TOPOLOGY,
) -> int:
    """Return the default number of compute threads, which the machine's owner may override.

    The default is one thread per usable physical core, because two threads on one core compete for
    its FMA units. With more threads than the CPU quota allows, all threads would be throttled for a
    part of every 100 ms.
    """
    cores = {_core_of(processor, topology) for processor in os.sched_getaffinity(0)}
    threads = min(len(cores), processors(cgroup_root, own_cgroups_file))
    return min(threads - (threads >= SPARE_CORE_THRESHOLD), DEFAULT_THREADS_MAX)


def _core_of(processor: int, topology: Path) -> str:
    """Return a key for a processor's physical core; its own number if that is unknown."""
    try:
        path = topology / f"cpu{processor}" / "topology" / "thread_siblings_list"
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return str(processor)


def _quota(cgroup: Path) -> float:
    with suppress(OSError, ValueError):  # "max" means unlimited
        quota, period = map(int, (cgroup / "cpu.max").read_text(encoding="ascii").split())
        return quota / period
    with suppress(OSError, ValueError):
        files = (cgroup / f"cpu.cfs_{name}_us" for name in ("quota", "period"))
        quota, period = (int(file.read_text(encoding="ascii")) for file in files)
        return quota / period if quota > 0 else math.inf  # -1 means unlimited
    return math.inf


def free_bytes(
    cgroup_root: Path = _CGROUP_ROOT, own_cgroups_file: Path = _OWN_CGROUPS
) -> int | None:
    """Return the memory that is left within this process's cgroup limits; None if unlimited."""
    left: list[int] = []
    for cgroup in _cgroups("memory", cgroup_root, own_cgroups_file):
        for limit_file, usage_file, prefix in _MEMORY_FILES:
            with suppress(OSError, ValueError):  # "max" means unlimited
                limit = int((cgroup / limit_file).read_text(encoding="ascii"))
                used = int((cgroup / usage_file).read_text(encoding="ascii"))
                if limit < _UNLIMITED_BYTES:
                    left.append(max(limit - used + _cached_bytes(cgroup, prefix), 0))
    return min(left, default=None)


def _cached_bytes(cgroup: Path, prefix: str) -> int:
    """Return a cgroup's reclaimable page cache, which excludes shared memory."""
    names = f"{prefix}active_file ", f"{prefix}inactive_file "
    lines = (cgroup / "memory.stat").read_text(encoding="ascii").splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(names))


def _cgroups(controller: str, cgroup_root: Path, own_cgroups_file: Path) -> Iterator[Path]:
    """Yield this process's cgroups and their ancestors, in v2 and in a controller's v1 tree."""
    with suppress(OSError):
        for line in own_cgroups_file.read_text(encoding="utf-8").splitlines():
            number, controllers, name = line.split(":", 2)
            if number != "0" and controller not in controllers.split(","):
                continue
            root = cgroup_root / controller if number != "0" else cgroup_root
            path = root / name.lstrip("/")
            yield path
            yield from (ancestor for ancestor in path.parents if ancestor.is_relative_to(root))
