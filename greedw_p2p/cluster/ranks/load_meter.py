"""Measures a device's load from the usage that its ranks state with their sums.

The ranks of a device get each result at the same time, so the device is busy for as long as its
busiest rank. All times are medians of the newest steps, which omits compilation and evaluation.
"""

from collections import deque
from collections.abc import Sequence
from statistics import median_low
from typing import Final

from greedw_p2p.cluster.log.history import DeviceLoad
from greedw_p2p.cluster.ranks.sums import RankUsage

STEPS_MIN: Final = 5
_STEPS_MAX: Final = 31
"""The number of the newest steps whose medians are reported."""


class LoadMeter:
    """The newest steps of one node's ranks."""

    def __init__(self) -> None:
        self._steps = deque[tuple[int, ...]](maxlen=_STEPS_MAX)
        self._newest: Sequence[RankUsage] = ()
        self._last_step: tuple[Sequence[RankUsage], int, int] | None = None

    def record(self, usages: Sequence[RankUsage], now_us: int, sent_bytes: int) -> None:
        """Record a finished sum. ``sent_bytes`` counts the whole launch."""
        self._newest = usages
        if self._last_step is not None:
            earlier, then_us, then_bytes = self._last_step
            pairs = list(zip(usages, earlier, strict=True))
            if any(new.steps == old.steps for new, old in pairs):
                return
            # A count starts again in each new process of a rank.
            if (steps := min(new.steps - old.steps for new, old in pairs)) > 0:
                busy_us = max(new.busy_us - old.busy_us for new, old in pairs)
                totals = now_us - then_us, max(busy_us, steps), max(sent_bytes - then_bytes, 0)
                self._steps.append(tuple(total // steps for total in totals))
        if all(one.steps for one in usages):
            self._last_step = usages, now_us, sent_bytes

    def load(self, *, lacks_memory: bool) -> DeviceLoad:
        """Return the load. It has no times before ``STEPS_MIN`` steps."""
        steps = self._steps if len(self._steps) >= STEPS_MIN else [(0, 0, 0)]
        step_us, busy_us, sent_bytes = map(median_low, zip(*steps, strict=True))
        peaks = [one.peak_bytes for one in self._newest] or [0]
        memory_bytes = all(peaks) * (
            sum(peaks) + min((x.free_bytes for x in self._newest), default=0)
        )
        return DeviceLoad(step_us, busy_us, sent_bytes, max(peaks), memory_bytes, lacks_memory)
