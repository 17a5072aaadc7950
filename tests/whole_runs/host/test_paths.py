"""The host's paths in a run's output, and the absolute paths that its inputs remember."""

import gzip
import itertools
import json
import os
import pickle
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from greedw_daemon.system import read_watcher
from greedw_daemon.whole_runs import remembered_paths
from greedw_daemon.whole_runs.host.translation import OutputTranslator
from greedw_daemon.whole_runs.remembered_paths import PathSearch, RememberedPaths

PROJECT = "/home/ada/project"
ROOT = "/state/hosted/projects/copy-01/files"
OTHER_ROOT = "/state-2/hosted/projects/copy-01/files"
EARLIER_ROOT = "/state/hosted/whole-17b7de.978a55f0/files"
"""The directory of one run of 0.7.0."""


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('File "/s/f/p/a.py", /s/f/p', 'File "/p/a.py", /p'),
        ("/s/f/s/f/a", "/s/f/a"),
        ("/s/s/f/a//s/f/", "/s/a//"),
        ("/s/f2/a /s/f", "/s/f2/a /s/f"),
        ("no path\n", "no path\n"),
    ],
)
def test_output_loses_the_root_at_any_cut_of_the_stream(text, expected):
    data = text.encode()
    cuts = itertools.combinations_with_replacement(range(len(data) + 1), 2)
    for ends in (*cuts, range(len(data))):
        translator = OutputTranslator("/s/f")
        parts = (data[start:end] for start, end in itertools.pairwise((0, *ends, len(data))))
        assert b"".join(map(translator.output, parts)) + translator.rest() == expected.encode()


def test_output_waits_only_for_a_possible_start_of_the_root():
    translator = OutputTranslator("/s/f")
    assert translator.output(b"50 %\r") == b"50 %\r"
    assert translator.output(b"in /s") == b"in "
    assert translator.output(b"ome\n") == b"/some\n"
    assert translator.rest() == b""


def write_pickle(directory, path):
    (directory / "state.pkl").write_bytes(pickle.dumps({"epoch": 3, "best": path}))


def write_database(directory, path):
    with closing(sqlite3.connect(directory / "runs.db")) as database:
        database.execute("pragma synchronous = off")
        database.execute("create table runs (name, location, state)")
        database.execute("insert into runs values ('first', ?, 'active')", (path,))
        database.commit()


def write_array(directory, path):
    np.save(directory / "samples.npy", np.array([path, f"{path}/longer"]))


def write_json(directory, path):
    (directory / "samples.json").write_text(json.dumps([path]).replace("/", "\\/"))


def write_list(directory, path):
    (directory / "samples.csv").write_text(f"label,file\n1,{path}\n")


def found_in(directory, project=PROJECT):
    (file,) = directory.iterdir()
    search = PathSearch(ROOT.encode(), [project.encode()])
    found = search.find(bytes(file))
    assert not found or search.may_find(bytes(file), file.read_bytes())
    return found.decode()


@pytest.mark.parametrize(
    "write", [write_pickle, write_database, write_array, write_json, write_list]
)
@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (f"{PROJECT}/out/a", PROJECT),
        (f"{ROOT}{PROJECT}/out/a", ""),
        (f"{OTHER_ROOT}{PROJECT}/out/a", "another copy"),
        (f"{EARLIER_ROOT}{PROJECT}/out/a", "another copy"),
        (f"{PROJECT}-2/out/a", ""),
        (f"{PROJECT}s/out/a", ""),
        ("out/a", ""),
        (f"{PROJECT}/models/net.py", ""),
        (f"{OTHER_ROOT}{PROJECT}/net.py", ""),
    ],
    ids=["origin", "own", "other", "earlier", "suffix", "plural", "relative", "source", "its copy"],
)
def test_search_finds_only_paths_that_miss_this_copy(tmp_path, write, path, expected):
    write(tmp_path, path)
    assert found_in(tmp_path) == expected


def test_search_ignores_a_path_that_only_ends_like_the_project(tmp_path):
    write_list(tmp_path, f"/backup{PROJECT}/a")
    assert found_in(tmp_path) == ""


def test_search_finds_the_origin_beside_the_own_root(tmp_path):
    write_list(tmp_path, f"{ROOT}{PROJECT}/a,{PROJECT}/b")
    assert found_in(tmp_path) == PROJECT


def test_search_finds_a_name_that_json_has_escaped(tmp_path):
    write_json(tmp_path, "/home/zoë/project/a")
    assert found_in(tmp_path, "/home/zoë/project") == "/home/zoë/project"


