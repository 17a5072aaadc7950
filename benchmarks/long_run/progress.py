"""The script's steps and the machines' work over time, and the cost of each fault."""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from long_run.faults import Fault, FaultKind
from report import spread, table

WINDOW_S: Final = 5.0
SHARES: Final = (0.2, 0.5)
"""The bounds of each machine's share of the script's steps while all three train together."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The script's newest step, and the batches that each machine's device has computed."""

    at_s: float
    step: int
    batches: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Period:
    """The progress from the start of one fault to the start of the next one."""

    fault: Fault
    points: Sequence[Progress]

    @property
    def lost_s(self) -> float:
        """The time beyond that of the same steps at the speed after the recovery.

        The host's load varies, so the speed of the whole run would be a worse baseline.
        """
        step_s = shared_step_s(self.points)
        first, last = self.points[0], self.points[-1]
        return last.at_s - first.at_s - (last.step - first.step) * step_s

    @property
    def pause_s(self) -> float:
        """The longest time without a new step in the script's output."""
        pauses = (list(same) for _, same in itertools.groupby(self.points, lambda one: one.step))
        return max(pause[-1].at_s - pause[0].at_s for pause in pauses)

    @property
    def recovery_s(self) -> float:
        """The time from the fault's end until all machines train together; infinite if never."""
        end_s = self.points[0].at_s + self.fault.duration_s
        windows = shared_windows([point for point in self.points if point.at_s >= end_s])
        return next((first.at_s - end_s for first, _ in windows), math.inf)


def shared_windows(points: Sequence[Progress]) -> Iterator[tuple[Progress, Progress]]:
    """Yield the ends of the short intervals in which all machines have shared the steps.

    The upper bound of a share excludes a script that trains alone beside its abandoned job.
    """
    low, high = SHARES
    for index, first in enumerate(points):
        last = next((one for one in points[index:] if one.at_s >= first.at_s + WINDOW_S), None)
        if last is None:
            return
        steps = last.step - first.step
        computed = (new - old for new, old in zip(last.batches, first.batches, strict=True))
        if all(low * steps < batches < high * steps for batches in computed):
            yield first, last


def shared_step_s(points: Sequence[Progress]) -> float:
    """Return the median time of a step while all machines train together."""
    windows = shared_windows(points)
    return median((last.at_s - first.at_s) / (last.step - first.step) for first, last in windows)


def fault_table(periods: Sequence[Period]) -> str:
    """Return a row for each kind of fault on the script's machine, and on the other machines."""
    rows: list[list[str]] = []
    places = {"another machine": {1, 2}, "the script's machine": {0}}
    for (place, machines), kind in itertools.product(places.items(), FaultKind):
        found = [p for p in periods if p.fault.kind is kind and p.fault.machine in machines]
        times = [(p.fault.duration_s, p.pause_s, p.recovery_s, p.lost_s) for p in found]
        if found:
            cells = (spread(column, "s", 0) for column in zip(*times, strict=True))
            rows.append([f"{kind}, {place}", str(len(found)), *cells])
    return table(["fault", "count", "duration", "longest pause", "recovery", "lost time"], rows)
