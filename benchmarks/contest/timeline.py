"""The timeline of a command: its first step, its hand-over, and the work of each machine."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from contest.cells import Cell, Results
from contest.rows import CONTENDERS, RealLoraRow, Row
from network.cluster import node_name
from report import table

_HEAD: Final = (
    "command", "first step", "hand-over", "later steps", "whole command", "held-out loss",
    "samples per machine", "commit",
)  # fmt: skip


def samples_by_machine(row: RealLoraRow, audits: Sequence[Mapping[str, Any]]) -> tuple[int, ...]:
    """Return the samples of each machine in a finished run, given the audits of its jobs.

    The script, on the first machine, has computed the steps that no job has.
    """
    samples = Counter[str]()
    for audit in audits:
        samples.update({node["name"]: node["samples"] for node in audit["nodes"]})
    samples[node_name(0)] += max(row.samples - samples.total(), 0)
    return tuple(samples[node_name(machine)] for machine in range(len(row.speeds)))


def timeline_table(results: Results, rows: Sequence[Row]) -> str:
    """Return a line for each finished command of ``real-lora``; nothing without any."""
    # The key gives the shared command of ``python`` a single line.
    lines = {
        results.directory(row, contender): [_command_text(row, contender), *_texts(cell)]
        for row in rows
        if isinstance(row, RealLoraRow)
        for contender in row.contenders
        if (cell := results.load(row, contender)) and cell.outcome == "finished"
    }
    return table(_HEAD, lines.values()) if lines else ""


def _command_text(row: RealLoraRow, contender: str) -> str:
    command = CONTENDERS[contender]
    return f"{command}, {row.situation}" if row.situation and contender != "python" else command


def _texts(cell: Cell) -> list[str]:
    hand_over = cell.hand_over
    return [
        f"{cell.training[0].seconds:.1f} s",
        "none" if hand_over is None else f"{hand_over.seconds:.1f} s, after step {hand_over.step}",
        _later_step_text(cell),
        f"{cell.total_s:,.1f} s",
        "diverged" if cell.loss is None else f"{cell.loss:.4f}",
        ", ".join(f"{count} ({100 * count / sum(cell.samples):.0f} %)" for count in cell.samples),
        cell.commit or "unknown",
    ]


def _later_step_text(cell: Cell) -> str:
    """Return the mean time of the steps after the job's first one, or else the script's."""
    own_steps = 0 if cell.hand_over is None else cell.hand_over.step
    # A median would be too low, because a script can receive several steps of its job at once.
    later = Cell(training=[point for point in cell.training if point.step > own_steps])
    return "-" if later.mean_step_s is None else f"{later.mean_step_s:.2f} s"
