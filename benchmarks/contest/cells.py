"""The result of one command, its files, and the tables of all results."""

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final, Literal, NamedTuple

import msgspec

from contest.contention import Contention
from contest.counts import Counts
from contest.rows import CONTENDERS, Row
from report import table

CELL_FILE: Final = "cell.json"
PROJECTION_S: Final = 10.0
"""The shortest sequence of steps from which a total time is projected."""

_NOT_MEASURED: Final = "not measured"
_LOSS_LINE: Final = re.compile(r"step (\d+) (training|held-out) (\S+) at (\d+\.\d{3})")
_DETAILS: Final = (
    "command", "total", "first step", "held-out loss", "estimate for python",
    "CPU time", "other load", "waited",
)  # fmt: skip


class Point(NamedTuple):
    """A loss, and the seconds from the command's start until the script printed it."""

    step: int
    seconds: float
    loss: float | None
    """None in a stored cell if the loss was not finite."""


class Cell(msgspec.Struct):
    """The measurements of one command."""

    outcome: Literal["finished", "projected", "timed out", "failed"] = "failed"
    total_s: float = 0.0
    training: list[Point] = []
    held_out: list[Point] = []
    notes: list[str] = []
    """All other output, which includes greedw's chosen mode and its estimates."""

    status: dict[str, Any] | None = None
    """The output of ``greedw jobs --json`` after the command."""

    contention: Contention = msgspec.field(default_factory=Contention)
    error: str = ""
    counts: Counts | None = None
    """The events in the daemons' logs; None without daemons, or with too few steps."""

    has_bursts: bool = False

    @property
    def loss(self) -> float | None:
        """The final held-out loss, if any."""
        return self.held_out[-1].loss if self.outcome == "finished" else None

    @property
    def step_s(self) -> float:
        """The median time of the later half of the steps, without warm-up and evaluations."""
        return median(b.seconds - a.seconds for a, b in pairwise(self._later_steps()))

    @property
    def mean_step_s(self) -> float | None:
        """The mean time of the steps after the first, with evaluations; None without any."""
        if len(self.training) < 2:
            return None
        first, last = self.training[0], self.training[-1]
        return (last.seconds - first.seconds) / max(last.step - first.step, 1)

    @property
    def estimated_python_s(self) -> float | None:
        """The time that greedw has estimated for the best machine alone, if any."""
        runs = (self.status or {}).get("runs") or [{}]
        return (runs[-1].get("timing") or {}).get("alone_seconds")

    def read_line(self, line: str, started_s: float) -> None:
        """Record a line of output from a command that started at this Unix time."""
        if found := _LOSS_LINE.search(line):
            curve = self.training if found[2] == "training" else self.held_out
            curve.append(
                Point(int(found[1]), round(float(found[4]) - started_s, 3), float(found[3]))
            )
        elif line.strip():
            self.notes.append(line.rstrip())

    def projected_s(self, steps: int, python_step_s: float) -> float | None:
        """Return the projected total if the first half of the steps is slower than under python."""
        later = self._later_steps()
        if not 3 <= len(self.training) <= steps / 2:
            return None
        if later[-1].seconds - later[0].seconds < PROJECTION_S or self.step_s <= python_step_s:
            return None
        return later[-1].seconds + (steps - later[-1].step) * self.step_s

    def _later_steps(self) -> list[Point]:
        return self.training[(len(self.training) - 1) // 2 :]


@dataclass(frozen=True, slots=True)
class Results:
    """A directory with a subdirectory for each cell."""

    path: Path

    def directory(self, row: Row, contender: str) -> Path:
        """Return a cell's directory. Rows with the same workload share the cell of ``python``."""
        name = row.workload.name if contender == "python" else row.name
        return self.path / f"{name}-{contender}-{row.workload.steps}-steps-seed-{row.seed}"

    def load(self, row: Row, contender: str) -> Cell | None:
        """Return a stored cell, if any."""
        path = self.directory(row, contender) / CELL_FILE
        return _read_cell(path) if path.exists() else None

    def python_baseline(self, row: Row) -> Cell | None:
        """Return the finished cell of ``python`` whose number of steps is nearest to the row's."""
        pattern = f"{row.workload.name}-python-*-steps-seed-{row.seed}/{CELL_FILE}"
        cells = map(_read_cell, sorted(self.path.glob(pattern)))
        return min(
            (cell for cell in cells if cell.outcome == "finished" and cell.training),
            key=lambda cell: abs(cell.training[-1].step - row.workload.steps),
            default=None,
        )

    def save(self, row: Row, contender: str, cell: Cell) -> None:
        """Store a cell atomically, because concurrent tasks read the cells of ``python``."""
        partial = self.directory(row, contender) / f"{CELL_FILE}.partial"
        partial.parent.mkdir(parents=True, exist_ok=True)
        partial.write_bytes(msgspec.json.encode(cell))
        partial.replace(partial.with_name(CELL_FILE))

    def summary(self, rows: Sequence[Row]) -> str:
        """Return the times and losses relative to the baseline, in a table per kind of row."""
        lines = defaultdict[tuple[str, ...], list[list[str]]](list)
        for row in rows:
            baseline, *others = (self.load(row, contender) for contender in row.contenders)
            texts = cell_text(baseline), *(cell_text(cell, baseline) for cell in others)
            lines[row.contenders].append([row.title, *texts])
        return "\n".join(_measured_table(names, lines[names]) for names in lines)

    def details(self, rows: Sequence[Row]) -> str:
        """Return a table with a line for each command that has taken a step."""
        lines = (
            [
                f"{row.name}, {contender}: {cell.outcome}",
                f"{cell.total_s:,.0f} s",
                f"{cell.training[0].seconds:.0f} s",
                "-" if cell.loss is None else f"{cell.loss:.4f}",
                f"{cell.estimated_python_s:.0f} s" if cell.estimated_python_s else "-",
                f"{cell.contention.cpu_s:.0f} s",
                f"{cell.contention.other_cores:.2f} cores",
                "-" if cell.contention.waited is None else f"{100 * cell.contention.waited:.0f} %",
            ]
            for row in rows
            for contender in row.contenders
            if (cell := self.load(row, contender)) and cell.training
        )
        return table(_DETAILS, lines)


def _read_cell(path: Path) -> Cell:
    return msgspec.json.decode(path.read_bytes(), type=Cell)


def _measured_table(names: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Return a table without the contenders that have no cell."""
    columns = zip(["workload", *(CONTENDERS[name] for name in names)], *lines, strict=True)
    head, *rows = zip(*(one for one in columns if set(one[1:]) != {_NOT_MEASURED}), strict=True)
    return table(head, rows)


def cell_text(cell: Cell | None, baseline: Cell | None = None) -> str:
    """Return a cell's time and loss, relative to ``baseline`` if that has finished."""
    if cell is None:
        return _NOT_MEASURED
    if baseline is None or baseline.loss is None:
        time, loss = f"{cell.total_s:,.0f} s", cell.loss and f"loss {cell.loss:.3f}"
    else:
        time = f"{cell.total_s / baseline.total_s:.2f}"
        # Adding 0 turns a negative zero into a positive one.
        loss = cell.loss and f"{round(100 * (cell.loss / baseline.loss - 1), 1) + 0:+.1f} %"
    mark = " †" if cell.contention.is_distorting else ""
    return {
        "finished": f"{time}, {loss or 'diverged'}{mark}",
        "projected": f"{time}, projected{mark}",
        "timed out": f"over {time}{mark}",
        "failed": "failed",
    }[cell.outcome]
