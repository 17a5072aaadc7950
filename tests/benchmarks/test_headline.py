"""The README's bar chart, its table, and the order of its measurements."""

import math
from xml.etree import ElementTree

import pytest

from contest.cells import Cell, Failure, Point
from contest.rows import ROWS
from contest.series import (
    FLEET,
    PANELS,
    SERIES,
    SWEEP,
    Command,
    Series,
    UnusableSeriesError,
    round_of,
)
from headline import measure, series_table, series_to_measure
from headline_chart import PICTURE, chart
from renew import ROOT
from wall_clock import CELLS

TIMES_S = {"python": 400, "ddp": 300, "ddp-rebalance": 250, "parallel": 100, "ssh": 250}
TIMES_S["greedw"] = 200


def finished(total_s, loss=2.0):
    curve = [Point(step, total_s * step / 100, loss) for step in range(1, 5)]
    return Cell("finished", total_s, curve, curve[-1:], commit="0123abcd")


def usual_run(command, _round):
    return finished(TIMES_S[command.contender])


def store(cells, name, rounds=3, **runs):
    def run(command, number):
        if command.contender in runs:
            return runs[command.contender][number - 1]
        return usual_run(command, number)

    series = Series(name, "a processor")
    measure(series, cells, rounds, run)
    return series


def panels(cells):
    root = ElementTree.fromstring(chart(cells))  # noqa: S314 - our own file
    return {group.attrib["id"]: group for group in root.findall("{*}g")}


def texts(cells, row):
    return [text.text for text in panels(cells)[row].findall("{*}text")]


@pytest.fixture
def cells(tmp_path):
    for name in SERIES:
        store(tmp_path, name)
    return tmp_path


def test_committed_chart_and_table_show_the_committed_runs():
    assert PICTURE.read_text(encoding="utf-8") == chart(CELLS), "run headline_chart.py"
    stored = [Series.load(CELLS, name) for name in SERIES]
    page = (ROOT / "docs" / "benchmarks.md").read_text(encoding="utf-8")
    assert series_table(stored) in page, "see headline.py --report"


def test_only_the_first_panel_has_emulated_devices_and_says_so(cells):
    assert PANELS[0].row == FLEET
    assert "Emulated devices" in texts(cells, FLEET)[1]
    for row in (ROWS[panel.row] for panel in PANELS[1:] if panel.row != SWEEP):
        assert (row.is_emulated, len(row.speeds), row.mbit) == (False, 2, 1000)


def test_panels_of_a_series_have_the_same_command_of_python():
    for panel in (panel for panel in PANELS if panel.row not in {SWEEP, FLEET}):
        shared = ROWS[panel.command("python").row]
        assert shared.script("python") == ROWS[panel.row].script("python")


def test_commands_alternate_and_share_one_run_of_python_per_round(tmp_path):
    series = store(tmp_path, "real-lora")
    contenders = [run.command.contender for run in series.runs]
    assert contenders == ["python", *["ddp", "greedw"] * 3] * 3


def test_interrupted_series_continues_with_its_next_command(tmp_path):
    def interrupted(command, number):
        if (command.contender, number) == ("ddp", 2):
            raise KeyboardInterrupt
        return usual_run(command, number)

    with pytest.raises(KeyboardInterrupt):
        measure(Series("minilm", "a processor"), tmp_path, 3, interrupted)
    series = series_to_measure(tmp_path, "minilm", "a processor", resumes=True)
    with pytest.raises(UnusableSeriesError, match=r"incomplete round.*--resume"):
        series_table([series])
    assert series.remaining(3)[0] == (2, Command("minilm", "ddp"))
    measure(series, tmp_path, 3, usual_run)
    assert [run.command for run in Series.load(tmp_path, "minilm").runs] == round_of("minilm") * 3


def test_series_never_continues_on_another_processor(cells):
    with pytest.raises(UnusableSeriesError, match="began on a processor"):
        series_to_measure(cells, "minilm", "another one", resumes=True)
    assert series_to_measure(cells, "minilm", "another one", resumes=False).runs == []


def test_failed_run_is_kept_and_cannot_be_replaced_by_resuming(cells):
    with pytest.raises(UnusableSeriesError, match="round 2 of minilm, greedw: broken"):
        store(cells, "minilm", greedw=[finished(200), Cell("failed", error="broken")])
    measure(Series.load(cells, "minilm"), cells, 3, usual_run)
    with pytest.raises(UnusableSeriesError, match=r"round 2 of minilm: greedw \(failed\)"):
        chart(cells)


