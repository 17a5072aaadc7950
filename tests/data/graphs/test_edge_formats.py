"""Real-world edge list formats: each yields the same graph or an error with the cause."""

import bz2
import gzip
import lzma
from pathlib import Path

import pytest

from greedw_p2p.data.graphs.edge_list import read_edge_list
from greedw_p2p.data.graphs.graph import GraphSummary, load_graph, summarize_graph
from greedw_p2p.errors import DataSetError

EDGES = ((1, 2), (1, 3), (2, 3), (3, 1), (4, 3), (4, 5), (5, 6), (6, 4))
"""Some nodes have several edges, and no node is isolated."""


def lines(form: str, head: str = "", edges: tuple[tuple[int, int], ...] = EDGES) -> str:
    """Format each edge with a template: ``n`` is its index, ``s`` and ``t`` its nodes."""
    return head + "".join(
        form.format(n=number, s=source, t=target) + "\n"
        for number, (source, target) in enumerate(edges)
    )


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "graph"


def facts(file: Path, text: str, **how: bool) -> GraphSummary:
    file.write_text(text)
    return summarize_graph(str(file), **how)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "text",
    [
        lines("{s},{t}"),
        lines("{s}, {t}"),
        lines("{s};{t}\r"),
        lines("{s} -> {t}"),
        lines("{s}->{t}", "from->to\n"),
        lines("'{s}','{t}'"),
        lines('"{s}" "{t}"', '"from" "to"\n'),
        lines("{s}.0\t{t}.0"),
        lines("{s}.000000000000000000e+00 {t}.000000000000000000e+00"),
        lines("{s},0;{t},0"),
        lines("{s}\t{t}", "FromNodeId\tToNodeId\n"),
        lines("{s}\t{t}", "// by hand\n\n% twice\n"),
        lines("{s},{t}\n,", "Source,Target\n"),
        lines("{t},{s}", "Target,Source\n"),
        lines("{s},{t},Directed,{n},,,1.0", "Source,Target,Type,Id,Label,timeset,Weight\n"),
        lines('{n},"a, b",{s},{t}', "Id,Label,Source Node,Target Node\n"),
        lines("{n},{s},{t}", ",source,target\n"),
        lines("{n},{s},{t}", ",0,1\n"),
        lines("{n}\t{s}\t{t}"),
        lines('"{n}" {s} {t}', '"from" "to"\n'),
        lines("{t} {s}", "# ToNodeId FromNodeId\n"),
        lines("{s} {t} {{'weight': 0.5, 'colour': 'red'}}"),
        lines("{s} {t}", "%%MatrixMarket matrix coordinate pattern general\n% by hand\n6 6 8\n"),
        lines("{s} {t}", "6 6 8\n"),
        lines("{s} {t} 2 1082040961", "% asym posweighted\n% 8 6 6\n"),
        lines("{s}\N{NO-BREAK SPACE};{t}"),
    ],
)
def test_graph_is_the_same_in_every_format(file: Path, text: str) -> None:
    plain = facts(file, lines("{s}\t{t}"))
    found = facts(file, text)
    assert (found.nodes, found.edges, found.directed) == (6, 8, True)
    assert found.digest == plain.digest
    assert load_graph(str(file), weighted=False).digest == plain.digest


def test_graph_is_the_same_in_every_encoding_and_compression(file: Path) -> None:
    text = lines("{s}\t{t}")
    digest = facts(file, text).digest
    for stored in (
        text.encode("utf-8-sig"),
        text.encode("utf-16"),
        text.replace("\n", "\r").encode(),
        gzip.compress(text.encode(), mtime=0),
        bz2.compress(text.encode()),
        lzma.compress(text.encode()),
    ):
        file.write_bytes(stored)
        assert summarize_graph(str(file)).digest == digest, stored[:20]


