"""CPU and memory limits of this process, as set by a container or a service.

The limits come from cgroup v2. For the CPU quota, cgroup v1 is supported too.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_OWN_CGROUPS: Final = Path("/proc/self/cgroup")
_TOPOLOGY: Final = Path("/sys/devices/system/cpu")

DEFAULT_THREADS_MAX: Final = 16
"""Maximum default thread count. More threads barely shorten a round, because its phases take only a
few milliseconds."""

SPARE_CORE_THRESHOLD: Final = 4
"""Minimum number of cores at which one is left free for the daemon and other users of the machine.
"""


def processors(cgroup_root: Path = _CGROUP_ROOT, own_cgroups_file: Path = _OWN_CGROUPS) -> int:
    """Return how many processors this process may keep busy."""
    allowed = len(os.sched_getaffinity(0))
    for cgroup in _cgroups(cgroup_root, own_cgroups_file):
        allowed = min(allowed, _quota(cgroup) or allowed)
    return allowed


def default_threads(
    cgroup_root: Path = _CGROUP_ROOT,
    own_cgroups_file: Path = _OWN_CGROUPS,
    topology: Path = _TOPOLOGY,
) -> int:
    """Return the default number of compute threads, which the machine's owner may override.

    The default is one thread per usable physical core, because a second thread on a core finds the
    FMA units busy. With more threads than the CPU quota allows, all would be throttled for a part
    of every 100 ms.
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


def _quota(cgroup: Path) -> int | None:
    """Return a cgroup's CPU quota in processors, at least 1; None if it is unlimited."""
    with suppress(OSError, ValueError):  # "max" means unlimited
        quota, period = map(int, (cgroup / "cpu.max").read_text(encoding="ascii").split())
        return max(quota // period, 1)
    with suppress(OSError, ValueError):
        files = (cgroup / f"cpu.cfs_{name}_us" for name in ("quota", "period"))
        quota, period = (int(file.read_text(encoding="ascii")) for file in files)
        return max(quota // period, 1) if quota > 0 else None  # -1 means unlimited
    return None


def free_bytes(
    cgroup_root: Path = _CGROUP_ROOT, own_cgroups_file: Path = _OWN_CGROUPS
) -> int | None:
    """Return the memory that is left within this process's cgroup limits; None if unlimited."""
    left: list[int] = []
    for cgroup in _cgroups(cgroup_root, own_cgroups_file):
        with suppress(OSError, ValueError):
            limit = int((cgroup / "memory.max").read_text(encoding="ascii"))
            used = int((cgroup / "memory.current").read_text(encoding="ascii"))
            left.append(max(limit - used + _cached_bytes(cgroup), 0))
    return min(left, default=None)


def _cached_bytes(cgroup: Path) -> int:
    """Return the part of a cgroup's memory usage that is reclaimable page cache."""
    lines = (cgroup / "memory.stat").read_text(encoding="ascii").splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith("inactive_file ")), 0)


def _cgroups(cgroup_root: Path, own_cgroups_file: Path) -> Iterator[Path]:
    """Yield this process's cgroups and their ancestors."""
    with suppress(OSError):
        for line in own_cgroups_file.read_text(encoding="utf-8").splitlines():
            number, controllers, name = line.split(":", 2)
            if number != "0" and "cpu" not in controllers.split(","):
                continue
            root = cgroup_root / "cpu" if number != "0" else cgroup_root
            path = root / name.lstrip("/")
            yield path
            yield from (ancestor for ancestor in path.parents if ancestor.is_relative_to(root))
