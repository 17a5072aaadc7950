"""The rows, the stored cells and the tables of the wall-clock benchmark."""

import math
from itertools import accumulate
from pathlib import Path

import pytest

from contest.cells import Cell, Point, Results
from contest.contention import Contention, parse_passes, waited_s
from contest.rows import ROWS
from wall_clock import parse, selection


def finished(total_s: float, loss: float, waited: float = 0.0) -> Cell:
    curve = [Point(1, 5.0, loss)]
    return Cell("finished", total_s, curve, curve, contention=Contention(waited=waited))


@pytest.mark.parametrize(
    ("name", "ratio"),
    [("finetune", 13.4), ("lora", 0.107), ("lora-slow", 5.33), ("lm", 1.0), ("cnn", 4.1)],
)
def test_scale_model_has_the_real_ratio_of_transfer_to_step(name: str, ratio: float) -> None:
    workload, node = ROWS[name].workload, ROWS[name].topology().nodes[0]
    transfer_s = 32 * workload.parameters / (node.up_mbit * 1e6)
    assert transfer_s / workload.step_s == pytest.approx(ratio, rel=0.01)


def test_output_is_divided_into_losses_and_notes() -> None:
    cell = Cell()
    for line in ("a note", "step 1 training 2.5 at 103.000", "step 1 held-out 2.0 at 104.500"):
        cell.read_line(line, started_s=100.0)
    assert cell == Cell(training=[Point(1, 3, 2.5)], held_out=[Point(1, 4.5, 2)], notes=["a note"])


@pytest.mark.parametrize(
    ("steps_s", "expected_s"),
    [([30, 20, 20], 2010), ([30, 20], None), ([30, 20, 1], None), ([1] * 20 + [60], None)],
)
def test_only_steadily_slow_steps_are_projected(steps_s: list[int], expected_s: int | None) -> None:
    curve = [Point(step, at_s, 1.0) for step, at_s in enumerate(accumulate(steps_s), 1)]
    assert Cell(training=curve).projected_s(100, python_step_s=3.0) == expected_s


def test_waits_within_a_pass_count_only_if_it_ends_late() -> None:
    assert waited_s(parse_passes("7 1 0 2 10\n8 1 0 1 50\n7 1 0.5 11 20\n")) == 3.5


def test_table_marks_cells_that_are_not_clean_measurements(tmp_path: Path) -> None:
    results, row = Results(tmp_path), ROWS["lm"]
    results.save(row, "python", finished(300, 2.0))
    results.save(row, "greedw", Cell("timed out", 600))
    results.save(row, "fastest", finished(150, 2.03, waited=0.2))
    results.save(row, "ddp", Cell("projected", 900))
    results.save(row, "powersgd", finished(150, math.nan))
    results.save(row.varied(0.1, seed=1), "diloco", finished(20, 3.0))
    assert results.summary([row]).splitlines()[2].strip("| ").split(" | ")[1:] == [
        "300 s, loss 2.000", "over 2.00", "0.50, +1.5 % †", "3.00, projected", "0.50, diverged",
    ]  # fmt: skip


def test_resume_selects_missing_and_failed_cells(tmp_path: Path) -> None:
    Results(tmp_path).save(ROWS["lora"], "python", finished(300, 1.0))
    Results(tmp_path).save(ROWS["lora"], "ddp", Cell("failed"))
    words = ["--rows=lora,lora-slow", "--contenders=python,ddp", f"--output={tmp_path}", "--resume"]
    chosen = [(each.row.name, each.contender) for each in selection(parse(words))]
    assert chosen == [("lora", "ddp"), ("lora-slow", "ddp")]


def test_ranks_are_compared_with_the_same_script_under_torchrun(tmp_path: Path) -> None:
    results, row = Results(tmp_path), ROWS["one_slow8"]
    assert row.script("ranks") == row.script("ranks-fastest") == row.script("ddp")
    assert [node.up_mbit for node in row.topology().nodes] == [200] * 7 + [50]
    results.save(row, "ddp", finished(400, 2.0))
    results.save(row, "ranks", finished(240, 2.0))
    *_, measured, missing = results.summary([row, ROWS["slow4"]]).splitlines()
    assert measured.endswith("| 400 s, loss 2.000 | 0.60, +0.0 % |")
    assert missing.endswith("Mbit/s | not measured | not measured |")
