"""The parsers of users' files on drawn input, and at the edges of their limits."""

import gzip
import os
import threading
from pathlib import Path

import pytest

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.shipping import ignore_patterns
from greedw_p2p.compute.shipping.command_data import named_paths
from greedw_p2p.compute.shipping.declared_requirements import read_declaration
from greedw_p2p.compute.shipping.ignore_patterns import PatternList
from greedw_p2p.compute.shipping.ignore_rules import IgnoredPaths, read_git_rules
from greedw_p2p.data import input_files, stored_text
from greedw_p2p.data.graphs import edge_list
from greedw_p2p.data.input_files import open_stream, read_regular
from greedw_p2p.data.nested_text import load_toml
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import NESTING_MAX, NUMBER_DIGITS_MAX
from tests.limits.fuzzers import FUZZERS, run_seed


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", FUZZERS)
@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 1000), marks=pytest.mark.slow)], ids=str
)
def test_damaged_input_gives_a_result_or_an_error_of_greedw(name, seeds, tmp_path):
    for seed in seeds:
        run_seed(name, seed, tmp_path)


@pytest.mark.parametrize(
    ("document", "limit"),
    [
        (lambda n: f"a = {'[' * n}{']' * n}", NESTING_MAX),
        (lambda n: f"a = {'{a=' * n}1{'}' * n}", NESTING_MAX),
        (lambda n: f"{'.'.join('a' * n)} = 1", NESTING_MAX),
        (lambda n: f"""[{".".join(['"a"'] * n)}]""", NESTING_MAX),
        (lambda n: f"a = {'1' * n}", NUMBER_DIGITS_MAX),
        (lambda n: f"a = 0x{'f' * n}", NUMBER_DIGITS_MAX),
    ],
    ids=["arrays", "tables", "keys", "quoted keys", "digits", "hexadecimal"],
)
def test_toml_is_read_up_to_its_limit(document, limit):
    assert "a" in load_toml(document(limit))
    with pytest.raises(ValueError, match=f"the limit is {limit:,} "):
        load_toml(document(limit + 1))


@pytest.mark.parametrize("form", ['"{}"', "'{}'", '"""\n"{}"\n"""', "'''it's {}'''", "1 # {}"])
def test_brackets_and_dots_in_strings_and_comments_are_no_nesting(form):
    numbers = ", ".join(["0.5"] * 500)
    assert len(load_toml(f"a = {form.format('[.' * 500)}\nb = [{numbers}]")["b"]) == 500


def test_includes_are_followed_up_to_the_limit():
    Path("requirements.txt").write_text("-r 1.txt")
    for level in range(1, NESTING_MAX + 2):
        Path(f"{level}.txt").write_text(f"package{level}\n-r {level + 1}.txt")
    with pytest.raises(ProgramError, match=f"101.txt .* the limit is {NESTING_MAX} levels"):
        read_declaration(Path("train.py"))
    Path(f"{NESTING_MAX + 1}.txt").unlink()
    assert len(read_declaration(Path("train.py")).requirements) == NESTING_MAX


def test_file_is_read_up_to_its_limit():
    Path("file").write_bytes(bytes(1024))
    assert read_regular("file", 1024) == bytes(1024)
    Path("file").write_bytes(bytes(1025))
    with pytest.raises(OSError, match="the limit is 1 KiB"):
        read_regular("file", 1024)


def test_pipe_waits_for_a_writer_that_has_opened_it(monkeypatch):
    monkeypatch.setattr(input_files, "PIPE_WAIT_S", 0)
    os.mkfifo("pipe")
    writer = os.open("pipe", os.O_RDWR)
    with open_stream(Path("pipe")) as file:
        late = threading.Thread(target=lambda: (os.write(writer, b"late"), os.close(writer)))
        late.start()
        assert file.read() == b"late"
    late.join()
    with pytest.raises(OSError, match="nothing has written"):
        open_stream(Path("pipe"))


def test_pipe_whose_writer_has_finished_keeps_its_content():
    reader, writer = os.pipe()
    os.write(writer, b"text")
    os.close(writer)
    with open(reader, "rb"), open_stream(Path(f"/dev/fd/{reader}")) as file:
        assert file.read() == b"text"


def test_null_device_is_an_empty_file():
    with open_stream(Path(os.devnull)) as file:
        assert file.read() == b""