@pytest.mark.parametrize(
    ("text", "weighted", "digest"),
    [
        (
            "# Nodes: 4 Edges: 3\r\n1\t2\r\n1\t3\r\n9\t1\r\n",
            False,
            "40a76c299886cb13037e006123f3a174",
        ),
        ("1 2 0.5\n1 3 2e-1\n2 3 7\n3 1 1\n", True, "6d7fe31b5ff83e24566e9f2e750cff91"),
        (
            "1 2 1254192989\n1 3 1254192989\n3 1 1254192991\n",
            True,
            "cf3168f91995534e77e893af58d2ae13",
        ),
        ("0 1 5\n1 2 5\n2 3 5\n", False, "6f3a51d90aa6e6d9446cd0b8d0a9f87d"),
        ("0 1 1\n1 2 3\n2 3 2\n3 0 1\n", True, "0b560e4dadf905dbc041d22636d79a40"),
        ("1\t2\t# twice\n2\t2\t# once\n\n  3  1 rest\n", False, "fd5df6a99af2cbe749c183af59f32da6"),
        ("1 2 0.5\n1 3\n3 1\n", False, "64b475bfdc5e5b1b2de2a499c9c42221"),
        ("# Undirected graph: b\n1 2\n2 1\n2 3\n3 2\n", False, "fceb767e1862e50c578dd3e11a83e0ff"),
    ],
)
def test_graph_digest_stored_in_jobs_and_checkpoints_is_stable(
    file: Path, text: str, weighted: bool, digest: str
) -> None:
    file.write_text(text)
    assert load_graph(str(file), weighted=weighted).digest.hex() == digest


def test_the_embedded_graph_keeps_its_digest() -> None:
    assert load_graph("", weighted=False).digest.hex() == "3a86514fa786a50f2eaf9a27cb5b9ad9"


@pytest.mark.parametrize(
    "text",
    [
        "# Undirected graph: ../a.txt\n# Nodes: 4 Edges: 3\n# From\tTo\n1\t2\n1\t3\n4\t4\n",
        "% sym unweighted\n% 3 4 4\n1 2\n1 3\n4 4\n",
        "%%MatrixMarket matrix coordinate pattern symmetric\n4 4 3\n1 2\n1 3\n4 4\n",
        "Source,Target,Type\n1,2,Undirected\n1,3,Undirected\n4,4,Undirected\n",
    ],
)
def test_edges_count_in_both_directions_if_the_file_declares_an_undirected_graph(
    file: Path, text: str
) -> None:
    both = facts(file, "1 2\n2 1\n1 3\n3 1\n4 4\n")
    found = facts(file, text)
    assert (found.nodes, found.edges, found.directed) == (4, 3, False)
    assert found.digest == both.digest
    assert "undirected: each edge counts in both directions" in found.notes
    assert facts(file, "1 2\n1 3\n4 4\n", undirected=True).digest == both.digest


def test_undirected_graph_that_lists_both_directions_is_not_counted_twice(file: Path) -> None:
    text = "1 2\n2 1\n1 3\n3 1\n"
    directed, undirected = facts(file, text), facts(file, text, undirected=True)
    assert directed.digest == undirected.digest
    assert undirected.notes == ("undirected: the file already lists each edge in both directions",)


def test_undirected_weights_apply_in_both_directions(file: Path) -> None:
    file.write_text("1;2;0,5\n2;3;1.000,25\n")
    graph = load_graph(str(file), weighted=True, undirected=True)
    file.write_text("1 2 0.5\n2 1 0.5\n2 3 1000.25\n3 2 1000.25")
    assert graph.digest == load_graph(str(file), weighted=True).digest


@pytest.mark.parametrize(
    ("text", "weights"),
    [
        ("Source;Target;Weight\n1;2;0,5\n2;3;1.234,5\n", [0.5, 1234.5]),
        ("weight,source,target\n2,1,2\n3e1,2,3\n", [2, 30]),
        ("1 2 {'colour': 'weight', 'weight': 0.5}\n2 3 {'weight': 2}\n", [0.5, 2]),
        ('1,2,"1,000.5"\n2,3,"7"\n', [1000.5, 7]),
        ("1\t2\t0,125\n2\t3\t0,250\n", [0.125, 0.25]),
        ("%%MatrixMarket matrix coordinate real general\n3 3 2\n1 2 4\n2 3 5\n", [4, 5]),
    ],
)
def test_weights_are_found_and_read(file: Path, text: str, weights: list[float]) -> None:
    assert facts(file, text).weighted
    assert read_edge_list(file, weighted=True).weights.tolist() == weights


def test_timestamps_and_columns_with_other_names_are_not_weights(file: Path) -> None:
    for text in (
        "1 2 1254192989\n2 3 1254192990\n",
        "from,to,sign\n1,2,-1\n2,3,1\n",
        "% asym unweighted\n1 2 1 1082040961\n2 3 1 1082040961\n",
    ):
        assert not facts(file, text).weighted


def test_thousands_separators_do_not_split_a_number(file: Path) -> None:
    plain = facts(file, "1000 2000\n2000 1\n").digest
    for text in (
        "1,000\t2,000\n2,000\t1\n",
        '"1,000","2,000"\n"2,000",1\n',
        "1 000\t2 000\n2 000\t1\n",
    ):
        found = facts(file, text)
        assert found.digest == plain
        assert any("is read as 1000" in note for note in found.notes)


