"""The clocks of this process."""

import time
from typing import Final

_CLOCK_BOOTTIME: Final = 7
"""The kernel's clock id. A Python built against an old glibc lacks the constant."""


def monotonic_us() -> int:
    """Return monotonic time in microseconds; only differences are meaningful."""
    return time.monotonic_ns() // 1000


def boot_time_s() -> float:
    """Return the seconds since boot, including time spent suspended."""
    return time.clock_gettime(_CLOCK_BOOTTIME)
