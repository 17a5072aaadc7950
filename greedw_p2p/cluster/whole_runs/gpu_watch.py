"""Decides from the driver's readings whether another program occupies a host's GPU.

Rules:

1. A GPU is occupied if over a third of its memory, and over ``DISPLAY_BYTES_MAX``, is in use while
   greedw has no process on it. Without a reading, it is free.
2. While greedw uses the GPU, and for ``RELEASE_US`` afterwards, the memory may be greedw's own.
   Such a reading can only lower the other program's amount. The driver's list of processes would
   not tell them apart, because its process ids are wrong in containers, and WSL has none.
3. An unexpectedly full GPU delays starts by ``NOTICE_US``. Either greedw's own memory is released
   in that time, or the origins can move their runs. A known occupation delays nothing.
4. A query keeps a laptop's GPU awake. It therefore needs a reason: a request, a run that may start,
   or the end of greedw's own use.
"""

from typing import Final, NamedTuple

from greedw_p2p.cluster.whole_runs.records import GpuUsage
from greedw_p2p.limits import MIB

DISPLAY_BYTES_MAX: Final = 1536 * MIB
"""A desktop with a browser can use over a third of a small GPU."""

RELEASE_US: Final = 5_000_000
"""Time in which the driver frees the memory of a process that has ended."""

NOTICE_US: Final = 2_000_000
"""Time in which an origin answers a host's report with its withdrawals."""

OUTDATED_US: Final = 10_000_000
"""The age from which an origin waits for a new reading."""

RENEWAL_US: Final = 7_000_000
"""The age from which a request causes a query. Repeated requests keep the reading current."""

_START_INTERVAL_US: Final = 1_000_000
_MEMORY_STEP_BYTES: Final = 512 * MIB
_LOAD_STEP_PERCENT: Final = 10
"""Each change of a reported value sends the whole queue to all peers."""


class GpuReading(NamedTuple):
    """The driver's answer for one GPU. A value that it does not know is 0, or None for the load."""

    name: str
    total_bytes: int
    used_bytes: int
    load_percent: int | None


class GpuWatch:
    """One GPU. ``usage`` has its rounded values, or is None without a reading."""

    def __init__(self) -> None:
        self.usage: GpuUsage | None = None
        self._queried_us = -OUTDATED_US
        self._used_us = -2 * OUTDATED_US
        self._requested_us = -OUTDATED_US
        self._delayed_until_us = 0

    def note_own_use(self, now_us: int) -> None:
        """Note that a process of greedw may have memory on the GPU."""
        self._used_us = now_us

    def note_request(self, now_us: int) -> None:
        """Note that a user or a waiting run needs a current reading."""
        self._requested_us = now_us

    def is_outdated(self, now_us: int) -> bool:
        """Return whether a request would have renewed the reading."""
        return now_us >= self._queried_us + OUTDATED_US

    def is_query_due(self, now_us: int, *, has_ready_run: bool) -> bool:
        """Return whether rule 4 gives a reason, for which the newest reading is too old."""
        has_use_ended = self._queried_us <= self._used_us < now_us
        is_requested = self._requested_us >= self._queried_us + RENEWAL_US
        is_starting = has_ready_run and now_us >= self._queried_us + _START_INTERVAL_US
        return has_use_ended or is_requested or is_starting

    def record(self, reading: GpuReading | None, *, queried_us: int, now_us: int) -> None:
        """Take the answer to a query that has begun at ``queried_us``."""
        self._queried_us = queried_us
        if reading is None or not reading.total_bytes:
            self.usage = None
            return
        before = self.usage or GpuUsage()
        used_bytes = _steady(before.used_bytes, reading.used_bytes, _MEMORY_STEP_BYTES)
        is_full = reading.used_bytes > max(reading.total_bytes // 3, DISPLAY_BYTES_MAX)
        other_bytes = used_bytes if is_full else 0
        if not is_full:
            self._delayed_until_us = 0
        elif not before.other_bytes and queried_us > self._used_us:
            self._delayed_until_us = now_us + NOTICE_US
        if queried_us < self._used_us + RELEASE_US:
            other_bytes = min(other_bytes, before.other_bytes)
        load = reading.load_percent
        if load is not None:
            load = _steady(before.load_percent or 0, min(load, 100), _LOAD_STEP_PERCENT)
        self.usage = GpuUsage(used_bytes, load, other_bytes)

    def delays_starts(self, now_us: int) -> bool:
        """Return whether rule 3 applies."""
        return now_us < self._delayed_until_us


def _steady(reported: int, measured: int, step: int) -> int:
    """Round a value, but keep the reported one while it is less than a step away."""
    return reported if abs(measured - reported) < step else (measured + step // 2) // step * step