def test_ids_of_19_digits_are_read_and_longer_ones_are_names(file: Path) -> None:
    file.write_text(f"{2**63 - 1}\t1\n")
    assert load_graph(str(file), weighted=False).ids.tolist() == [1, 2**63 - 1]
    file.write_text(f"{2**64}\t{2**65}\n")
    assert load_graph(str(file), weighted=False).names == (str(2**64), str(2**65))


@pytest.mark.parametrize(
    "text",
    [
        "source,target\nZoë,Ben\nBen,Smith; Anna\nSmith; Anna,Zoë\n",
        'Zoë;Ben;1\n"Ben";"Smith; Anna";2\n"Smith; Anna";Zoë;1\n',
        "0\tZoë\tBen\n1\tBen\tSmith; Anna\n2\tSmith; Anna\tZoë\n",
        "Zoë\tBen\nBen\tSmith; Anna\nSmith; Anna\tZoë\n",
        "Zoë -> Ben\nBen -> Smith; Anna\nSmith; Anna -> Zoë\n",
    ],
)
def test_nodes_may_have_names(file: Path, text: str) -> None:
    file.write_text(text)
    graph = load_graph(str(file), weighted=False)
    assert graph.names == ("Ben", "Smith; Anna", "Zoë")
    assert graph.ids.tolist() == [0, 1, 2]
    assert graph.sources.tolist() == [2, 0, 1]
    file.write_text(text.replace("Ben", "Bea"))
    assert load_graph(str(file), weighted=False).digest != graph.digest


def test_first_edge_is_shown_with_decoded_node_names(file: Path) -> None:
    file.write_bytes("Zürich,Genf\nGenf,Aarau\n".encode("cp1252"))
    assert any("'Zürich' to 'Genf'" in note for note in summarize_graph(str(file)).notes)


def test_nodes_named_like_columns_are_not_a_header(file: Path) -> None:
    file.write_text("node1 node2\nnode2 node3\n")
    assert load_graph(str(file), weighted=False).names == ("node1", "node2", "node3")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("#graph.py\n# GMT Wed Dec 23 2026\n#\n1 2\n2 3\n", "an adjacency list"),
        ("1 2 3\n2 3\n3 1\n4 3 5\n", "an adjacency list"),
        ("1: 2, 3\n2: 3\n3: 1\n", "an adjacency list"),
        ("1\t200,300\n2\t3\n3\t1\n", "an adjacency list"),
        ("Anna,Ben,Carla\nBen,Carla\nCarla,Anna\n", "an adjacency list"),
        ("1 2 3 4\n2 3 4 1\n3 4 1 2\n4 1 2 3\n", "an adjacency list"),
        ("4 4\n2 3\n1 3\n1 2 4\n3\n", "an adjacency list"),
        ("# Bipartite graph: users and films\n1 1\n1 2\n", "a bipartite graph"),
        ("0.0,1.0,0.0\n1.0,0.0,1.0\n0.0,0.0,0.0\n", "an adjacency matrix"),
        (3 * f"{'0.5 ' * 40}\n", "an adjacency matrix"),
        ("0 1 0 0\n1 0 1 0\n0 0 0 1\n0 0 0 0\n", "an adjacency matrix"),
        ("% bip unweighted\n1 1\n1 2\n", "a bipartite graph"),
        (
            "%%MatrixMarket matrix coordinate pattern general\n2 3 2\n1 3\n2 1\n",
            "a bipartite graph",
        ),
        ("%%MatrixMarket matrix array real general\n2 2\n1\n2\n3\n4\n", "in array format"),
        ("1\tAnna\n2\tBen\n", "numbers in one column and names in the other"),
        ("c small\np sp 3 2\na 1 2 7\na 2 3 7\n", "DIMACS"),
        ('*Vertices 2\n1 "a"\n2 "b"\n*Arcs\n1 2\n', "Pajek"),
        ("graph [\n  node [\n    id 0\n  ]\n]\n", "GML"),
        ("digraph G {\n  a -> b;\n}\n", "Graphviz"),
        ('{"nodes": [], "links": []}\n', "JSON"),
        (
            "Source,Target,Type\n1,2,Directed\n2,3,Undirected\n",
            "mixes directed and undirected edges",
        ),
        ("1 2 2\n1 3 0\n2 1 1\n", "line 2 is not a valid edge with a weight above 0: '1 3 0'"),
        (
            "%%MatrixMarket matrix coordinate pattern general\n3 3 3\n1 3\n2 1\n",
            "declares 3 edges",
        ),
        ("Not a graph at all, but a text.\nIt has lines\n", "line 1 is not a valid edge"),
    ],
)
def test_file_that_is_not_an_edge_list_is_rejected_with_its_format(
    file: Path, text: str, cause: str
) -> None:
    with pytest.raises(DataSetError) as error:
        facts(file, text)
    assert cause in str(error.value)
    assert str(file) in str(error.value)
    assert error.value.hint


