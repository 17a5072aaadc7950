"""The charts' time axis: a job and the jobs it resumed from, with the gaps removed."""

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import Final

TICKS_MAX: Final = 4
TICK_INTERVALS_S: Final = (
    1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400,
    172_800, 345_600, 604_800, 1_209_600, 2_419_200,
)  # fmt: skip
"""Tick intervals. Each is at most 2.5 times the previous, or some durations would get fewer than
two ticks."""

DAY_S: Final = 86_400

TICK_GAP_PERCENT: Final = 6.0
"""Minimum distance of a tick label from an edge or the previous tick, in percent of the width."""

MARK_GAP_PERCENT: Final = 1.2
"""Event markers closer together than this percentage of the width are merged."""


@dataclass(frozen=True, slots=True)
class TimelineEvent:
    """An event that may affect the curves.

    ``is_loss`` is true if a machine was lost or the job stalled, and false if the problem ended.
    """

    at_s: float
    text: str
    is_loss: bool


@dataclass(frozen=True, slots=True)
class Mark:
    """An event marker on the charts. ``place`` is its position in percent from the left."""

    place: float
    tooltip: str
    is_loss: bool


@dataclass(frozen=True)
class Axis:
    """A time axis made of one (start, end) interval per job, oldest first."""

    pieces: Sequence[tuple[float, float]]

    @cached_property
    def length_s(self) -> float:
        """Total duration of the intervals."""
        return max(sum(end - begin for begin, end in self.pieces), 1e-3)

    @cached_property
    def _starts(self) -> Sequence[float]:
        return [0.0, *accumulate(end - begin for begin, end in self.pieces)]

    def position(self, at_s: float) -> float:
        """Return the position of a time, in percent from the left."""
        for (begin, end), start in zip(self.pieces, self._starts, strict=False):
            if at_s <= end:
                return 100 * (start + max(0.0, at_s - begin)) / self.length_s
        return 100.0

    def resume_positions(self) -> list[float]:
        """Return the positions where a job was resumed, in percent from the left."""
        return [100 * start / self.length_s for start in self._starts[1:-1]]

    @cached_property
    def _step_s(self) -> int:
        steps = (step for step in TICK_INTERVALS_S if self.length_s / step <= TICKS_MAX)
        return next(steps, TICK_INTERVALS_S[-1])

    @property
    def resolution(self) -> str:
        """Resolution of the tick labels: "second", "minute" or "day"."""
        return "second" if self._step_s < 60 else "minute" if self._step_s < DAY_S else "day"

    def ticks(self) -> list[tuple[float, int]]:
        """Return (position, time) for ticks at multiples of the tick interval in local time."""
        step = self._step_s
        visible_ticks: list[tuple[float, int]] = []
        for begin, end in self.pieces:
            utc_offset_s = time.localtime(begin).tm_gmtoff
            first = int((begin + utc_offset_s) // step + 1) * step - utc_offset_s
            for at in range(first, int(end) + 1, step):
                position = self.position(at)
                before = visible_ticks[-1][0] if visible_ticks else 0.0
                if before + TICK_GAP_PERCENT < position < 100 - TICK_GAP_PERCENT:
                    visible_ticks.append((position, at))
        return visible_ticks

    def marks(self, events: Iterable[TimelineEvent]) -> list[Mark]:
        """Return markers for the events within the axis, merging those that are close."""
        markers: list[Mark] = []
        for event in events:
            if not any(begin <= event.at_s <= end for begin, end in self.pieces):
                continue
            position = self.position(event.at_s)
            if markers and position - markers[-1].place < MARK_GAP_PERCENT:
                before = markers.pop()
                text = (
                    event.text
                    if event.text == before.tooltip
                    else f"{before.tooltip}; {event.text}"
                )
                markers.append(Mark(before.place, text, before.is_loss or event.is_loss))
            else:
                markers.append(Mark(position, event.text, event.is_loss))
        return markers
