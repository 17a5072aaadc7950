"""A number in an edge list is its whole cell, or the error names its line."""

from pathlib import Path

import pytest

from greedw_p2p.data.graphs.edge_list import read_edge_list
from greedw_p2p.data.graphs.edge_rows import SAMPLE_ROWS
from greedw_p2p.errors import DataSetError

SEPARATORS = {"comma": ",", "semicolon": ";", "tab": "\t", "comma and space": ", "}
CELLS = {
    "1,200.5": ("0.5", 1200.5),
    "1.200,5": ("0,5", 1200.5),
    "1 200.5": ("0.5", 1200.5),
    "1 200,5": ("0,5", 1200.5),
    "1\N{NO-BREAK SPACE}200": ("7", 1200),
    "1'200.5": ("0.5", 1200.5),
    "1,200": ("0.5", 1200),
    "1,200,300": ("7", 1_200_300),
    "2,5": ("7", 2.5),
    "1e3": ("0.5", 1000),
    "1234.567": ("1.200,5", None),
    "1,20.5": ("0.5", None),
    "3kg": ("0,5", None),
    "3 kg": ("0.5", None),
    "50%": ("0.5", None),
    "50 %": ("0,5", None),
    "1/2": ("7", None),
    "1 - 2": ("7", None),
}
"""A weight, with the weight of the other rows and its value; None if it is not a number."""


def table(rows: list[tuple[str, ...]], separator: str, *, quotes_all: bool = False) -> str:
    def cell(text: str) -> str:
        return f'"{text}"' if quotes_all or separator.strip(" ") in text else text

    return "".join(separator.join(map(cell, row)) + "\n" for row in rows)


def edges(count: int, weight: str, prefix: str = "") -> list[tuple[str, ...]]:
    return [(f"{prefix}{n * 7 % 11 + 1}", f"{prefix}{n % 5 + 1}", weight) for n in range(count)]


@pytest.mark.slow_variants
@pytest.mark.parametrize("rows_before", [6, SAMPLE_ROWS + 6], ids=["sampled", "late"])
@pytest.mark.parametrize("prefix", ["n", ""], ids=["names", "numbers"])
@pytest.mark.parametrize("quotes_all", [False, True], ids=["plain", "quoted"])
@pytest.mark.parametrize("separator", SEPARATORS.values(), ids=SEPARATORS)
def test_weight_is_the_whole_cell_or_its_line_is_named(
    tmp_path: Path, separator: str, quotes_all: bool, prefix: str, rows_before: int
) -> None:
    file, outcomes = tmp_path / "edges", {}
    for weight, (usual, _) in CELLS.items():
        rows = [("source", "target", "weight"), *edges(rows_before, usual, prefix)]
        rows += [(f"{prefix}2", f"{prefix}3", weight), *edges(2, usual, prefix)]
        file.write_text(table(rows, separator, quotes_all=quotes_all))
        try:
            outcomes[weight] = read_edge_list(file, weighted=True).weights[rows_before]
        except DataSetError as error:
            outcomes[weight] = None if f"line {rows_before + 2:,} " in str(error) else str(error)

    expected = {weight: value for weight, (_, value) in CELLS.items()}
    if rows_before > SAMPLE_ROWS:  # the sampled rows have decided the format
        expected |= {weight: None for weight, found in outcomes.items() if found is None}
    assert outcomes == expected


@pytest.mark.parametrize("prefix", ["n", ""], ids=["names", "numbers"])
@pytest.mark.parametrize("weight", ["1,200.5", "0,5"])
def test_weight_with_an_unquoted_comma_is_refused(tmp_path: Path, prefix: str, weight: str) -> None:
    file = tmp_path / "edges"
    file.write_text(table(edges(30, "2", prefix), ",") + f"{prefix}1,{prefix}2,{weight}\n")
    with pytest.raises(DataSetError, match="line 31 is not a valid edge with a weight"):
        read_edge_list(file, weighted=True)


@pytest.mark.slow_variants
@pytest.mark.parametrize("edge", [("1,200", "3"), ("3", "1,200"), ("1 200", "3"), ("3", "1 200")])
@pytest.mark.parametrize("separator", SEPARATORS.values(), ids=SEPARATORS)
def test_late_node_id_with_a_thousands_separator_is_refused(
    tmp_path: Path, separator: str, edge: tuple[str, str]
) -> None:
    file = tmp_path / "edges"
    file.write_text(table([*(row[:2] for row in edges(SAMPLE_ROWS, "")), edge], separator))
    with pytest.raises(DataSetError, match=f"line {SAMPLE_ROWS + 1:,} is not a valid edge"):
        read_edge_list(file, weighted=False)


@pytest.mark.parametrize(("separator", "value"), [(",", 1200), ("\t", 1200), (";", 1.2)])
def test_ambiguous_weight_of_named_nodes_follows_the_separator_with_a_note(
    tmp_path: Path, separator: str, value: float
) -> None:
    file = tmp_path / "edges"
    file.write_text(table([("a", "b", "1,200"), *edges(5, "7", "n")], separator))
    found = read_edge_list(file, weighted=True)
    assert found.weights[0] == value
    assert any(note.startswith(f"1,200 is read as {value}") for note in found.notes)


@pytest.mark.parametrize(
    "line", ["1\t2\t3 # note", "1\t2\t3 1082040961", "1 2 3", "1 \t 2 \t 3 ", "1\t2\t3\t4 kg"]
)
def test_text_after_a_weights_cell_is_ignored(tmp_path: Path, line: str) -> None:
    file = tmp_path / "edges"
    file.write_text(table(edges(9, "2"), "\t") + line)
    assert read_edge_list(file, weighted=True).weights[-1] == 3


def test_one_longer_row_does_not_shift_the_named_columns(tmp_path: Path) -> None:
    file = tmp_path / "edges"
    file.write_text("source target weight\n1 2 5\n2 3 3 kg\n3 1 4\n")
    assert read_edge_list(file, weighted=False).endpoints.tolist() == [[1, 2], [2, 3], [3, 1]]
