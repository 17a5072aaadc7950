"""The time under the charts: that of a job and of those it was resumed from, without the pauses."""

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import Final

TICKS_MAX: Final = 4
STEPS_S: Final = (
    1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400,
    172_800, 345_600, 604_800, 1_209_600, 2_419_200,
)  # fmt: skip
"""Each at most 2.5 times the one before, or a job would have one tick, or none, for a while."""

DAY_S: Final = 86_400

EDGE_PERCENT: Final = 6.0
"""Nearer to an edge, or to the tick before, a label has no room."""

MARK_PERCENT: Final = 1.2
"""Marks that are nearer to each other than that are one."""


@dataclass(frozen=True, slots=True)
class Happened:
    """Something that may show in the curves; ``is_loss`` if a machine was lost."""

    at_s: float
    told: str
    is_loss: bool


@dataclass(frozen=True, slots=True)
class Mark:
    """Where it is marked, in per cent from the left."""

    place: float
    told: str
    is_loss: bool


@dataclass(frozen=True)
class Axis:
    """Times from left to right: one piece for each job, the newest last."""

    pieces: Sequence[tuple[float, float]]

    @cached_property
    def length_s(self) -> float:
        """The time that all of it took."""
        return max(sum(end - begin for begin, end in self.pieces), 1e-3)

    @cached_property
    def _starts(self) -> Sequence[float]:
        return [0.0, *accumulate(end - begin for begin, end in self.pieces)]

    def place(self, at_s: float) -> float:
        """Return how far from the left a time is, in per cent."""
        for (begin, end), start in zip(self.pieces, self._starts, strict=False):
            if at_s <= end:
                return 100 * (start + max(0.0, at_s - begin)) / self.length_s
        return 100.0

    def joints(self) -> list[float]:
        """Return where a job was resumed, in per cent."""
        return [100 * start / self.length_s for start in self._starts[1:-1]]

    @cached_property
    def _step_s(self) -> int:
        steps = (step for step in STEPS_S if self.length_s / step <= TICKS_MAX)
        return next(steps, STEPS_S[-1])

    @property
    def grain(self) -> str:
        """What tells its ticks apart: the second, the minute or the day."""
        return "second" if self._step_s < 60 else "minute" if self._step_s < DAY_S else "day"

    def ticks(self) -> list[tuple[float, int]]:
        """Return (place, time) of some full hours, or minutes, or days, by this machine's clock."""
        step = self._step_s
        found: list[tuple[float, int]] = []
        for begin, end in self.pieces:
            ahead = time.localtime(begin).tm_gmtoff
            first = int((begin + ahead) // step + 1) * step - ahead
            for at in range(first, int(end) + 1, step):
                place = self.place(at)
                before = found[-1][0] if found else 0.0
                if before + EDGE_PERCENT < place < 100 - EDGE_PERCENT:
                    found.append((place, at))
        return found

    def marks(self, happened: Iterable[Happened]) -> list[Mark]:
        """Return what happened in these times; of marks too near to each other one."""
        found: list[Mark] = []
        for each in happened:
            if not any(begin <= each.at_s <= end for begin, end in self.pieces):
                continue
            place = self.place(each.at_s)
            if found and place - found[-1].place < MARK_PERCENT:
                before = found.pop()
                told = each.told if each.told == before.told else f"{before.told}; {each.told}"
                found.append(Mark(before.place, told, before.is_loss or each.is_loss))
            else:
                found.append(Mark(place, each.told, each.is_loss))
        return found
