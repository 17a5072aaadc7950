"""Results arrive at the paths that were sent or named, and a run without its results fails."""

import contextlib
import errno
import itertools
import os
import stat
import subprocess
from pathlib import Path

import pytest

from greedw_daemon.whole_runs.origin import staging
from tests.support.deliveries import DIRECTORY, Crash, Run, contents, write


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    write(tmp_path / "project/train.py", "import numpy; open('.best_score', 'w')")
    write(tmp_path / "project/vocab", "old")
    return tmp_path / "project"


@pytest.fixture
def disk(tmp_path, monkeypatch):
    """A directory that no rename or hard link can enter or leave."""

    def confined(function):
        def call(source, target):
            if ("/disk/" in str(source)) != ("/disk/" in str(target)):
                raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
            return function(source, target)

        return call

    for owner, name in (staging, "rename_without_replacing"), (os, "link"):
        monkeypatch.setattr(owner, name, confined(getattr(owner, name)))
    for name in ("model", "stale/part", "lib/own.py"):
        write(tmp_path / "disk/out" / name, "old")
    return tmp_path / "disk"


def test_results_reach_another_disk_with_backups_after_a_crash_at_any_step(
    project, disk, monkeypatch
):
    def crashing(function, steps):
        def step(*args, **kwargs):
            if next(steps) == 0:
                raise Crash
            return function(*args, **kwargs)

        return step

    for number in itertools.count():
        out, old, new = disk / "out", (project / "vocab").read_text(), f"new {number}"
        write(out / "stale/part", old)
        results = {"vocab": new, out / "model": new, out / f"{number}/model": new}
        results |= {out / "stale": None, out / "stale/part": None}
        run = Run(project, f"run-{number}", results, sent=[out])
        expected = contents(out) | {"model": new, f"{number}/model": new}
        del expected["stale/part"]
        steps = itertools.count(-number)
        with monkeypatch.context() as patched, contextlib.suppress(Crash):
            for owner, name in (os, "unlink"), (staging, "rename_without_replacing"):
                patched.setattr(owner, name, crashing(getattr(owner, name), steps))
            run.deliver()
        run.deliver()
        assert not run.missing.error
        assert (contents(out), (out / "stale").exists()) == (expected, False)
        backups = {f"replaced-outside{out}/{name}": old for name in ("model", "stale/part")}
        assert contents(run.area).items() >= (backups | {"replaced/vocab": old}).items()
        if next(steps) <= 0:
            break
    assert number > 12


def test_named_path_behind_a_link_is_created_and_may_have_links(project, disk, tmp_path):
    (tmp_path / "short").symlink_to(disk)
    out = tmp_path / "short/new/run"
    results = {out / "model": "new", out / "last": out / "model"}
    results |= dict.fromkeys((out, out.parent), DIRECTORY)
    run = Run(project, "run", results, named=[out])
    run.deliver()
    assert contents(disk / "new/run") == {"model": "new", "last": "new"}
    assert not run.missing.error


@pytest.mark.parametrize(
    "name",
    [
        "other",
        "out-2/model",
        "new.pt",
        "out/lib/own.py",
        "out/.bashrc",
        "out/.git/hooks/a",
        "out/a/b",
    ],
)
def test_host_writes_nowhere_else(project, disk, tmp_path, name):
    (tmp_path / "private").mkdir()
    (disk / "out/a").symlink_to(tmp_path / "private")
    before = contents(disk)
    run = Run(project, "run", {disk / name: "bad"}, sent=[disk / "out"], named=[disk / "new"])
    run.deliver()
    assert (contents(disk), contents(tmp_path / "private")) == (before, {})
    assert str(disk / name) in run.missing.error


def test_conflict_outside_keeps_the_results_in_the_project_staged(project, disk):
    run = Run(project, "run", {disk / "out/model": "new", "vocab": "new"}, sent=[disk / "out"])
    write(disk / "out/model", "edited")
    run.deliver()
    assert (project / "vocab").read_text() == "old"
    assert (disk / "out/model").read_text() == "edited"
    assert "Give each run its own output" in run.missing.hint


