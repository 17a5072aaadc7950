"""The host's paths in a run's output, and the absolute paths that its inputs remember."""

import itertools
import json
import os
import pickle
import sqlite3
from contextlib import closing

import numpy as np
import pytest

from greedw_daemon.whole_runs import remembered_paths
from greedw_daemon.whole_runs.remembered_paths import PathSearch, RememberedPaths
from greedw_daemon.whole_runs.translation import OutputTranslator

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
    return PathSearch(ROOT.encode(), [project.encode()]).find(bytes(file)).decode()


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
    ],
    ids=["origin", "own", "other", "earlier", "suffix", "plural", "relative"],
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


def test_search_omits_images(tmp_path):
    (tmp_path / "plot.PNG").write_text(f"{PROJECT}/plot.py")
    assert found_in(tmp_path) == ""


@pytest.fixture
def watch(tmp_path, monkeypatch):
    """Return a function that watches two inputs. Tests set access times as a read would."""

    def watch(*, has_access_times=True):
        monkeypatch.setattr(remembered_paths, "_notes_reads", lambda _: has_access_times)
        remembered = RememberedPaths(bytes(tmp_path), b"/project")
        (tmp_path / "project").mkdir()
        for name, path in (("old.log", PROJECT), ("runs.db", "another copy")):
            (tmp_path / "project" / name).write_text(path)
            os.utime(tmp_path / "project" / name, (5, 7))
            remembered.watch(f"/project/{name}".encode(), path.encode())
        return remembered

    return watch


def test_unread_files_get_no_warning_and_keep_their_time(tmp_path, watch):
    remembered = watch()
    assert remembered.warning() == remembered.early_warning() == ""
    assert (tmp_path / "project/runs.db").stat().st_mtime == 7


@pytest.mark.parametrize("use", ["read", "replace", "remove"])
def test_warning_names_only_the_used_file(tmp_path, watch, use):
    remembered, path = watch(), tmp_path / "project/runs.db"
    if use == "read":
        os.utime(path, (9, 7))
    elif use == "replace":
        (tmp_path / "new").touch()
        os.utime((tmp_path / "new").replace(path), (0, 7))
    else:
        path.unlink()
    warning = remembered.warning()
    assert warning.startswith("runs.db has absolute paths of an earlier run on another device,")
    assert remembered.early_warning() == warning


def test_all_files_count_as_read_without_access_times(watch):
    warning = watch(has_access_times=False).warning()
    assert warning.startswith(f"old.log has absolute paths of {PROJECT},")
    assert "runs.db. Files at those paths" in warning


def test_real_read_gets_a_warning_on_any_file_system(tmp_path):
    (tmp_path / "runs.db").write_text(PROJECT)
    remembered = RememberedPaths(bytes(tmp_path), b"/")
    remembered.watch(b"/runs.db", PROJECT.encode())
    (tmp_path / "runs.db").read_text()
    assert remembered.warning().startswith(f"runs.db has absolute paths of {PROJECT},")
