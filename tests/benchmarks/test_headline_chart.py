"""The README's bar chart."""

import math
from pathlib import Path
from xml.etree import ElementTree

import pytest

from contest.cells import Cell, Point, Results
from contest.rows import ROWS
from contest.sweep import SWEEP, save_sweep
from headline_chart import HEADLINE, PANELS, PICTURE, UnusableCellError, chart
from wall_clock import CELLS


def finished(total_s: float, loss: float = 2.0) -> Cell:
    curve = [Point(1, 5.0, loss)]
    return Cell("finished", total_s, curve, curve, commit="0123abcd")


def panels(picture: str) -> dict[str, ElementTree.Element]:
    root = ElementTree.fromstring(picture)  # noqa: S314 - our own file
    return {group.attrib["id"]: group for group in root.findall("{*}g")}


@pytest.fixture
def results(tmp_path: Path) -> Results:
    stored = Results(tmp_path)
    save_sweep(tmp_path, {"python": finished(400), "ssh": finished(300), "greedw": finished(200)})
    for row in set(HEADLINE) - {SWEEP}:
        times_s = (300, 450, 300) if row == "minilm" else (1200, 900, 600)
        for contender, total_s in zip(("python", "ddp", "greedw"), times_s, strict=True):
            stored.save(ROWS[row], contender, finished(total_s))
    return stored


def test_committed_chart_shows_the_committed_cells() -> None:
    picture = PICTURE.read_text(encoding="utf-8")
    assert picture == chart(Results(CELLS), list(panels(picture))), "run headline_chart.py"


def test_no_panel_has_emulated_devices() -> None:
    for row in (ROWS[name] for name in PANELS if name != SWEEP):
        assert (row.is_emulated, len(row.speeds), row.mbit) == (False, 2, 1000)


def test_bars_are_relative_to_python_on_one_scale(results: Results) -> None:
    bars = [bar for panel in panels(chart(results)).values() for bar in panel.findall("{*}rect")]
    ratios = [int(bar.attrib["width"]) / int(bars[0].attrib["width"]) for bar in bars]
    assert ratios == pytest.approx([1, 0.75, 0.5] * 4 + [1, 1.5, 1], abs=0.01)


def test_labels_follow_the_cells(results: Results) -> None:
    drawn = panels(chart(results))
    assert [text.text for text in drawn["real-lora-equal"].findall("{*}text")][2:] == [
        "python", "20.0 min", "torchrun", "15.0 min (0.75)", "greedw run", "10.0 min (0.50)",
    ]  # fmt: skip
    assert [row for row in drawn if "no gain" in "".join(drawn[row].itertext())] == ["minilm"]


def test_heading_says_if_torchrun_is_faster(results: Results) -> None:
    assert "torchrun wins" not in chart(results)
    results.save(ROWS["real-lora-equal"], "ddp", finished(500))
    assert "Equal machines: torchrun wins" in chart(results)


def test_chart_discloses_other_commits_and_a_busy_host(results: Results) -> None:
    assert "Commit: 0123abcd.<" in chart(results)
    cell = finished(600)
    cell.commit = ""
    cell.contention.other_cores = 1.0
    results.save(ROWS["real-lora-equal"], "ddp", cell)
    assert "(0.50) †" in chart(results)
    assert "Commit: 0123abcd, unknown. † Busy host." in chart(results)


@pytest.mark.parametrize(
    "cell", [None, Cell("failed"), Cell("projected", 9), finished(9, math.nan), finished(9, 2.1)]
)
def test_cell_without_the_loss_of_python_is_refused(results: Results, cell: Cell | None) -> None:
    row = ROWS["real-lora-failure"]
    results.cell_file(row, "ddp").unlink()
    if cell is not None:
        results.save(row, "ddp", cell)
    with pytest.raises(UnusableCellError, match="--rows real-lora-failure --contenders ddp"):
        chart(results)
