"""CPU throttle: the share of this machine's CPU that greedw may use, by time of day and by load.

In this module, "share" is that percentage, not a node's work units in a round. The node reports the
percentage to its peers with each round, and they adjust its work from the next round on.
"""

import asyncio
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import psutil

from greedw_daemon.system.log_setup import get_logger

SAMPLE_S: Final = 2.0
"""Interval over which the load is averaged."""

SAMPLES_TO_PAUSE: Final = 3
SAMPLES_TO_RESUME: Final = 5
"""Consecutive load samples required to pause or resume, so that brief spikes do not move work."""

RESUME_BELOW: Final = 0.75
"""Hysteresis: work resumes when other processes' load is below this fraction of the pause limit."""

_HOURS: Final = re.compile(r"\s*(\d\d?):(\d\d)\s*-\s*(\d\d?):(\d\d)\s*=\s*([0-9.]+)\s*")
_DAY_MINUTES: Final = 24 * 60

log = get_logger()


@dataclass(frozen=True, slots=True)
class Hours:
    """A daily time range, in minutes since midnight, and the share that applies during it."""

    start: int
    stop: int
    percent: int

    def contains(self, minute: int) -> bool:
        """Return whether a minute of the day is in the range, which may span midnight."""
        length = (self.stop - self.start) % _DAY_MINUTES or _DAY_MINUTES  # 00:00-24:00
        return (minute - self.start) % _DAY_MINUTES < length


class ThrottleSettings(Protocol):
    """The throttle settings chosen by the machine's owner."""

    @property
    def share(self) -> int:
        """Share of the machine, in percent, outside ``share_hours``."""
        ...

    @property
    def share_hours(self) -> Sequence[Hours] | None:
        """Time ranges with their own shares, if any; the first match applies."""
        ...

    @property
    def pause_load(self) -> int | None:
        """CPU load of other processes, in percent, above which greedw pauses; None if unset."""
        ...


def parse_percent(text: str) -> int:
    """Parse a fraction from 0 to 1 and return it in percent.

    Raises:
        ValueError: the text is not a number from 0 to 1.
    """
    share = float(text)
    if not 0 <= share <= 1:  # also rejects NaN
        raise ValueError(text)
    return round(100 * share)


def parse_hours(text: str) -> tuple[Hours, ...]:
    """Parse time ranges such as ``08:00-18:00 = 0.25, 18:00-22:00 = 0.5``.

    Raises:
        ValueError: the text is malformed.
    """
    return tuple(_hours(part) for part in text.split(",") if part.strip())


def _hours(text: str) -> Hours:
    found = _HOURS.fullmatch(text)
    if found is None:
        raise ValueError(text)
    first, first_minute, last, last_minute = (int(digits) for digits in found.groups()[:4])
    start, stop = 60 * first + first_minute, 60 * last + last_minute
    is_time = max(first_minute, last_minute) < 60 and start < _DAY_MINUTES and stop <= _DAY_MINUTES
    if not is_time or start == stop:
        raise ValueError(text)
    return Hours(start, stop % _DAY_MINUTES, parse_percent(found[5]))


class CpuThrottle:
    """Computes the share of this machine that greedw may currently use."""

    def __init__(
        self,
        settings: ThrottleSettings,
        *,
        minute_of_day: Callable[[], int] | None = None,
        busy_s: "Callable[[], BusyTimes] | None" = None,
    ) -> None:
        """Initialize from the settings. Tests can inject the clock and the load source."""
        self.settings = settings
        """The throttle settings, which may be replaced at any time."""

        self._minute_of_day = minute_of_day or _minute_now
        self._busy_s = busy_s or read_busy_times
        self._previous_sample: BusyTimes | None = None
        self._sampling: asyncio.Future[BusyTimes] | None = None
        self._samples_for_change = 0
        self._is_paused = False

    @property
    def percent(self) -> int:
        """Current share of the machine, in percent; 0 means paused."""
        if self._is_paused:
            return 0
        ranges = self.settings.share_hours
        if not ranges:
            return self.settings.share
        minute = self._minute_of_day()
        matching = (hours.percent for hours in ranges if hours.contains(minute))
        return next(matching, self.settings.share)

    def tick(self) -> None:
        """Sample the load periodically, in a thread because a sample scans every process."""
        if self.settings.pause_load is None:
            self._previous_sample, self._is_paused, self._samples_for_change = None, False, 0
            return
        should_sample = (
            self._previous_sample is None
            or time.monotonic() - self._previous_sample.at_s >= SAMPLE_S
        )
        if not should_sample or self._sampling is not None:
            return
        self._sampling = asyncio.get_running_loop().run_in_executor(None, self._busy_s)
        self._sampling.add_done_callback(self._on_sampled)

    def _on_sampled(self, sampling: "asyncio.Future[BusyTimes]") -> None:
        self._sampling = None
        if not sampling.cancelled():
            self.record(sampling.result())

    def record(self, now: "BusyTimes") -> None:
        """Record a CPU sample, and pause or resume after enough consecutive samples."""
        before, self._previous_sample = self._previous_sample, now
        limit = self.settings.pause_load
        if before is None or limit is None:
            return
        load = now.percent_of_others_since(before)
        favors_change = load < RESUME_BELOW * limit if self._is_paused else load > limit
        self._samples_for_change = self._samples_for_change + 1 if favors_change else 0
        if self._samples_for_change >= (SAMPLES_TO_RESUME if self._is_paused else SAMPLES_TO_PAUSE):
            self._is_paused, self._samples_for_change = not self._is_paused, 0
            event = "paused for others" if self._is_paused else "going on after others"
            log.info(event, load_percent=round(load), pause_load=limit)


@dataclass(frozen=True, slots=True)
class BusyTimes:
    """Cumulative CPU times, summed over all processors, with greedw's part where known."""

    at_s: float
    all_s: float
    """Total time, busy or idle."""

    busy_s: float
    own_s: float
    """Time used by this process and its workers."""

    def percent_of_others_since(self, before: "BusyTimes") -> float:
        """Return the CPU load of other processes since ``before``, in percent."""
        others_s = (self.busy_s - before.busy_s) - max(self.own_s - before.own_s, 0.0)
        return 100 * max(others_s, 0.0) / max(self.all_s - before.all_s, 1e-9)


def read_busy_times(daemon: int | None = None) -> BusyTimes:
    """Read the current CPU times; blocks for a few milliseconds.

    The process ``daemon``, by default this one, and its descendants count as greedw.
    """
    times: Any = psutil.cpu_times()  # the fields are platform-dependent
    busy_s: float = times.user + times.nice + times.system + times.irq + times.softirq
    me = psutil.Process(daemon)
    own_s = 0.0
    for process in (me, *me.children(recursive=True)):
        try:
            used: Any = process.cpu_times()
        except psutil.Error:  # the process has just exited
            continue
        own_s += used.user + used.system
    return BusyTimes(time.monotonic(), busy_s + times.idle + times.iowait, busy_s, own_s)


def _minute_now() -> int:
    now = time.localtime()
    return 60 * now.tm_hour + now.tm_min
