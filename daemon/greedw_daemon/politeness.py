"""How much of this machine's speed greedw may use, now: what its owner said, by hour and by load.

The machine tells the others with each round, and all give it less to compute from the next one on.
"""

import asyncio
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import psutil

from greedw_daemon.system.log_setup import get_logger

LOOK_S: Final = 2.0
"""Time over which the load is averaged."""

LOOKS_TO_PAUSE: Final = 3
LOOKS_TO_GO_ON: Final = 5
"""So many looks in a row must say the same: a load that comes and goes moves no shares."""

GO_ON_BELOW: Final = 0.75
"""Work goes on when the load of others is below this part of what made it pause."""

_HOURS: Final = re.compile(r"\s*(\d\d?):(\d\d)\s*-\s*(\d\d?):(\d\d)\s*=\s*([0-9.]+)\s*")
_DAY_MINUTES: Final = 24 * 60

log = get_logger()


@dataclass(frozen=True, slots=True)
class Hours:
    """A part of each day, in minutes since midnight, and the share of speed that holds in it."""

    start: int
    stop: int
    percent: int

    def holds_at(self, minute: int) -> bool:
        """Tell whether a minute of the day is in it; it may last past midnight."""
        return (minute - self.start) % _DAY_MINUTES < (self.stop - self.start) % _DAY_MINUTES


class Wishes(Protocol):
    """What the machine's owner has said: the settings."""

    @property
    def share(self) -> int:
        """Percent of its speed at any other time."""
        ...

    @property
    def share_hours(self) -> Sequence[Hours] | None:
        """Hours with shares of their own, if any; the first that holds counts."""
        ...

    @property
    def pause_load(self) -> int | None:
        """Percent of all processors that others may use before greedw pauses; None is never."""
        ...


def parse_percent(text: str) -> int:
    """Return a share of 1 in percent.

    Raises:
        ValueError: it is no number from 0 to 1.
    """
    share = float(text)
    if not 0 <= share <= 1:  # and so is no NaN
        raise ValueError(text)
    return round(100 * share)


def parse_hours(text: str) -> tuple[Hours, ...]:
    """Return hours as people write them: ``08:00-18:00 = 0.25, 18:00-22:00 = 0.5``.

    Raises:
        ValueError: they are not written so.
    """
    return tuple(_hours(part) for part in text.split(",") if part.strip())


def _hours(text: str) -> Hours:
    found = _HOURS.fullmatch(text)
    if found is None:
        raise ValueError(text)
    first, first_minute, last, last_minute = (int(figure) for figure in found.groups()[:4])
    start, stop = 60 * first + first_minute, 60 * last + last_minute
    is_time = max(first_minute, last_minute) < 60 and start < _DAY_MINUTES and stop <= _DAY_MINUTES
    if not is_time or start == stop:
        raise ValueError(text)
    return Hours(start, stop % _DAY_MINUTES, parse_percent(found[5]))


class Politeness:
    """Says how much of the machine's speed greedw may use."""

    def __init__(
        self,
        wishes: Wishes,
        *,
        minute_of_day: Callable[[], int] | None = None,
        busy_s: "Callable[[], BusyTimes] | None" = None,
    ) -> None:
        """Begin with what the settings say; the clock and the load can be given, for tests."""
        self.wishes = wishes
        """They may be replaced at any time."""

        self._minute_of_day = minute_of_day or _minute_now
        self._busy_s = busy_s or read_busy_times
        self._before: BusyTimes | None = None
        self._looking: asyncio.Future[BusyTimes] | None = None
        self._looks_against = 0
        self._is_paused = False

    @property
    def percent(self) -> int:
        """Percent of its speed that the machine gives now; 0 is a pause."""
        if self._is_paused:
            return 0
        told = self.wishes.share_hours
        if not told:
            return self.wishes.share
        minute = self._minute_of_day()
        holding = (hours.percent for hours in told if hours.holds_at(minute))
        return next(holding, self.wishes.share)

    def tick(self) -> None:
        """Look at the load now and then, in a thread: it takes a look at every process."""
        if self.wishes.pause_load is None:
            self._before, self._is_paused, self._looks_against = None, False, 0
            return
        is_due = self._before is None or time.monotonic() - self._before.at_s >= LOOK_S
        if not is_due or self._looking is not None:
            return
        self._looking = asyncio.get_running_loop().run_in_executor(None, self._busy_s)
        self._looking.add_done_callback(self._looked)

    def _looked(self, looking: "asyncio.Future[BusyTimes]") -> None:
        self._looking = None
        if not looking.cancelled():
            self.note(looking.result())

    def note(self, now: "BusyTimes") -> None:
        """Take in what the processors have done; pause or go on when that has held for a while."""
        before, self._before = self._before, now
        limit = self.wishes.pause_load
        if before is None or limit is None:
            return
        load = now.percent_of_others_since(before)
        is_against = load < GO_ON_BELOW * limit if self._is_paused else load > limit
        self._looks_against = self._looks_against + 1 if is_against else 0
        if self._looks_against >= (LOOKS_TO_GO_ON if self._is_paused else LOOKS_TO_PAUSE):
            self._is_paused, self._looks_against = not self._is_paused, 0
            event = "paused for others" if self._is_paused else "going on after others"
            log.info(event, load_percent=round(load), pause_load=limit)


@dataclass(frozen=True, slots=True)
class BusyTimes:
    """Seconds of all processors since the machine started: whose they were, as far as known."""

    at_s: float
    all_s: float
    """Busy or not."""

    busy_s: float
    own_s: float
    """Of this process and its workers."""

    def percent_of_others_since(self, before: "BusyTimes") -> float:
        """Return how busy others have kept the processors since then."""
        others_s = (self.busy_s - before.busy_s) - max(self.own_s - before.own_s, 0.0)
        return 100 * max(others_s, 0.0) / max(self.all_s - before.all_s, 1e-9)


def read_busy_times() -> BusyTimes:
    """Read them; blocks for some milliseconds."""
    times: Any = psutil.cpu_times()  # its fields depend on the system
    busy_s: float = times.user + times.nice + times.system + times.irq + times.softirq
    me = psutil.Process()
    own_s = 0.0
    for process in (me, *me.children(recursive=True)):
        try:
            used: Any = process.cpu_times()
        except psutil.Error:  # it has just ended
            continue
        own_s += used.user + used.system
    return BusyTimes(time.monotonic(), busy_s + times.idle + times.iowait, busy_s, own_s)


def _minute_now() -> int:
    now = time.localtime()
    return 60 * now.tm_hour + now.tm_min
