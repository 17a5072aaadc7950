"""``greedw check`` reports suspicious rows in a table of texts."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_p2p.errors import Exit
from greedw_p2p.loading.registry import open_data

Run = Callable[..., Any]

ROWS = [f"{('warm', 'cold')[n % 2]},the soup of day {n} was served" for n in range(20)]
SPILLED = "warm,soup,bread,and some butter"


def write(file: Path, *lines: str) -> Path:
    file.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return file


@pytest.mark.slow_variants
@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize("heading", ["", "label,Inhalt", "Art,Inhalt", "Art,text"])
@pytest.mark.parametrize(
    "row", ["so,so,a split label", "a line without its label", ",its label is empty"]
)
def test_malformed_row_is_named_with_its_line(
    greedw: Run, tmp_path: Path, separator: str, heading: str, row: str
) -> None:
    lines = (line.replace(",", separator) for line in (heading, *ROWS, row))
    answer = greedw("check", write(tmp_path / "soups.csv", *lines))
    assert answer.code == Exit.INCOMPATIBLE
    assert "line 22" in answer.err


def test_table_with_one_class_is_refused(greedw: Run, tmp_path: Path) -> None:
    assert "1 different label" in greedw("check", write(tmp_path / "a.csv", *ROWS[::2])).err


def test_prose_with_commas_has_no_labels(greedw: Run, tmp_path: Path) -> None:
    lines = [f"on day {n}, the soup was served" for n in range(20)]
    answer = greedw("check", write(tmp_path / "new.txt", *lines, "soup, bread, and butter"))
    assert answer.out.startswith("21 texts without labels\n")


def test_cells_in_unnamed_columns_are_noted(greedw: Run, tmp_path: Path) -> None:
    rows = (f"{row},," for row in ("label,text", *ROWS))
    answer = greedw("check", write(tmp_path / "soups.csv", *rows, SPILLED))
    assert "note: cells in unnamed columns are ignored: line 22 of" in answer.out


def test_classes_with_a_single_text_are_named_by_check_and_train(
    greedw: Run, tmp_path: Path
) -> None:
    lines = "label,text", "warm,", 'cold,"two\nlines"', "wram,soup", *ROWS, "", "Total,23"
    file = write(tmp_path / "train.csv", *lines)
    write(tmp_path / "test.csv", *ROWS)
    note = f"2 classes have a single text in {file}: 'wram' (line 5), 'Total' (line 27)"
    for data in (file, tmp_path):
        assert f"note: {note}" in greedw("check", data).out.splitlines()
        assert note in open_data("text-cnn", str(data), None).description


def test_label_that_only_the_test_file_has_is_named_with_its_line(
    greedw: Run, tmp_path: Path
) -> None:
    write(tmp_path / "train.csv", *ROWS)
    write(tmp_path / "test.csv", *ROWS, "Total,20")
    assert "'Total' only in the held-out texts (line 21)" in greedw("check", tmp_path).err
