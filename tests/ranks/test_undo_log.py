"""Undoing the changes of a command's first start."""

import os
import posix
import shutil
import sqlite3
import subprocess
from pathlib import Path

import pytest

from greedw_cli.scripts.rank_process.launching import undo_recorder
from greedw_cli.scripts.rank_start import undo
from greedw_cli.scripts.rank_start.orders import LaunchFiles, LaunchOrder
from greedw_cli.scripts.rank_start.undo_log import UndoError
from greedw_p2p.compute.interception import interceptor


@pytest.fixture
def files(tmp_path, monkeypatch):
    (tmp_path / "project/old/empty").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    Path("old/a").write_text("a")
    Path("b").write_text("b")
    Path("b").chmod(0o700)
    Path("link").symlink_to("old/a")
    return LaunchFiles(tmp_path)


def other(command):
    """Run a command in a process that the recorder does not see."""
    assert not posix.system(command)


def record(files, source):
    recorder = undo_recorder.UndoRecorder(files, lambda _: True)
    names = {one.__name__: one for one in (os, posix, shutil, sqlite3, subprocess, Path, other)}
    interceptor.add(recorder)
    try:
        exec(source, names | {"write": lambda path: Path(path).write_text("new")})  # noqa: S102
    finally:
        interceptor.remove(recorder)


def run_and_undo(files, source):
    record(files, source)
    return undo.undo_changes(files, Path.cwd() / "kept")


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
        "os.system('mv b x'); write('b')",
        "os.system('mv b old/a')",
        "os.system('mv b old/')",
        "os.system('false && mv b x; mv missing y')",
        "os.system('mv old x && mkdir old'); write('old/a'); write('x/a')",
        "os.system('rm -r old; mv b old')",
        "os.system('mkdir x; mv old/* x')",
        "os.system('echo 1 > x; mv x b')",
        "write('c'); subprocess.run(['mv', 'c', 'b'])",
        "os.system('rm -rf old && mkdir old'); write('old/c')",
        "os.mkdir('x'); os.system('cp -r old x/code; cp b x')",
        "shutil.copytree('old', 'x'); Path('x/a').touch(); open('x/b', 'a').close()",
        "with open('c', 'a') as one, open('c', 'ab') as two: one.write('é'); two.write(b'2')",
        "os.remove('b'); os.link('old/a', 'b')",
        "os.remove('b'); os.system('sort -o b old/a')",
        "os.symlink('c', 'old/new'); write('old/new')",
        "os.link('b', 'c'); write('c')",
        "os.system('cat b old/a > /dev/null'); write('b'); os.rename('old', 'x')",
        "os.system('cp b c; rm b')",
        "os.mkdir('x'); write('x/a'); shutil.rmtree('x'); os.symlink('old', 'x')",
        "write('old/c'); os.rename('old', 'x'); os.symlink(os.path.abspath('x'), 'old')",
        "write('old/c'); os.rename('old', 'x'); write('old')",
        "os.system('mkdir -p x/y; echo 1 > b; rm old/a*'); subprocess.run(['touch', 'c'])",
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
    with pytest.raises(UndoError, match="project/x"):
        run_and_undo(files, source)
    assert Path("old/a").read_text() == "a"


def test_empty_directories_are_not_kept(files):
    assert not run_and_undo(files, "os.mkdir('x')")
    assert not os.path.exists("kept")


def assert_undo_is_refused(files, source, reason):
    record(files, source)
    before = project()
    with pytest.raises(UndoError, match=reason):
        undo.undo_changes(files, Path.cwd() / "kept")
    assert project() == before


@pytest.mark.parametrize(
    "change",
    [
        "shutil.copy('b', 'x'); os.remove('b')",
        "Path('b').read_text(); write('b')",
        "Path('b').read_text(); os.system('false && rm b')",
        "with open('b', 'a') as file: file.write('more')",
        "open('b', 'r+b').close()",
        "os.system('mv b x')",
    ],
)
def test_large_input_is_restored(files, monkeypatch, change):
    monkeypatch.setattr(undo_recorder, "_COPIED_BYTES_MAX", 0)
    before = project()
    run_and_undo(files, change)
    assert project() == before


