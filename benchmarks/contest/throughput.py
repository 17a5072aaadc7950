"""The table of the rows with ranks: samples per second, relative to torchrun."""

from collections.abc import Sequence
from typing import Final

from contest.cells import Cell, Results
from contest.rows import CONTENDERS, PEERS, Row
from report import table

_HEAD: Final = (
    "workload", "command", "ranks", "samples per second, steps",
    "samples per second, whole command", "first step", "held-out loss",
)  # fmt: skip


def throughput_table(results: Results, rows: Sequence[Row]) -> str:
    """Return a line for each stored cell of the rows with ranks; empty without any."""
    lines: list[list[str]] = []
    for row in (row for row in rows if row.has_ranks):
        torchrun = results.load(row, row.contenders[0])
        for contender in row.contenders:
            if (cell := results.load(row, contender)) is not None:
                command = "torchrun" if contender in PEERS else CONTENDERS[contender]
                lines.append([row.title, command, *_texts(cell, torchrun)])
    return table(_HEAD, lines) if lines else ""


def _texts(cell: Cell, torchrun: Cell | None) -> list[str]:
    ranks = ":".join(map(str, cell.placement)) or "-"
    if cell.outcome != "finished":
        return [ranks, cell.outcome, "-", "-", "-"]
    loss = "diverged" if cell.loss is None else f"{cell.loss:.3f}"
    return [ranks, *_ratio_texts(cell, torchrun), f"{cell.training[0].seconds:.0f} s", loss]


def _ratio_texts(cell: Cell, torchrun: Cell | None) -> list[str]:
    if torchrun is None or torchrun.outcome != "finished":
        return ["-", "-"]
    batches = cell.batches_per_step / torchrun.batches_per_step
    samples = batches * cell.training[-1].step / torchrun.training[-1].step
    mark = " †" if cell.contention.is_distorting else ""
    whole = f"{samples * torchrun.total_s / cell.total_s:.2f}{mark}"
    if not cell.mean_step_s or not torchrun.mean_step_s:
        return ["-", whole]
    return [f"{batches * torchrun.mean_step_s / cell.mean_step_s:.2f}", whole]
