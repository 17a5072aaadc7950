"""CPU and memory limits of this process, as set by a container or a service.

The limits come from cgroup v2. For the CPU quota, cgroup v1 is supported too.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

_GROUPS: Final = Path("/sys/fs/cgroup")
_OWN: Final = Path("/proc/self/cgroup")
_TOPOLOGY: Final = Path("/sys/devices/system/cpu")

USUAL_THREADS_MAX: Final = 16
"""More threads barely shorten a round, because its phases take only a few milliseconds."""

CORES_TO_SPARE_ONE: Final = 4
"""With at least this many cores, one is left for the daemon and other users of the machine."""


def processors(groups: Path = _GROUPS, own: Path = _OWN) -> int:
    """Return how many processors this process may keep busy."""
    allowed = len(os.sched_getaffinity(0))
    for group in _groups(groups, own):
        allowed = min(allowed, _quota(group) or allowed)
    return allowed


def usual_threads(groups: Path = _GROUPS, own: Path = _OWN, topology: Path = _TOPOLOGY) -> int:
    """Return the default number of compute threads, which the machine's owner may override.

    The default is one thread per usable physical core, because a second thread on a core finds the
    FMA units busy. With more threads than the CPU quota allows, all would be throttled for a part
    of every 100 ms.
    """
    cores = {_core_of(processor, topology) for processor in os.sched_getaffinity(0)}
    threads = min(len(cores), processors(groups, own))
    return min(threads - (threads >= CORES_TO_SPARE_ONE), USUAL_THREADS_MAX)


def _core_of(processor: int, topology: Path) -> str:
    """Return a key for a processor's physical core; its own number if that is unknown."""
    try:
        place = topology / f"cpu{processor}" / "topology" / "thread_siblings_list"
        return place.read_text(encoding="ascii").strip()
    except OSError:
        return str(processor)


def _quota(group: Path) -> int | None:
    """Return a cgroup's CPU quota in processors, at least 1; None if it is unlimited."""
    with suppress(OSError, ValueError):  # "max" means unlimited
        quota, period = map(int, (group / "cpu.max").read_text(encoding="ascii").split())
        return max(quota // period, 1)
    with suppress(OSError, ValueError):
        told = (group / f"cpu.cfs_{name}_us" for name in ("quota", "period"))
        quota, period = (int(file.read_text(encoding="ascii")) for file in told)
        return max(quota // period, 1) if quota > 0 else None  # -1 means unlimited
    return None


def free_bytes(groups: Path = _GROUPS, own: Path = _OWN) -> int | None:
    """Return the memory that is left within this process's cgroup limits; None if unlimited."""
    left: list[int] = []
    for group in _groups(groups, own):
        with suppress(OSError, ValueError):
            limit = int((group / "memory.max").read_text(encoding="ascii"))
            used = int((group / "memory.current").read_text(encoding="ascii"))
            left.append(max(limit - used + _cached_bytes(group), 0))
    return min(left, default=None)


def _cached_bytes(group: Path) -> int:
    """Return the part of a cgroup's memory usage that is reclaimable page cache."""
    lines = (group / "memory.stat").read_text(encoding="ascii").splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith("inactive_file ")), 0)


def _groups(groups: Path, own: Path) -> Iterator[Path]:
    """Yield this process's cgroups and their ancestors."""
    with suppress(OSError):
        for line in own.read_text(encoding="utf-8").splitlines():
            number, controllers, name = line.split(":", 2)
            if number != "0" and "cpu" not in controllers.split(","):
                continue
            root = groups / "cpu" if number != "0" else groups
            place = root / name.lstrip("/")
            yield place
            yield from (above for above in place.parents if above.is_relative_to(root))