@pytest.mark.parametrize(
    "change",
    [
        "file = open('b', 'r+'); file.write('new'); file.close()",
        "os.system('mv b y; rm y')",
        "os.system('mv b y'); other('echo 1 >> y')",
    ],
)
def test_nothing_is_undone_if_a_change_cannot_be_recorded(files, monkeypatch, change):
    monkeypatch.setattr(undo_recorder, "_COPIED_BYTES_MAX", 0)
    assert_undo_is_refused(files, f"os.mkdir('x'); {change}", "no copy of the earlier .*project/b")


def test_large_files_that_are_discarded_unread_need_no_copy(files, monkeypatch):
    monkeypatch.setattr(undo_recorder, "_COPIED_BYTES_MAX", 0)
    source = "os.system('false && rm b'); shutil.rmtree('old'); os.mkdir('old'); write('old/a')"
    run_and_undo(files, source)
    assert not os.path.exists("old/a")
    assert Path("b").read_text() == "b"


@pytest.mark.parametrize(
    "source",
    [
        "os.makedirs('x/own'); other('mkdir x/y')",
        "os.system('mkdir -p x/own'); other('touch x/own/y')",
        "os.mkdir('x'); other('mkdir x/y'); os.makedirs('x/y', exist_ok=True)",
        "shutil.rmtree('old'); os.mkdir('old'); other('touch old/y')",
        "os.mkdir('x'); os.rename('x', 'y'); other('touch y/z')",
        "os.rename('old', 'x'); other('mkdir old')",
        "os.remove('b'); other('touch b')",
        "os.remove('b'); posix.link('old/a', 'b')",
        "write('c'); other('echo 1 >> c')",
        "write('c'); os.replace('c', 'b'); other('echo 1 > b')",
        "write('b'); other('echo 1 >> b'); Path('b').touch()",
        "open('b', 'r+').close(); other('echo 1 > b')",
        "open('c', 'a').close(); other('echo 1 >> c'); open('c', 'a').close()",
        "with open('b', 'a', 1) as log: print(file=log); other('echo 1 >> b'); print(file=log)",
        "os.system('echo 1 | tee -a b'); other('echo 2 >> b')",
    ],
)
def test_nothing_is_undone_if_another_process_shares_a_path(files, source):
    assert_undo_is_refused(files, source, "another process may have")


@pytest.mark.parametrize(
    "source",
    [
        "os.system('echo 1 >> b')",
        "os.system('echo 1 >> c')",
        "subprocess.run(['sed', '-i', 's/b/bb/', 'b'])",
        "os.system('sed -i s/a/aa/ old/a'); write('old/a')",
        "os.system('sed -i s/a/aa/ old/a'); os.rename('old', 'x')",
    ],
)
def test_second_start_is_refused_if_it_would_repeat_a_programs_change(files, source):
    assert_undo_is_refused(files, source, "a program that it has started may have changed")


def test_other_writes_beside_those_of_the_first_start_stay(files):
    source = "write('old/c'); other('touch old/d; echo 2 >> b')"
    run_and_undo(files, source)
    assert sorted(os.listdir("old")) == ["a", "d", "empty"]
    assert Path("b").read_text() == "b2\n"


def test_existing_database_is_not_replaced(files):
    Path("db").touch()
    run_and_undo(files, "db = sqlite3.connect('db'); db.execute('create table t(x)'); db.close()")
    assert os.path.getsize("db")


def test_nothing_is_recorded_after_a_launch(files):
    files.add(LaunchOrder.LAUNCH)
    run_and_undo(files, "write('b')")
    assert not files.undo_log.exists()