@pytest.mark.parametrize("separator", ["|", " | ", " : ", " -- ", "-->", " <-> ", " => ", " → "])
@pytest.mark.parametrize("node", ["{}", "n{}", "New York{}"])
def test_edges_with_another_separator_are_refused(file: Path, separator: str, node: str) -> None:
    text = lines(node.format("{s}") + separator + node.format("{t}"))
    with pytest.raises(DataSetError, match="line 1 is not a valid edge"):
        facts(file, text)


@pytest.mark.parametrize(
    "form",
    [
        "n{s}: n{t}",
        "n{s}:\tn{t}",
        "n{s} - n{t}",
        "n{s} \N{EM DASH} n{t}",
        "n{s} > n{t}",
        "n{s} <- n{t}",
        "n{s} = n{t}",
        "n{s} -> n{t};",
        "- n{s} n{t}",
        "n{s} likes n{t}",
        "New York{s} - New York{t}",
        "New York{s}: New York{t}",
        "({s}, {t})",
        "({s},{t}),",
        "[{s} {t}]",
        "('n{s}', 'n{t}', 0.5)",
    ],
)
def test_punctuation_of_another_notation_does_not_become_part_of_a_node(
    file: Path, form: str
) -> None:
    with pytest.raises(DataSetError, match="line 1 is not a valid edge"):
        facts(file, lines(form))


@pytest.mark.parametrize(
    "node", ["Abba - Song {}", "Mercury (planet {})", "Talk: page {}", "(untitled {})", "@u{}"]
)
def test_names_may_contain_punctuation(file: Path, node: str) -> None:
    found = facts(file, lines(f"{node.format('{s}')}\t{node.format('{t}')}"))
    assert (found.nodes, found.edges) == (6, 8)


@pytest.mark.parametrize(
    "text",
    [
        lines("{s},{t}" + ",0" * 783, "label," + ",".join(f"p{n}" for n in range(784)) + "\n"),
        lines("{s} {t} 70 180 33"),
        lines("n{s};n{t};Basel;red;tall", "first;last;town;hair;size\n"),
    ],
    ids=["pixels", "numbers", "names"],
)
def test_wide_table_is_no_graph_unless_its_header_names_the_nodes(file: Path, text: str) -> None:
    with pytest.raises(DataSetError, match=r"is a table of (785|5) columns"):
        facts(file, text)


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (lines("{s},{t}", "u,v\n"), "'u' to column 'v'"),
        (lines("{s} {t} 2 1082040961"), "1 to column 2; 1 other column is ignored"),
        (lines("{s}\t{t}\tan old friend of mine"), "1 to column 2; 1 other column is ignored"),
        (
            lines("7,{s},{t},8,9", "a,from,to,b,c\n"),
            "'from' to column 'to'; 3 other columns are ignored",
        ),
    ],
)
def test_unknown_header_and_unused_columns_are_reported(file: Path, text: str, note: str) -> None:
    found = facts(file, text)
    assert (found.nodes, found.edges) == (6, 8)
    assert f"edges lead from column {note}" in found.notes


def test_parsing_decisions_are_reported_as_notes(file: Path) -> None:
    found = facts(file, lines("{n}\t{s}\t{t}"))
    assert found.notes == ("the first column holds row numbers and is skipped",)
    assert found.summary == "6 nodes, 8 edges, directed"
    found = facts(file, "person,friend\nAnna,Ben\n")
    assert found.notes == ("nodes have names; the first edge is from 'person' to 'friend'",)
    found = facts(file, "1 2 5\n2 3 5\n3 4 5\n")
    assert "if it holds row numbers, remove it" in found.notes[0]
    assert found.notes[1] == "its weights are used only with --weighted"
    found = facts(file, "3 4\n1 2\n2 3\n3 1\n1 3\n")
    assert "if it holds the node and edge counts" in found.notes[0]
    assert facts(file, "1.000;2.000\n2.000;1.000\n").notes == ("1.000 is read as 1",)