@pytest.mark.parametrize("loss", [math.nan, 2.1])
def test_run_without_the_loss_of_python_is_refused(cells, loss):
    store(cells, "minilm", ddp=[finished(300), finished(300), finished(300, loss)])
    with pytest.raises(UnusableSeriesError, match=r"round 3 of minilm: ddp.*--series minilm"):
        chart(cells)


def test_missing_series_is_refused(tmp_path):
    with pytest.raises(UnusableSeriesError, match="--series lab-16"):
        chart(tmp_path)


def test_bar_is_the_median_and_its_line_the_range_on_one_scale(cells):
    store(cells, "minilm", greedw=[finished(800), finished(200), finished(400)])
    drawn = panels(cells)
    bars = {row: drawn[row].findall("{*}rect") for row in ("minilm", "real-lora-equal")}
    assert [int(bar.attrib["width"]) for bar in bars["minilm"]] == [62, 46, 62]
    assert [int(bar.attrib["width"]) for bar in bars["real-lora-equal"]] == [62, 46, 31]
    start = int(bars["minilm"][0].attrib["x"])
    line = drawn["minilm"].findall("{*}path")[-1].attrib["d"]
    assert line.startswith(f"M{start + 31} ")
    assert f"H{start + 124}m" in line


def test_labels_have_the_whole_command_and_the_settled_step(cells):
    assert texts(cells, "real-lora-equal")[1:] == [
        "LoRA on SmolLM2-135M; 4 steps",
        "python", "400 s, step 4.00 s",
        "torchrun", "300 s (0.75), step 3.00 s",
        "greedw run", "200 s (0.50), step 2.00 s",
        "greedw needs 33 % less time than torchrun",
    ]  # fmt: skip


def test_run_with_a_failure_has_no_settled_step(cells):
    cell = finished(200)
    cell.failure = Failure(2, 50.0)
    store(cells, "minilm", greedw=[cell] * 3)
    assert "200 s (0.50)" in texts(cells, "minilm")


@pytest.mark.parametrize(
    ("greedw_s", "ddp_s", "verdict"),
    [
        (508, 600, "greedw is 27 % slower than python"),
        (330, 300, "greedw is 10 % slower than torchrun"),
        (301, 300, "greedw ties with torchrun"),
    ],
)
def test_verdict_names_the_fastest_other_tool(cells, greedw_s, ddp_s, verdict):
    store(cells, "minilm", greedw=[finished(greedw_s)] * 3, ddp=[finished(ddp_s)] * 3)
    assert texts(cells, "minilm")[-1] == verdict


def test_reference_of_the_sweep_is_no_rival(cells):
    assert texts(cells, SWEEP)[-1] == "greedw needs 20 % less time than rsync + ssh"


def test_panel_discloses_an_unsteady_host_and_too_few_runs(cells):
    store(cells, "minilm", python=[finished(400), finished(436), finished(410)])
    assert texts(cells, "minilm")[1].endswith("4 steps")
    store(cells, "minilm", rounds=2, python=[finished(400), finished(448)])
    assert texts(cells, "minilm")[1].endswith("only 2 runs; python's times differ by 12 %")


def test_chart_discloses_other_commits_and_a_busy_host(cells):
    assert "Commit: 0123abcd.<" in chart(cells)
    cell = finished(300)
    cell.commit = ""
    cell.contention.other_cores = 1.0
    store(cells, "minilm", ddp=[finished(300), cell, finished(300)])
    assert "300 s (0.75), step 3.00 s †" in texts(cells, "minilm")
    assert "Commit: 0123abcd, unknown. † Busy host." in chart(cells)


def test_table_has_every_time_and_every_loss(tmp_path):
    runs = [finished(300, 2.001), finished(100), finished(200)]
    for cell in runs:
        cell.estimate_s = 390
    line = series_table([store(tmp_path, "minilm", greedw=runs)]).splitlines()[-1]
    assert line.strip("| ").split(" | ") == [
        "greedw run", "200 s (100 to 300)", "0.50", "2.00 s (1.00 to 3.00)", "2.0010, 2.0000",
        "390 s (390 to 390)",
    ]  # fmt: skip
