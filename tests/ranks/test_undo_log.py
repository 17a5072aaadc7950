"""Undoing the changes of a command's first start."""

import os
import posix
import shutil
import sqlite3
import subprocess
from pathlib import Path

import pytest

from greedw_daemon.rank_process.launching import undo_log
from greedw_daemon.rank_process.launching.orders import LaunchFiles, LaunchOrder
from greedw_p2p.interception import interceptor


@pytest.fixture
def files(tmp_path, monkeypatch):
    (tmp_path / "project/old/empty").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("old/a").write_text("a")
    Path("b").write_text("b")
    Path("b").chmod(0o700)
    Path("link").symlink_to("old/a")
    return LaunchFiles(tmp_path)


def run_and_undo(files, source):
    recorder = undo_log.UndoRecorder(files, lambda _: True)
    names = {one.__name__: one for one in (os, posix, shutil, sqlite3, subprocess, Path)}
    interceptor.add(recorder)
    try:
        exec(source, names | {"write": lambda path: Path(path).write_text("new")})  # noqa: S102
    finally:
        interceptor.remove(recorder)
    return undo_log.undo_changes(files, Path.cwd() / "kept")


def project():
    return {
        one: (one.lstat().st_mode, one.is_file() and (one.read_text(), one.stat().st_mtime_ns))
        for one in Path().rglob("*")
        if one.parts[0] != "kept"
    }


@pytest.mark.parametrize(
    "source",
    [
        "os.makedirs('x/y'); write('x/y/z'); os.makedirs('old', exist_ok=True)",
        "with open('b', 'a') as file: file.write('more')",
        "write('link'); write(os.devnull)",
        "os.remove('link'); os.symlink('b', 'link'); write('link'); os.link('b', 'c')",
        "shutil.rmtree('old'); os.mkdir('old'); write('old/a')",
        "os.rename('old', 'backup'); os.mkdir('old'); write('old/a'); write('backup/a')",
        "for _ in range(2): write('new'); os.replace('new', 'b')",
        "os.mkdir('x'); shutil.move('b', 'x'); shutil.rmtree('x')",
        "os.rename('b', 'b')",
        "os.remove('b'); os.link('old/a', 'b')",
        "os.remove('b'); posix.link('old/a', 'b')",
        "os.symlink('c', 'old/new'); write('old/new')",
        "os.link('b', 'c'); write('c')",
        "os.mkdir('x'); write('x/a'); shutil.rmtree('x'); os.symlink('old', 'x')",
        "write('old/c'); os.rename('old', 'x'); os.symlink(os.path.abspath('x'), 'old')",
        "write('old/c'); os.rename('old', 'x'); write('old')",
        "os.system('mkdir -p x/y; echo 1 >> b; rm old/a*'); subprocess.run(['touch', 'c'])",
    ],
)
def test_project_is_restored(files, source):
    before = project()
    run_and_undo(files, source)
    assert project() == before


def test_files_of_the_first_start_are_kept_also_from_unknown_programs(files):
    text = run_and_undo(files, "os.mkdir('x'); os.system('cd x; echo 1 > y'); write('b')")
    assert text == "The first start's files have moved to kept."
    assert (Path("kept/x/y").read_text(), Path("kept/b").read_text()) == ("1\n", "new")


def test_undo_does_not_follow_an_unobserved_link(files):
    source = "os.mkdir('x'); write('x/a'); shutil.rmtree('x'); posix.symlink('old', 'x')"
    assert "x has become a link" in run_and_undo(files, source)
    assert Path("old/a").read_text() == "a"


def test_empty_directories_are_not_kept(files):
    assert not run_and_undo(files, "os.mkdir('x')")
    assert not os.path.exists("kept")


@pytest.mark.parametrize("change", ["os.remove('b')", "os.system('mv b x')"])
def test_nothing_is_undone_if_a_change_cannot_be_recorded(files, monkeypatch, change):
    monkeypatch.setattr(undo_log, "_COPIED_BYTES_MAX", 0)
    assert "project/b cannot be undone" in run_and_undo(files, f"os.mkdir('x'); {change}")
    assert os.path.isdir("x")


def test_existing_database_is_not_replaced(files):
    Path("db").touch()
    run_and_undo(files, "db = sqlite3.connect('db'); db.execute('create table t(x)'); db.close()")
    assert os.path.getsize("db")


def test_nothing_is_recorded_after_a_launch(files):
    files.add(LaunchOrder.LAUNCH)
    run_and_undo(files, "write('b')")
    assert not files.undo_log.exists()
