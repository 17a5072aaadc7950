"""Output of ``greedw check`` for each kind of file; the command needs no cluster."""

import gzip
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from greedw_cli.files.file_kind import FileKind, kind_of
from greedw_p2p.cluster.invitation import Invitation, format_token
from greedw_p2p.config import Address
from greedw_p2p.errors import Exit
from greedw_p2p.ids import ClusterId

Run = Callable[..., Any]

SECRET = b"do not tell this"
TOKEN = format_token(
    Invitation(ClusterId("c" * 32), b"i" * 8, SECRET, (Address("192.0.2.14", 7946),))
)
TEXTS = "Category,Message\n" + 'good,"warm, quiet"\nbad,cold and loud\n' * 10
VECTORS = "warm 0.1 0.2\nLoud 1 2\nloud 0.1 -3\n"

FILES = {
    "texts": ("reviews.csv", TEXTS),
    "graph": ("edges.txt", "# Undirected graph\n1\t2\n1\t3\n"),
    "vectors": ("glove.txt", VECTORS),
    "names": ("nodes.csv", "Id,Label\n1,Basel\n0,Aarau\n"),
    "job": ("job.toml", "kind = 'text-cnn'\nepochs = '5'\ndata = '/nowhere'\n"),
    "settings": ("greedw.toml", "share = 0.5\n"),
    "token": ("mail.txt", f"Hello,\n\n> {TOKEN}.\n\nAnna\n"),
}
ANSWERS: dict[str, dict[str, Any]] = {
    "texts": {"classes": {"bad": 10, "good": 10}, "samples": 18, "held_out": 2, "words": 6},
    "graph": {"nodes": 3, "edges": 2, "directed": False, "weighted": False},
    "vectors": {"words": 3, "dimension": 2},
    "names": {"nodes": 2},
    "job": {"options": {"kind": "text-cnn", "epochs": 5, "data_dir": "/nowhere"}},
    "settings": {"settings": {"share": "0.5"}},
    "token": {"addresses": ["192.0.2.14:7946"]},
}


@pytest.mark.parametrize("kind", FILES)
def test_each_kind_is_detected_and_described(kind: str, tmp_path: Path, greedw: Run) -> None:
    name, text = FILES[kind]
    (tmp_path / name).write_text(text, encoding="utf-8")
    answer = json.loads(greedw("check", str(tmp_path / name), "--json").out)
    assert (answer.pop("schema"), answer.pop("kind")) == (1, kind)
    assert len(bytes.fromhex(answer.pop("digest"))) == 16
    assert isinstance(answer.pop("notes"), list)
    assert answer == ANSWERS[kind]


def test_text_output_is_a_summary_line_and_notes(tmp_path: Path, greedw: Run) -> None:
    (tmp_path / "texts").write_text(TEXTS, encoding="utf-8")
    (tmp_path / "vectors").write_bytes(gzip.compress(VECTORS.encode()))
    assert greedw("check", str(tmp_path / "texts")).out.splitlines() == [
        "20 texts in 2 classes (bad 10, good 10), 2 of them held out; 6 words",
        "note: labels are in the column 'Category', texts in 'Message'",
    ]
    answer = greedw("check", str(tmp_path / "vectors"), "--for", str(tmp_path / "texts"))
    assert answer.out.startswith("vectors for 2 of 6 words; the file has 3 words")


def test_token_secret_is_never_printed(tmp_path: Path, greedw: Run) -> None:
    (tmp_path / "token").write_text(TOKEN)
    output = "".join(
        greedw("check", str(tmp_path / "token"), *options).out for options in ((), ("--json",))
    )
    assert "192.0.2.14" in output
    body = TOKEN.replace("-", "")
    assert not any(body[at : at + 8] in output.replace("-", "") for at in range(len(body) - 8))
    assert SECRET.hex() not in output


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("__label__good soup\n", "fastText"),
        ("label,p0,p1,p2,p3\n1,0,0,9,0\n7,0,3,0,0\n", "is a table of 5 columns"),
        ("age,height,children\n31,170,2\n45,182,1\n", "is a table of numbers"),
        ("year,sales\n2025,170\n2026,182\n", "is a table of numbers"),
        ("id,label\n0,1\n1,0\n2,1\n", "is a table of numbers"),
        ("<!DOCTYPE html>\n<html>", "a web page"),
        (TOKEN[:-1] + "o", "the token is mistyped"),
        (TOKEN[:20], "the token is cut short"),
    ],
)
def test_rejected_file_is_reported_with_the_incompatible_exit_code(
    text: str, expected: str, tmp_path: Path, greedw: Run
) -> None:
    (tmp_path / "file").write_text(text)
    answer = greedw("check", str(tmp_path / "file"), "--json")
    assert answer.code == Exit.INCOMPATIBLE
    refusal = json.loads(answer.out)
    assert set(refusal) == {"schema", "error", "hint"}
    assert expected in refusal["error"]
    answer = greedw("check", str(tmp_path / "file"))
    assert (answer.code, answer.out) == (Exit.INCOMPATIBLE, "")
    assert expected in answer.err


