"""The failure and the return of the second machine during a command."""

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Final

from contest.cells import Cell, Failure, Point, Results
from contest.rows import CONTENDERS, OutagePlan, Row
from network.cluster import CommandError
from report import table

FAILING_MACHINE: Final = 1

_HEAD: Final = (
    "command", "machine killed", "machine back", "first step with it",
    "longest time without progress", "repeated steps",
)  # fmt: skip


class Outage:
    """Kills and restarts the machine as planned, and records the times in the cell."""

    def __init__(
        self, plan: OutagePlan, kill: Callable[[], None], restart: Callable[[], None]
    ) -> None:
        self._plan = plan
        self._kill = kill
        self._restart = restart

    def advance(self, cell: Cell) -> None:
        """Take the action that is due at the cell's newest step and time, if any."""
        if (failure := cell.failure) is None:
            if cell.training and cell.training[-1].step >= self._plan.step:
                self._kill()
                cell.failure = Failure(cell.training[-1].step, round(cell.total_s, 3))
        elif failure.back_s is None and cell.total_s >= failure.killed_s + self._plan.seconds:
            self._restart()
            failure.back_s = round(cell.total_s, 3)


def record_recovery(cell: Cell, shared_steps_s: Iterable[float]) -> None:
    """Complete a finished cell's failure, given the times of the steps with both machines.

    Raises:
        CommandError: the command has not had the whole outage.
    """
    failure = cell.failure
    if failure is None or failure.back_s is None:
        raise CommandError("the command ended before the killed machine was back; use more steps")
    later_s = (round(at_s, 3) for at_s in shared_steps_s if at_s > failure.back_s)
    failure.rejoined_s = min(later_s, default=None)
    progress = _without_repetitions(cell.training)
    failure.repeated_steps = len(cell.training) - len(progress)
    gaps_s = (b.seconds - a.seconds for a, b in pairwise(progress) if b.step > failure.step)
    failure.stalled_s = round(max(gaps_s, default=0.0), 3)


def failure_table(results: Results, rows: Sequence[Row]) -> str:
    """Return a line for each finished command with a failure; nothing without any."""
    lines = [
        [CONTENDERS[contender], *_texts(cell.failure)]
        for row in rows
        for contender in row.contenders
        if (cell := results.load(row, contender)) and cell.outcome == "finished" and cell.failure
    ]
    return table(_HEAD, lines) if lines else ""


def _without_repetitions(training: Iterable[Point]) -> list[Point]:
    first: dict[int, Point] = {}
    for point in training:
        first.setdefault(point.step, point)
    return list(first.values())


def _texts(failure: Failure) -> list[str]:
    return [
        f"{failure.killed_s:,.0f} s, after step {failure.step}",
        f"{failure.back_s:,.0f} s",
        "none" if failure.rejoined_s is None else f"{failure.rejoined_s:,.0f} s",
        f"{failure.stalled_s:,.0f} s",
        str(failure.repeated_steps),
    ]