@pytest.mark.parametrize(
    ("before", "after", "expected"), [(0, 999, PROJECT), (999, 0, PROJECT), (999, 999, "")]
)
def test_search_reads_the_ends_of_a_large_file(tmp_path, monkeypatch, before, after, expected):
    monkeypatch.setattr(remembered_paths, "_END_BYTES", 100)
    (tmp_path / "model.pt").write_bytes(bytes(before) + f"{PROJECT}/a".encode() + bytes(after))
    assert found_in(tmp_path) == expected


def test_search_omits_compiled_programs(tmp_path):
    (tmp_path / "simulator").write_bytes(f"\x7fELF\0{PROJECT}/main.c".encode())
    assert found_in(tmp_path) == ""


def test_search_omits_images(tmp_path):
    (tmp_path / "plot.PNG").write_text(f"{PROJECT}/plot.py")
    assert found_in(tmp_path) == ""


@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize(
    ("top", "expected"), [("", PROJECT), (ROOT, ""), (OTHER_ROOT, "another copy"), ("/backup", "")]
)
def test_search_finds_pickled_path_objects(tmp_path, protocol, top, expected):
    paths = [Path(f"{top}{PROJECT}/{name}") for name in "ab"]
    (tmp_path / "samples.pkl").write_bytes(pickle.dumps(paths, protocol))
    if top == "/backup" and sys.version_info >= (3, 13):
        expected = PROJECT  # any byte may precede a path in a binary file
    assert found_in(tmp_path) == expected


@pytest.mark.parametrize("name", ["samples.csv.gz", "samples.npz", "damaged.gz"])
def test_search_reads_the_start_of_compressed_data(tmp_path, name):
    if name.endswith(".npz"):
        np.savez_compressed(tmp_path / name, labels=[1] * 9, files=[f"{PROJECT}/a"] * 9)
    else:
        packed = gzip.compress(f"{PROJECT}/a\n".encode() * 9)
        (tmp_path / name).write_bytes(packed[:12] if name == "damaged.gz" else packed)
    assert found_in(tmp_path) == ("" if name == "damaged.gz" else PROJECT)


@pytest.fixture
def watch(tmp_path, monkeypatch):
    """Return a function that watches some inputs."""

    def watch(*given, names=("old.pt", "list.pkl"), has_access_times=True):
        monkeypatch.setattr(remembered_paths, "_notes_reads", lambda _: has_access_times)
        remembered = RememberedPaths(bytes(tmp_path), b"/project", given)
        (tmp_path / "project/data").mkdir(parents=True)
        for name in names:
            (tmp_path / "project" / name).write_text(PROJECT)
            os.utime(tmp_path / "project" / name, (5, 7))
            remembered.watch(f"/project/{name}".encode(), PROJECT.encode())
        remembered.start()
        return remembered

    return watch


def test_unread_files_are_no_error_and_keep_their_time(tmp_path, watch):
    remembered = watch(has_access_times=False)
    assert (remembered.error(), remembered.is_violated()) == ("", False)
    assert (tmp_path / "project/list.pkl").stat().st_mtime == 7


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize("change", ["none", "overwrite", "replace", "remove"])
def test_only_a_read_of_the_submitted_content_is_an_error(tmp_path, watch, change, is_read):
    remembered, path = watch(), tmp_path / "project/list.pkl"
    if is_read:
        path.read_bytes()
    if change == "overwrite":
        path.write_text("new")
        path.read_text()
    elif change == "replace":
        (tmp_path / "new").touch()
        (tmp_path / "new").replace(path).read_text()
    elif change == "remove":
        path.unlink()
    assert remembered.is_violated() == is_read
    assert remembered.error().startswith("it has read list.pkl, whose") == is_read
    assert remembered.error().endswith("add --with list.pkl") == is_read


def test_access_times_show_the_reads_beyond_the_kernels_limit(tmp_path, watch, monkeypatch):
    monkeypatch.setattr(read_watcher, "_FILES_MAX", 1)
    remembered = watch()
    assert remembered.error() == ""
    os.utime(tmp_path / "project/list.pkl", (9, 7))
    assert remembered.error().endswith("add --with list.pkl")


@pytest.mark.parametrize(
    ("count", "given", "advice"),
    [
        (1, b"/project/data/0.pt", ""),
        (1, b"/project/data", "--with data/0.pt"),
        (21, b"/elsewhere", "--with data"),
        (21, b"/project/data", ""),
    ],
)
def test_with_allows_a_named_file_or_a_directory_of_many(tmp_path, watch, count, given, advice):
    names = [f"data/{number}.pt" for number in range(count)]
    remembered = watch(given, names=names)
    for name in names:
        (tmp_path / "project" / name).read_bytes()
    assert remembered.error().rpartition("add ")[2] == advice
