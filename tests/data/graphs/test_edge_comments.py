"""Each line of an edge list is an edge, an error, or a comment that the user can know of."""

from pathlib import Path

import pytest

from greedw_p2p.data.graphs.edge_list import read_edge_list
from greedw_p2p.data.graphs.edge_rows import SAMPLE_ROWS
from greedw_p2p.errors import DataSetError


@pytest.fixture
def read(tmp_path: Path):
    def read_text(text: str) -> tuple[list[tuple[str, str]], tuple[str, ...]]:
        (tmp_path / "graph").write_bytes(text.encode())
        found = read_edge_list(tmp_path / "graph", weighted=None)
        name = found.names.__getitem__ if found.names else str
        return [(name(one), name(two)) for one, two in found.endpoints.tolist()], found.notes

    return read_text


@pytest.mark.parametrize("mark", ["#", "%C3%85", "//"])
@pytest.mark.parametrize("form", ["{},{}", "{}\t{}", "{} {}", "{} -> {}", "{};{};0,5"])
@pytest.mark.parametrize("top", ["", "# Tags of May\n\n", "header", "#header", "% Tags\nheader"])
@pytest.mark.parametrize("marked", ["abcd", "ab", "cd"])
def test_name_may_start_with_a_comment_mark(read, mark, form, top, marked):
    names = [mark * (name in marked) + name + "x" for name in "abcd"]
    edges = [(names[one], names[two]) for one, two in ((0, 1), (1, 2), (2, 0), (3, 0), (0, 3))]
    header = form.replace("0,5", "weight").format("source", "target") + "\n"
    text = top.replace("header", header) + "".join(form.format(*edge) + "\n" for edge in edges)
    assert read(text)[0] == edges


def test_marked_name_after_the_sample_is_an_edge_and_is_reported(read):
    edges, notes = read("source,target\n" + "ann,bob\n" * SAMPLE_ROWS + "#ai,ann\n")
    assert edges[SAMPLE_ROWS:] == [("#ai", "ann")]
    assert "names such as '#ai' are nodes, not comments" in notes


@pytest.mark.parametrize("start", ["", "\ufeff"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("header", ["source,target", "#source,target", '"from","to"'])
@pytest.mark.parametrize("count", [3, 10_000])
def test_header_of_an_appended_file_is_no_edge(read, start, end, header, count):
    part = start + end.join([header, *(f"ann{n},bob{n}" for n in range(count)), ""])
    with pytest.raises(DataSetError, match=rf"line {count + 2:,} repeats the header"):
        read(2 * part)


def test_marked_names_declare_nothing_about_the_graph(tmp_path: Path):
    (tmp_path / "graph").write_text("#undirected,#graph\nann,#graph\n")
    assert not read_edge_list(tmp_path / "graph", weighted=None).edge_format.is_undirected


@pytest.mark.parametrize(
    "top",
    [
        "# Directed graph: a.txt\n# Nodes: 3 Edges: 2\n# FromNodeId\tToNodeId\n",
        "% asym unweighted\n% 2 3 3\n",
        "%%MatrixMarket matrix coordinate pattern general\n%-----\n%kind: web\n3 3 2\n",
        "#exported today\nsource target\n",
    ],
)
def test_comments_at_the_top_of_public_formats_need_no_note(read, top):
    assert read(f"{top}1 2\n2 3\n") == ([("1", "2"), ("2", "3")], ())


@pytest.mark.parametrize(
    ("top", "edge"),
    [
        ("#my graph\n", "1 2"),
        ("#N/A,5\n", "1,2"),
        ("#a graph of friends\n", "ann bob"),
        ("#friends\n", "ann,bob"),
        ("# of users,sales\n", "ann,bob"),
    ],
)
def test_doubtful_comment_at_the_top_is_reported(read, top, edge):
    edges, notes = read(f"{top}{edge}\n")
    assert edges == [tuple(edge.replace(",", " ").split())]
    assert "the edges start at line 2; the lines above it are skipped" in notes


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("1 2\n# part 2\n\n#-----\n2 3\n", "# part 2"),
        ("source,target\n% friends\nann,bob\n// colleagues\nbob,cy\n", "% friends"),
    ],
)
def test_later_comments_that_cannot_be_edges_are_reported(read, text, first):
    edges, notes = read(text)
    assert len(edges) == 2
    assert f"skipped 2 comments among the edges; the first is {first!r}" in notes


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("1,2\n#N/A,3\n2,3\n", 2),
        ("source,target\n#REF!,3\n1,2\n2,3\n", 2),
        ("1 2\n#3 4\n#4 5\n#5 6\n2 3\n", 2),
        ("ann bob\n# friends\nbob cy\n", 2),
        ("source,target\n# of users,sales\nann,bob\n", 2),
        ("ann bob\n" * SAMPLE_ROWS + "#a late comment\n", SAMPLE_ROWS + 1),
        ("ann bob\n" * SAMPLE_ROWS + "New York Boston\n", SAMPLE_ROWS + 1),
        ("1,2\n3,4\nsource,target\n5,6\n7,8\n", 3),
    ],
    ids=lambda value: str(value)[-30:],
)
def test_line_that_is_neither_surely_an_edge_nor_a_comment_is_an_error(read, text, line):
    with pytest.raises(DataSetError, match=f"line {line:,} is not a valid edge"):
        read(text)


def test_edges_above_nodes_that_are_named_like_columns_are_no_title(read):
    edges = [("mother", "home"), ("parent", "child"), ("home", "house")]
    assert read("".join(f"{one},{two}\n" for one, two in edges))[0] == edges


def test_title_above_the_header_is_reported(read):
    edges, notes = read("Friends,May\nsource,target\nann,bob\n")
    assert edges == [("ann", "bob")]
    assert "the edges start at line 3; the lines above it are skipped" in notes


def test_first_edge_without_a_weight_is_no_header(read):
    edges, _ = read("ann,bob,\nbob,cy,2\ncy,ann,3\n")
    assert edges[0] == ("ann", "bob")


def test_mixed_line_ends_hide_no_edge(read):
    edges, _ = read("1 2\r\n2 3\r3 4\r\r\n4 5\n")
    assert edges == [("1", "2"), ("2", "3"), ("3", "4"), ("4", "5")]
