import gzip
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.data.graphs import edge_lines, edge_list
from greedw_p2p.data.graphs.edge_lines import EdgeParser, InvalidLineError, LineLayout
from greedw_p2p.data.graphs.edge_list import read_edge_list
from greedw_p2p.data.graphs.edge_rows import SAMPLE_ROWS
from greedw_p2p.data.graphs.graph import load_graph
from greedw_p2p.data.graphs.node_names import name_of, read_names
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import EDGE_LINE_BYTES_MAX

HEADER = "# A graph\r\n# Nodes: 4 Edges: 3\n"

IDS = st.integers(0, 2**63 - 1)


@pytest.fixture
def written(tmp_path: Path) -> Path:
    return tmp_path / "graph.txt"


@settings(deadline=None, max_examples=150)
@given(
    edges=st.lists(st.tuples(IDS, IDS, st.floats(1e-80, 1e80)), min_size=1, max_size=8),
    between=st.sampled_from(["\t", " ", "  \t"]),
    end=st.sampled_from(["\n", "\r\n", "\n\n", "\n# no edge 1 2\n", " \n"]),
    weighted=st.booleans(),
)
def test_numbers_are_parsed_as_python_parses_them(
    edges: list[tuple[int, int, float]], between: str, end: str, weighted: bool
) -> None:
    text = end.join(between.join(map(str, edge)) for edge in edges)
    ends, weights = EdgeParser(LineLayout(), has_names=False, weighted=weighted).parse(
        text.encode()
    )
    assert ends.tolist() == [[source, target] for source, target, _ in edges]
    expected = [weight for _, _, weight in edges] if weighted else []
    np.testing.assert_allclose(weights, expected, rtol=1e-13)


@pytest.mark.parametrize(
    ("text", "digest"),
    [
        ("1 2 0.1\n1 3 0.7\n3 9223372036854775807 2\n", "43f8bb385633f9d8dc80a8d1e60c25de"),
        (
            "1.0e+00 2.0e+00 5.488135039273247529e-01\n1.0e+00 3.0e+01 7.1518936637241e-01\n",
            "55d931438008708359bf0b9c30b1f978",
        ),
        (
            "Source;Target;Weight\r\n1.000;2.000;0,5\r\n1.000;3;1.234,5\r\n;;\r\n",
            "f03d96c52e49a36522affb03c5a2188e",
        ),
        (
            'from,to,w\nb,"a, ""x""",1\nb,e\u0301,2\n\u00e9, New York ,3\nB,b,4',
            "94a60adcb8b51c30df8e61a65be82cad",
        ),
        (
            "b a {'weight': 0.3}\nb c {'colour': 1, 'weight': 1e-3}\n",
            "b900739e0e3ecf8508c4b337b9233003",
        ),
    ],
)
def test_digest_is_that_of_release_0_4_0(written: Path, text: str, digest: str) -> None:
    written.write_bytes(text.encode())
    assert load_graph(str(written), weighted=True).digest.hex() == digest


@pytest.mark.parametrize(
    ("field", "weight"),
    [
        ("0.9258991394411771", 0.9258991394411772),
        ("1e25", 9.999999999999999e24),
        ("3e-30", 3.0000000000000003e-30),
        ("1e-099", 9.999999999999994e-100),
    ],
)
def test_weight_is_rounded_as_in_release_0_4_0(written: Path, field: str, weight: float) -> None:
    written.write_text(f"1 2 {field}\n")
    assert read_edge_list(written, weighted=True).weights.tolist() == [weight] != [float(field)]


@pytest.mark.parametrize("wrong", ["1 x", "1 2.5"])
def test_first_invalid_line_is_reported_in_any_piece_and_batch(
    written: Path, monkeypatch: pytest.MonkeyPatch, wrong: str
) -> None:
    monkeypatch.setattr(edge_list, "PIECE_BYTES", 10_000)
    monkeypatch.setattr(edge_lines, "BATCH_BYTES", 300)
    written.write_text("1 2\n\n# no edge\n" * 9_000 + f"{wrong}\n1 y\n1 3.5\n")
    with pytest.raises(DataSetError, match=f"line 27,001 is not a valid edge: '{wrong}'"):
        read_edge_list(written, weighted=False)