def test_full_other_disk_fails_the_run_and_changes_nothing(project, disk, monkeypatch):
    copy = staging._link_or_copy

    def fill(source, target, activity):
        if target.startswith(str(disk)):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        copy(source, target, activity)

    monkeypatch.setattr(staging, "_link_or_copy", fill)
    before = contents(disk)
    run = Run(project, "run", {disk / "out/model": "new", "vocab": "new"}, sent=[disk / "out"])
    assert "No space left" in run.deliver()
    assert (contents(disk), (project / "vocab").read_text()) == (before, "old")
    assert Path(f"{run.area}/outside{disk}/out/model").read_text() == "new"
    assert run.missing.error


def test_results_are_not_written_to_the_place_of_an_unmounted_disk(project, disk):
    run = Run(project, "run", {disk / "out/new": "new"}, sent=[disk / "out"])
    (disk / "out").rename(disk / "elsewhere")
    run.deliver()
    assert (bool(run.missing.error), (disk / "out").exists()) == (True, False)


@pytest.mark.parametrize(
    "name",
    [
        *("out/config.py", "out/train.py", "out/__init__.py", "generated.py", "out/again.sh"),
        *("out/launch", "out.ipynb", ".best_score", ".pytest_cache/state"),
    ],
)
@pytest.mark.parametrize("has_directory", [False, True])
def test_file_that_a_run_has_created_is_a_result_for_later_runs_too(project, name, has_directory):
    if has_directory:
        (project / "out").mkdir()
    for text in ("#!first", "#!second"):
        results = {name: text, "out/model": text}
        run = Run(project, text[2:], results, "train.py", omitted=[".best_score", ".pytest_cache"])
        run.deliver()
        assert not run.missing.error
        assert (project / name).read_text() == (project / "out/model").read_text() == text
    assert (run.area / "replaced" / name).read_text() == "#!first"


def test_own_script_in_the_directory_of_a_run_stays_and_keeps_its_model(project):
    Run(project, "first", {"out": DIRECTORY, "out/model": "first"}).deliver()
    write(project / "out/config.py", "mine")
    results = {"out/model": "second", "out/config.py": "second"}
    run = Run(project, "second", results)
    run.deliver()
    assert contents(project / "out") == {"model": "first", "config.py": "mine"}
    assert "delete it before the next run" in run.missing.hint
    (project / "out/config.py").unlink()
    Run(project, "third", results).deliver()
    assert contents(project / "out") == {"model": "second", "config.py": "second"}


def test_omitted_file_is_replaced_only_if_a_run_has_created_it(project):
    write(project / "out/mine", "mine")
    for text in ("first", "second"):
        Run(project, text, {"out/model": text}, omitted=["model"]).deliver()
    run = Run(project, "third", {"out/mine": "new"}, omitted=["mine"])
    run.deliver()
    assert contents(project / "out") == {"mine": "mine", "model": "second"}
    assert "add --with out/mine" in run.missing.hint


def test_hidden_cache_of_a_local_run_is_replaced(project):
    write(project / ".cache/features", "local")
    run = Run(project, "run", {".cache/features": "new"}, omitted=[".cache"])
    run.deliver()
    assert ((project / ".cache/features").read_text(), run.missing.error) == ("new", "")


@pytest.mark.parametrize(
    ("name", "fails"),
    [("train.log", False), ("out/log.txt", False), ("study.db", True), ("metrics.json", True)],
)
def test_only_a_log_may_stay_staged(project, name, fails):
    runs = [Run(project, text, {name: text, f"{text}.pt": text}) for text in ("first", "second")]
    for run in runs:
        run.deliver()
    assert (bool(runs[1].missing.error), (project / "second.pt").exists()) == (fails, True)


def test_command_in_the_error_takes_the_staged_files(project):
    project = project.rename(project.with_name("my project"))
    run = Run(project, "run", {"vocab": "new", "out/model": "new"})
    write(project / "vocab", "edited")
    run.deliver()
    command = run.missing.hint.partition("nevertheless: ")[2]
    subprocess.run(["/bin/sh", "-c", command], check=True, timeout=60)
    assert contents(project).items() >= {"vocab": "new", "vocab.~1~": "edited"}.items()
    assert (project / "out/model").read_text() == "new"


def test_backup_of_a_private_directory_stays_private(project):
    write(project / "private/notes", "secret")
    (project / "private").chmod(0o700)
    run = Run(project, "run", {"private/notes": "new"})
    run.deliver()
    assert (run.area / "replaced/private/notes").read_text() == "secret"
    assert stat.S_IMODE(run.area.stat().st_mode) == 0o700
