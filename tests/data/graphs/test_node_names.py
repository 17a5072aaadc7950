from pathlib import Path

import pytest

from greedw_p2p.data.graphs.node_names import name_of, read_names
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.errors import DataSetError

NAMES = ("Aarau", "Bâle, ville", "Chur")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "names"


@pytest.mark.parametrize(
    "text",
    [
        "Aarau\nBâle, ville\nChur",
        "Name\nAarau\nBâle, ville\nChur\n",
        "Aarau\rBâle, ville\rChur\r",
        '"Aarau"\n"Bâle, ville"\n"Chur"\n',
        '2\tChur\n0\tAarau\n1\t"Bâle, ville"\n',
        "2 Chur\n0 Aarau\n1 Bâle, ville\n",
        "Aarau\t0\nBâle, ville\t1\nChur\t2\n",
        'Id,Label,Degree\n1,"Bâle, ville",7\n0,Aarau,9\n2,Chur,7\n',
        "Towns\n\nId\tLabel\n0.0\tAarau\n1.0\tBâle, ville\n2.0\tChur\n\t\n",
        "name;x;node_id\nChur;1;2\nAarau;1;0\nBâle, ville;1;1\n",
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_each_node_gets_its_own_name(file: Path, text: str, encoding: str) -> None:
    file.write_bytes(text.encode(encoding))
    assert read_names(str(file)) == NAMES


def test_blank_line_is_a_node_without_a_name(file: Path) -> None:
    file.write_text("one\n\nthree of\tthree\n\n\n")
    assert read_names(str(file)) == ("one", "", "three of three", "", "")


def test_parsing_decisions_are_reported_as_notes(file: Path) -> None:
    notes: Notes = []
    file.write_text("name\none\n")
    assert read_names(str(file), notes) == ("one",)
    assert notes == ["line 1, 'name', is read as a header, not as a node name"]
    notes.clear()
    file.write_text("3,one\n1,two\n")
    assert read_names(str(file), notes) == ("", "two", "", "one")
    assert notes == [
        "column 1 holds the node ids, and the other column their names",
        "2 nodes up to 3 have no name",
    ]
    notes.clear()
    file.write_text("1,two\nid,name\n0,one\n")
    assert read_names(str(file), notes) == ("one",)
    assert notes == ["line 2 is the header; the lines above it are ignored"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("id,label\n1,one\n1,two\n", "line 3: node 1 already has a name"),
        ("Towns of May\n0\tone\n1\ttwo\n2\tthree\n", "line 1: expected an integer node id"),
        ("id,label\nn1,one\nn2,two\n", "line 2: expected an integer node id and a name: 'n1 one'"),
        ("id,label\n1000000000000000000,one\n", "1 names for nodes up to 1,000,000,000"),
    ],
)
def test_invalid_node_ids_are_rejected(file: Path, text: str, expected: str) -> None:
    file.write_text(text)
    with pytest.raises(DataSetError, match=expected):
        read_names(str(file))


def test_a_node_beyond_the_names_is_refused() -> None:
    with pytest.raises(DataSetError, match="none for node 3"):
        name_of(NAMES, 3)
