"""The rows, the stored cells and the tables of the wall-clock benchmark."""

import math
from itertools import accumulate
from pathlib import Path

import pytest

from contest.cells import Cell, Point, Results
from contest.contention import Contention, parse_passes, pass_log, waited_s
from contest.rows import MODELS, ROWS
from greedw_p2p.compute.interception.caches import cache_directories
from wall_clock import CELLS, parse, selection


def finished(total_s: float, loss: float, waited: float = 0.0) -> Cell:
    curve = [Point(1, 5.0, loss)]
    return Cell("finished", total_s, curve, curve, contention=Contention(waited=waited))


@pytest.mark.parametrize(
    ("name", "ratio"),
    [
        ("finetune", 13.4),
        ("lora", 0.107),
        ("lora-two", 0.107),
        ("lora-slow", 5.33),
        ("lm", 1.0),
        ("cnn", 4.1),
    ],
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


def test_a_projection_repeats_the_waits_of_the_steps_but_not_of_the_start() -> None:
    assert waited_s(parse_passes("7 1 0 5 5\n7 1 0.25 5.25 6\n"), extension=100) == 55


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
        "DDP: 3.00, projected",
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


def test_best_peer_is_the_fastest_within_two_percent_of_the_loss(tmp_path: Path) -> None:
    results, row = Results(tmp_path), ROWS["cnn"]
    results.save(row, "python", finished(300, 2.0))
    results.save(row, "fastest", finished(50, 2.0))
    results.save(row, "diloco", finished(100, 2.05))
    results.save(row, "powersgd", Cell("projected", 120))
    assert results.summary([row]).endswith("| none |\n")
    results.save(row, "ddp", finished(180, 2.0))
    results.save(row, "ddp-equal", finished(150, 2.03))
    assert results.summary([row]).endswith("| DDP with equal batches: 0.50, +1.5 % |\n")


def test_equal_batches_are_a_separate_command_only_on_unequal_machines(tmp_path: Path) -> None:
    row = ROWS["lora-two"]
    assert row.script("ddp")[-3:] == ["--speeds", "1.0", "0.5"]
    assert row.script("ddp-equal") == [*row.script("ddp")[:-1], "1.0"]
    words = ["--rows=quick,lora-two", "--contenders=ddp,ddp-equal", f"--output={tmp_path}"]
    chosen = [(each.row.name, each.contender) for each in selection(parse(words))]
    assert chosen == [("quick", "ddp"), ("lora-two", "ddp"), ("lora-two", "ddp-equal")]


def test_every_contenders_files_exist() -> None:
    names = {name for row in ROWS.values() for one in row.contenders for name in row.files(one)}
    assert all((MODELS / name).is_file() for name in names)


@pytest.mark.parametrize(
    ("name", "gradient", "state"),
    [
        ("finetune", 0.1675, 0.5025),
        ("lora", 0.004 / 3, 0.412 / 3),
        ("quick", 0, 0),
        ("fast4", 0, 0),
    ],
)
def test_copies_take_the_real_fraction_of_a_step(name: str, gradient: float, state: float) -> None:
    workload, (byte_s, state_s) = ROWS[name].workload, ROWS[name].copies()
    assert 4 * workload.parameters * byte_s / workload.step_s == pytest.approx(gradient)
    assert state_s / workload.step_s == pytest.approx(state)


def test_published_cell_is_small_and_has_the_same_times(tmp_path: Path) -> None:
    results, row = Results(tmp_path / "logs", tmp_path / "cells"), ROWS["cnn"]
    curve = [Point(step, 5 + step / 2, 1.23456) for step in range(1, 401)]
    status = {"runs": [{"directory": str(tmp_path), "timing": {"seconds": 1}}]}
    cell = Cell("finished", 206, curve, curve[-1:], [str(tmp_path)], status, error=str(tmp_path))
    results.save(row, "greedw", cell)
    (file,) = (tmp_path / "cells").iterdir()
    assert file.stat().st_size < 2000
    assert str(tmp_path) not in file.read_text()
    stored = Results(file.parent).load(row, "greedw")
    assert stored is not None
    assert (stored.step_s, stored.mean_step_s, stored.loss) == (0.5, 0.5, 1.23456)


@pytest.mark.parametrize("option", ["--length=0.1", "--seed=2", "--bursts", "--output=other"])
def test_only_the_standard_cells_are_published(option: str) -> None:
    assert parse([]).results.cells == CELLS != parse([option]).results.cells


def test_worker_may_append_to_the_pass_log_of_its_script(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_HOME", str(tmp_path))
    managed = cache_directories([]).managed
    assert any(pass_log(tmp_path, 0).is_relative_to(directory) for directory in managed)