def test_repetitive_archive_is_read_while_it_is_small(monkeypatch):
    Path("edges.gz").write_bytes(gzip.compress(b"1 2\n" * 50_000))
    assert b"".join(stored_text.pieces_of(Path("edges.gz"))) == b"1 2\n" * 50_000
    monkeypatch.setattr(stored_text, "ANY_EXPANSION_BYTES_MAX", 199_999)
    with pytest.raises(DataSetError, match="expands too much"):
        list(stored_text.pieces_of(Path("edges.gz")))
    Path("edges").write_bytes(gzip.decompress(Path("edges.gz").read_bytes()))
    assert b"".join(stored_text.pieces_of(Path("edges"))) == b"1 2\n" * 50_000


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
def test_edges_are_read_up_to_their_limit(compress, monkeypatch):
    monkeypatch.setattr(edge_list, "EDGES_MAX", 1000)
    Path("edges").write_bytes(compress(b"1 2\n" * 1000))
    assert len(edge_list.read_edge_list(Path("edges"), weighted=False).endpoints) == 1000
    Path("edges").write_bytes(compress(b"1 2\n" * 1001))
    with pytest.raises(DataSetError, match=r"edges has too many edges; the limit is 1,000$"):
        edge_list.read_edge_list(Path("edges"), weighted=False)


@pytest.mark.parametrize(
    ("line", "path", "is_ignored"),
    [
        ("*a" * 40 + "*b", "a" * 255, False),
        ("*a" * 40 + "*b", "b" + "a" * 250, False),
        ("*a" * 40 + "*b", "a" * 250 + "b", True),
        ("**/a/" * 30 + "b", "b/" + "a/" * 120, False),
        ("**/a/" * 30 + "b", "a/" * 120 + "b", True),
        ("[!a]*.bak", "d/b.bak", True),
        ("[!a]*.bak", "d/a.bak", False),
        ("*.bak", "new\nline/a.bak", True),
    ],
    ids=range(8),
)
def test_pattern_matches_as_in_git_without_backtracking(line, path, is_ignored):
    assert bool(PatternList("/top", [line]).verdict(f"/top/{path}")) is is_ignored


@pytest.mark.parametrize("form", ["data/{}.png", "run{}/cache", "*.x{}", "data/{}_*"])
def test_path_is_compared_with_few_of_many_lines(form, monkeypatch):
    lines = [form.format(number) for number in range(1000, 4000)]
    patterns, compared = PatternList("/top", lines), []
    matches = ignore_patterns._Pattern.matches
    monkeypatch.setattr(
        ignore_patterns._Pattern, "matches", lambda *given: compared.append(1) or matches(*given)
    )
    assert patterns.verdict(f"/top/{form.format(2345).replace('*', 'a')}")
    assert len(compared) < 10


@pytest.mark.parametrize(
    ("lines", "path", "is_ignored"),
    [
        ("* !*/ !*.py", "src/train.py", False),
        ("* !*/ !*.py", "src/notes.txt", True),
        ("* !src/** src/private/", "src/train.py", False),
        ("* !src/** src/private/", "src/private/key", True),
        ("!*", "greedw-runs/train/output.log", True),
        ("data/**", "data/", True),
        ("/nowhere/data", "/nowhere/data/part/1.png", True),
        ("/nowhere/*.bin", "/nowhere/other/1.bin", False),
    ],
)
def test_last_line_for_a_directory_decides_about_its_content(lines, path, is_ignored, tmp_path):
    Path(".greedwignore").write_text(lines.replace(" ", "\n"))
    assert (os.path.join(tmp_path, path) in IgnoredPaths([str(tmp_path)])) is is_ignored


def test_directory_that_an_inner_file_includes_keeps_the_outer_rules(tmp_path):
    Path("a").mkdir()
    Path(".greedwignore").write_text("*.key\nlogs/")
    Path("a/.greedwignore").write_text("!logs/")
    ignored = IgnoredPaths([str(tmp_path)])
    assert f"{tmp_path}/a/logs/1.key" in ignored
    assert f"{tmp_path}/a/logs/1.txt" not in ignored


def test_rules_apply_to_a_path_of_any_depth(tmp_path):
    Path(".greedwignore").write_text("*.bak")
    assert f"{tmp_path}/{'a/' * 1000}b.bak" in IgnoredPaths([str(tmp_path)])


def test_gitignore_beyond_its_limit_is_an_error_and_a_pipe_is_none(tmp_path):
    os.mkfifo(".gitignore")
    assert read_git_rules(str(tmp_path), ".gitignore") == ()
    Path("large").touch()
    os.truncate("large", 2**32)
    with pytest.raises(ProgramError, match=r"large cannot be read: .* the limit is 4 MiB"):
        read_git_rules(str(tmp_path), "large")


def test_long_argument_names_only_its_parts_that_can_be_paths(tmp_path):
    Path("data").mkdir()
    words = ["x" * 130_000, "/a" * 60_000, f"{'x' * 100_000},data/*.png"]
    assert named_paths(words) == [str(tmp_path / "data")]
