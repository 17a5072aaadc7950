"""The clocks and the free memory on which a process bases its decisions.

The speeds of workers and scripts follow from ``work_ns``, and decide on hand-overs, modes, shares
and standby. Timeouts use the real clock instead. A test's script can fix the measurements of each
process that runs it, so that those decisions do not depend on the host's load.
"""

import sys
import time
from dataclasses import dataclass
from typing import Final

from greedw_daemon.system import cgroup_limits, proc_files

_READING_NS: Final = 1_000
"""The time that one reading of a fixed clock takes, because a duration of 0 means "unknown"."""


@dataclass(slots=True)
class _FixedValues:
    now_ns: int | None = None
    available_bytes: int | None = None


_FIXED: Final = _FixedValues()


def work_ns() -> int:
    """Return the clock that times computations."""
    if _FIXED.now_ns is None:
        return time.perf_counter_ns()
    _FIXED.now_ns += _READING_NS
    return _FIXED.now_ns


def cpu_ns() -> int:
    """Return this process's CPU time. With a fixed clock, it uses none."""
    return 0 if is_clock_fixed() else time.process_time_ns()


def available_bytes(if_unknown: int = sys.maxsize) -> int:
    """Return how much can be allocated without swapping, as the kernel estimates it."""
    if _FIXED.available_bytes is not None:
        return _FIXED.available_bytes
    limits = cgroup_limits.free_bytes(), proc_files.available_memory_bytes()
    return min((limit for limit in limits if limit is not None), default=if_unknown)


def is_clock_fixed() -> bool:
    """Return whether ``work_ns`` ignores the real time, and therefore also waits for a core."""
    return _FIXED.now_ns is not None


def fix_clock() -> None:
    """Detach ``work_ns`` from the real time. The worker must have no CPU throttle."""
    _FIXED.now_ns = work_ns()


def advance_clock(seconds: float) -> None:
    """Let time pass on a fixed clock."""
    assert _FIXED.now_ns is not None, "the clock is fixed"
    _FIXED.now_ns += round(1e9 * seconds)


def fix_memory(nbytes: int) -> None:
    """Set the result of ``available_bytes``."""
    _FIXED.available_bytes = nbytes