def test_missing_file_is_rejected_with_the_same_exit_code(tmp_path: Path, greedw: Run) -> None:
    answer = greedw("check", tmp_path / "texts.tsv", "--json")
    assert answer.code == Exit.INCOMPATIBLE
    assert "does not exist" in json.loads(answer.out)["error"]


def test_job_file_is_validated_like_the_daemon_does(tmp_path: Path, greedw: Run) -> None:
    (tmp_path / "job.toml").write_text("kind = 'text-cnn'\noptimizer = 'adam'\nmomentum = 0.5\n")
    answer = greedw("check", str(tmp_path / "job.toml"), "--json")
    assert answer.code == Exit.INCOMPATIBLE
    assert "momentum" in json.loads(answer.out)["error"]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("graph", "1 2\n2 3 # seen\n"),
        ("graph", '"from","to"\n"1","2"\n'),
        ("graph", "1 2 {'weight': 0.5}\n"),
        ("graph", "Friends, May 2026\n\nsource,target\nAnna,Ben\nBen,Cleo\n"),
        ("graph", "Data,Data\nsource,target\nAnna,Ben\nBen,Cleo\n"),
        ("graph", "sep=,\nsource,target\nAnna,Ben\nBen,Cleo\n"),
        ("graph", "```\nsource,target\nAnna,Ben\nBen,Cleo\nCleo,Anna\n```\n"),
        ("graph", "source,target\n"),
        ("graph", "#ai -> #ml\n#ml -> #data\n"),
        ("graph", "u,v,weight\n1,2,5\n2,3,4\n"),
        ("texts", "text,label\n#film directed by Ann,good\n# Nodes: 3 of them,bad\n"),
        ("texts", "#film directed by Ann\tgood\nthe soup was cold\tbad\n"),
        ("texts", "we went from here to there\nthe soup was cold\n"),
        ("graph", "follower;followed\nAnna;Ben\nBen;Cleo\n"),
        ("graph", "1;2;0,5\n2;3;1\n"),
        ("graph", "Anna -> Ben\nBen -> Cleo\n"),
        ("graph", "%%MatrixMarket matrix coordinate pattern general\n2 2 1\n1 2\n"),
        ("graph", "1 2\n2 3\n3 x\n4 5\n"),
        ("graph", "1 2\n2 3\n3\n4 5\n"),
        ("graph", "Anna Ben {}\nBen Cleo {'weight': 2}\n"),
        ("graph", "graph [\n  directed 0\n  node [\n    id 0\n  ]\n]\n"),
        ("graph", '*Vertices 2\n1 "a"\n2 "b"\n*Edges\n1 2\n'),
        ("graph", "digraph {\n  1 -> 2;\n  2 -> 3;\n}\n"),
        ("graph", '{"directed": false, "nodes": [{"id": 1}], "links": []}\n'),
        ("texts", '{"label": "good", "text": "warm"}\n'),
        ("vectors", "2 3\nwarm 1 2 3\ncold 1 2 3\n"),
        ("vectors", "warm 0.1 0.2\n. . . 0.3 -1\nat home 1e-3 2\n"),
        ("vectors", "at\u00a0home 0.1 0.2\nhot soup 0.3 -1\n, 0.5 2\n"),
        ("texts", "good\twe won 3 1\nbad\twe lost 0 2\n"),
        ("names", "Aarau\nBasel\n"),
        ("names", "0\tAarau\n1\tBasel\n"),
        ("texts", "1\twarm and quiet\n0\tcold\n1\tquiet\n"),
        ("texts", "it was warm and quiet\nthe soup was cold\n"),
        ("names", "1,Basel,CH\n0,Aarau,CH\n"),
        ("texts", "a,b,c\n1,good,a warm and quiet soup\n2,bad,a cold and loud one\n"),
        ("texts", "id\ttext\n1\twarm\n2\tcold\n"),
        ("texts", "label;text\n1;5\n0;3\n"),
    ],
)
def test_kind_is_detected_from_the_content(kind: str, text: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text(text)
    assert kind_of(tmp_path / "file") is FileKind(kind)


def test_kind_option_overrides_detection(tmp_path: Path, greedw: Run) -> None:
    (tmp_path / "file").write_text("one\ntwo\n")
    assert "names for 2 nodes" in greedw("check", str(tmp_path / "file")).out
    assert "2 texts" in greedw("check", str(tmp_path / "file"), "--kind", "texts").out