@pytest.mark.parametrize(
    ("field", "node"),
    [
        ("1.234500000000000000e+04", 12345),
        ("9007199254740993.0", 2**53 + 1),
        ("9.00719925474099e18", 9007199254740990000),
        ("9.223372036854775807E+18", 2**63 - 1),
        ("1200e-2", 12),
        ("0.0e-5", 0),
        ("1.25e+01", None),
        ("1.00000000000000000001", None),
        ("9.3e18", None),
        ("18446744073709551617", None),
    ],
)
def test_id_in_decimal_notation_is_exact_or_invalid(field: str, node: int | None) -> None:
    parser, line = EdgeParser(LineLayout(), has_names=False, weighted=False), f"1 {field}".encode()
    if node is None:
        with pytest.raises(InvalidLineError):
            parser.parse(line)
    else:
        assert parser.parse(line)[0].tolist() == [[1, node]]


def test_names_keep_their_numbers_across_batches(
    written: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(edge_lines, "BATCH_BYTES", 30)
    edges = [[f"n{number % 17}", f"n{number % 23}"] for number in range(200)]
    written.write_text("".join(f"{source},{target}\n" for source, target in edges))
    found = read_edge_list(written, weighted=False)
    assert np.array(found.names)[found.endpoints].tolist() == edges


def test_comma_between_ids_is_not_a_decimal_comma(written: Path) -> None:
    written.write_text('1,2,"0,5"\n2,3,"1,5"\n5,0,3')
    found = read_edge_list(written, weighted=True)
    assert found.endpoints.tolist() == [[1, 2], [2, 3], [5, 0]]
    assert found.weights.tolist() == [0.5, 1.5, 3]


def test_last_dictionary_without_a_weight_is_reported(written: Path) -> None:
    written.write_text("1 2 {'weight': 2}\n" * SAMPLE_ROWS + "2 3 {'time': 123456789012}\n")
    with pytest.raises(DataSetError, match="line 1,001 is not a valid edge with a weight"):
        read_edge_list(written, weighted=True)


@pytest.mark.parametrize("piece", [1, 7, 4096])
@pytest.mark.parametrize("compressed", [False, True])
def test_result_does_not_depend_on_read_size(
    written: Path, monkeypatch: pytest.MonkeyPatch, piece: int, compressed: bool
) -> None:
    monkeypatch.setattr(edge_list, "PIECE_BYTES", piece)
    content = f"{HEADER}17\t4\n4\t4\n3\t17".encode()
    written.write_bytes(gzip.compress(content) if compressed else content)
    assert read_edge_list(written, weighted=False).endpoints.tolist() == [[17, 4], [4, 4], [3, 17]]


@pytest.mark.parametrize(
    ("wrong", "shown"),
    [
        ("1", "'1'"),
        ("a 2", "'a 2'"),
        ("-1 2", "'-1 2'"),
        ("1.5 2", "'1.5 2'"),
        ("1,2", "'1,2'"),
        (f"1 {2**63}", f"'1 {2**63}'"),
        ("1 " + "x" * 100, "'1 " + "x" * 58 + "'"),
    ],
)
def test_invalid_edge_line_is_reported(written: Path, wrong: str, shown: str) -> None:
    written.write_text(f"{HEADER}\n1 2\n{wrong}\n3 4\n")
    with pytest.raises(DataSetError) as error:
        read_edge_list(written, weighted=False)
    assert str(error.value) == f"{written}, line 5 is not a valid edge: {shown}"
    assert "FromNodeId" in error.value.hint


@pytest.mark.parametrize("weight", ["", "0", "-2", "nan", "inf", "1e", "1e100", "1.2.3", ".", "2x"])
def test_weight_that_is_not_a_positive_number_is_reported(written: Path, weight: str) -> None:
    written.write_text(f"1 2 0.5\n1 3 {weight}\n")
    with pytest.raises(DataSetError, match="line 2 is not a valid edge with a weight"):
        read_edge_list(written, weighted=True)
    assert len(read_edge_list(written, weighted=False).endpoints) == 2


def test_truncated_file_is_detected_from_header(written: Path) -> None:
    written.write_text(f"{HEADER}1 2\n2 3\n")
    with pytest.raises(
        DataSetError, match="truncated: its header declares 3 edges, but it holds only 2"
    ):
        read_edge_list(written, weighted=False)


def test_truncated_gzip_is_refused(written: Path) -> None:
    lines = "".join(f"{number} {number * 7919 % 9973}\n" for number in range(50_000))
    content = gzip.compress(lines.encode())
    written.write_bytes(content[: len(content) // 2])
    with pytest.raises(DataSetError, match=r"graph.txt is truncated or damaged"):
        read_edge_list(written, weighted=False)
    content = content[:-8] + bytes(8)
    written.write_bytes(content)
    with pytest.raises(DataSetError, match=r"truncated or damaged .*CRC"):
        read_edge_list(written, weighted=False)


def test_missing_empty_or_non_text_file_is_reported(written: Path) -> None:
    with pytest.raises(DataSetError, match=r"cannot read .*graph\.txt: No such file") as error:
        read_edge_list(written, weighted=False)
    assert "file exists" in error.value.hint
    with pytest.raises(DataSetError, match="Is a directory"):
        read_edge_list(written.parent, weighted=False)
    for text in ("# nothing\n\n", "source,target", "source,target\n"):
        written.write_text(text)
        with pytest.raises(DataSetError, match="holds no edges"):
            read_edge_list(written, weighted=False)
    written.write_bytes(b"#" * (EDGE_LINE_BYTES_MAX + 1))
    with pytest.raises(DataSetError, match="line 1 is too long"):
        read_edge_list(written, weighted=False)


def test_graph_contains_only_nodes_with_edges_for_any_id_range(written: Path) -> None:
    for scale in (1, 10**15):  # a lookup table, then a search
        written.write_text(f"{7 * scale} {2 * scale}\n{2 * scale} {2 * scale}\n0 {7 * scale}\n")
        graph = load_graph(str(written), weighted=False)
        assert graph.ids.tolist() == [0, 2 * scale, 7 * scale]
        assert graph.bounds.tolist() == [0, 0, 2, 3]
        assert graph.sources.tolist() == [1, 2, 0]


def test_digest_ignores_line_order_and_distinguishes_graphs(
    written: Path,
) -> None:
    def digest(text: str, *, weighted: bool = False) -> bytes:
        written.write_text(text)
        return load_graph(str(written), weighted=weighted).digest

    assert digest("1 2 5\n2 3 5\n") == digest("# again\n2\t3\n1\t2")
    others = [digest(text) for text in ("1 2\n2 3", "1 2\n2 3\n2 3", "1 2\n3 2", "1 2\n2 4")]
    assert len(set(others)) == 4
    weighted = [digest(f"1 2 5\n1 3 {weight}", weighted=True) for weight in (5, 6)]
    assert weighted[0] != weighted[1]


def test_embedded_graph_is_complete_and_has_a_name_for_each_node() -> None:
    graph, names = load_graph("", weighted=False), read_names("")
    assert (len(graph.ids), len(graph.sources)) == (1699, 9899)
    assert len(names) == 1699
    assert name_of(names, 0) == "__future__"


def test_damaged_or_mismatched_name_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "names"
    file.write_text("one\ntwo \x85 three\n")
    assert read_names(str(file)) == ("one", "two \x85 three")
    with pytest.raises(DataSetError, match="none for node 2"):
        name_of(read_names(str(file)), 2)
    file.write_bytes(b"one\n\x81")
    with pytest.raises(DataSetError, match="line 2 is neither UTF-8"):
        read_names(str(file))
    file.write_bytes(gzip.compress(b"one\n")[:-4])
    with pytest.raises(DataSetError, match="truncated"):
        read_names(str(file))
    with pytest.raises(DataSetError, match="cannot read"):
        read_names(str(tmp_path))
