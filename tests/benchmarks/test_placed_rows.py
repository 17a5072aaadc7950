"""The rows of the wall-clock benchmark in which a faster GPU gets more ranks."""

import runpy
from dataclasses import replace

import msgspec
import pytest

from contest.cells import Cell, Point, Results
from contest.contention import Contention, Pass
from contest.measurement import Measurement
from contest.placement import check_passes, with_recommended_placement
from contest.rows import GPU_VARIABLE, MODELS, PLACED, ROWS
from greedw_daemon.runs.status import RankDetails
from greedw_p2p.compute.shipping.launch import portable_variables
from network.cluster import CommandError
from wall_clock import parse, selection, stages, tables


def finished(placement, steps, first_s, step_s, total_s):
    curve = [Point(1 + n, first_s + n * step_s, 2.0) for n in range(steps)]
    return Cell(
        "finished", total_s, curve, curve[-1:], batches_per_step=sum(placement), placement=placement
    )


def printed_cells(results, row):
    return [line.strip("| ").split(" | ")[2:] for line in tables(results, [row]).splitlines()[2:]]


@pytest.mark.parametrize(("name", "model"), [("placed2", "lora-two"), ("placed4", "lora")])
def test_placed_row_has_the_machines_of_lora_and_equal_batches(name, model):
    row = ROWS[name]
    assert row.speeds == ROWS[model].speeds
    assert row.topology().nodes == ROWS[model].topology().nodes
    assert row.script("ranks") == row.script("ddp-equal")
    assert f"--batches-per-step={len(row.speeds)}" in row.script("ranks")


@pytest.mark.parametrize(
    ("recommended", "option", "steps"),
    [
        ({0: 2, 3: 1, 1: 2, 2: 1}, "node-0=2,node-1=2,node-2=1,node-3=1", 12),
        ({0: 2, 2: 1}, "node-0=2,node-2=1", 24),
    ],
)
def test_recommended_placement_trains_on_the_same_samples(tmp_path, recommended, option, steps):
    results, row, cell = Results(tmp_path), ROWS["placed4"], Cell("finished")
    pairs = tuple((f"node-{number}", ranks) for number, ranks in recommended.items())
    details = RankDetails((), (), 0, recommended=pairs)
    cell.read_status({"runs": [{"ranks": msgspec.to_builtins(details)}]})
    results.save(row, "ranks", cell)
    placed, ranks = with_recommended_placement(results, row), sum(recommended.values())
    assert placed.run_options(PLACED) == ("--ranks", option)
    assert steps * ranks == row.steps * row.batches_per_step
    script = placed.script(PLACED)
    assert {f"--steps={steps}", f"--batches-per-step={ranks}"} <= set(script)
    assert script[-ranks - 1 :] == ["--speeds", *["1.0"] * ranks]
    assert results.directory(placed, PLACED) == results.directory(row, PLACED)


@pytest.mark.parametrize(
    ("earlier", "error"),
    [
        (None, "add ranks to --contenders"),
        (Cell("timed out", recommended={"node-0": 1}), "add ranks to --contenders"),
        (Cell("finished"), "recommended no placement"),
    ],
)
def test_placed_cell_fails_without_a_recommendation(tmp_path, earlier, error):
    results, row = Results(tmp_path), ROWS["placed2"]
    if earlier:
        results.save(row, "ranks", earlier)
    cell = Measurement(row, PLACED, results, "python").take(slot=1)
    assert cell.outcome == "failed"
    assert error in cell.error


def test_placed_cell_starts_after_the_recommending_one_has_ended():
    options = parse(["--rows=placed2,quick", "--contenders=ranks-placed,ranks,python"])
    found = stages(selection(options), jobs=3)
    contenders = [([each.contender for each in stage], jobs) for stage, jobs in found]
    assert contenders == [(["ranks"], 3), ([PLACED], 3), (["python"], 1)]


def test_ranks_do_not_inherit_the_emulated_gpu_of_rank_0():
    assert portable_variables({GPU_VARIABLE: "0.1,2", "OTHER": "0.1,2"}) == {"OTHER": "0.1,2"}


@pytest.mark.parametrize("wrong", [(36, 0), (12, 24), (24, 0)])
def test_passes_on_another_machines_gpu_are_an_error(wrong):
    row, one = replace(ROWS["placed2"], chosen_placement=(2, 1)), Pass(7, 1, 0, 0, 0)
    check_passes(row, [[one] * 24, [one] * 12])
    with pytest.raises(CommandError, match=r"instead of \[24, 12\]"):
        check_passes(row, [[one] * count for count in wrong])


def test_passes_take_turns_only_on_the_same_gpu(tmp_path):
    reserve = runpy.run_path(str(MODELS / "emulated_turns.py"))["reserve"]
    requests = ("a", 10), ("a", 10.5), ("b", 10.5), ("a", 11), ("a", 30), ("a", 30)
    waits_s = [reserve(tmp_path / gpu, now_s, 3) for gpu, now_s in requests]
    assert waits_s == [0, 2.5, 0, 5, 0, 3]


def test_table_compares_samples_instead_of_steps(tmp_path):
    results, row = Results(tmp_path), ROWS["placed2"]
    placed = finished((2, 1), steps=12, first_s=25, step_s=6.25, total_s=100)
    placed.contention = Contention(waited=0.2)
    results.save(row, "ddp-equal", finished((1, 1), steps=18, first_s=20, step_s=6, total_s=125))
    results.save(row, "ranks", Cell("timed out", placement=(1, 1)))
    results.save(row, PLACED, placed)
    assert printed_cells(results, row) == [
        ["1:1", "1.00", "1.00", "20 s", "2.000"],
        ["1:1", "timed out", "-", "-", "-"],
        ["2:1", "1.44", "1.25 †", "25 s", "2.000"],
    ]
    results.save(row, "ddp-equal", Cell("failed"))
    assert printed_cells(results, row)[-1] == ["2:1", "-", "-", "25 s", "2.000"]


def test_equal_machines_have_a_relative_time_and_a_throughput(tmp_path):
    results, row = Results(tmp_path), ROWS["fast4"]
    for contender, step_s, total_s in (("ddp", 0.3, 100), ("ranks", 0.4, 125)):
        curve = [Point(1, 5, 2.0), Point(300, 5 + 299 * step_s, 2.0)]
        results.save(row, contender, Cell("finished", total_s, curve, curve))
    assert "| 1.25, +0.0 % |" in tables(results, [row])
    assert "| 0.75 | 0.80 | 5 s | 2.000 |" in tables(results, [row])
