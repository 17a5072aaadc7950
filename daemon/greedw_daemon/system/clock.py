"""The clocks of this process."""

import time
from typing import Final

import psutil

_CLOCK_BOOTTIME: Final = 7
"""The kernel's clock id. A Python built against an old glibc lacks the constant."""


def monotonic_us() -> int:
    """Return monotonic time in microseconds; only differences are meaningful."""
    return time.monotonic_ns() // 1000


def boot_time_s() -> float:
    """Return the seconds since boot, including time spent suspended."""
    return time.clock_gettime(_CLOCK_BOOTTIME)


def process_age_s(process: int) -> float:
    """Return the seconds since a process has started; 0 if it has ended."""
    try:
        started_s = psutil.Process(process).create_time() - psutil.boot_time()
    except psutil.Error:
        return 0.0
    return max(boot_time_s() - started_s, 0.0)
