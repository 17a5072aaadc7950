"""Deliveries lose no content, whatever interrupts them and whatever the user edits meanwhile."""

import contextlib
import errno
import itertools
import os
import random
import shutil
from pathlib import Path

import pytest

from greedw_daemon.whole_runs.origin import delivery, staging
from greedw_daemon.whole_runs.origin.current_paths import find_project
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import pack
from tests.support.deliveries import DIRECTORY, Crash, Run, contents, write

NAMES = ["top", "plot", "out/model", "out/plot", "out/deep/state", "other/model"]


@pytest.fixture(autouse=True)
def _no_syncs(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


class Scenario:
    """A user who edits files, and a process that may die, at each change of the file system."""

    def __init__(self, seed, project):
        self.rng = random.Random(seed)  # noqa: S311 - reproducible
        self.project = project
        self.edit_rate = self.rng.choice((0, 0.05, 0.3))
        self.needed = set()
        self.crashes = 0
        self._numbers = itertools.count()
        self._is_editing = False

    def new_content(self):
        self.needed.add(text := f"content {next(self._numbers):04}")
        return text

    def edit(self):
        path = self.project / self.rng.choice(NAMES)
        if path.exists():  # the user has given that content up
            self.needed.discard(path.read_text())
        if self.rng.random() < 0.5:
            path.unlink(missing_ok=True)
        if self.rng.random() < 0.8:
            self._is_editing = True
            write(path, self.new_content())
            self._is_editing = False

    def submit(self, name):
        names = self.rng.sample(NAMES, self.rng.randint(1, 5))
        removed = {n for n in names if (self.project / n).exists() and self.rng.random() < 0.2}
        return Run(
            self.project, name, {n: None if n in removed else self.new_content() for n in names}
        )

    def disturbing(self, function):
        def disturbed(*args, **kwargs):
            self._disturb()
            function(*args, **kwargs)
            self._disturb()

        return disturbed

    def _disturb(self):
        if not self._is_editing and self.rng.random() < self.edit_rate:
            self.edit()
        if not self._is_editing and self.rng.random() < 0.04:
            self.crashes += 1
            raise Crash


@pytest.mark.slow_variants
@pytest.mark.parametrize("seeds", [range(8), range(8, 600)])
def test_interrupted_deliveries_among_edits_lose_no_content(tmp_path, monkeypatch, seeds):
    crashes = 0
    for seed in seeds:
        (project := tmp_path / str(seed) / "project").mkdir(parents=True)
        scenario = Scenario(seed, project)
        runs = []
        for number in range(3):
            scenario.edit()
            scenario.edit()
            runs.append(scenario.submit(f"run-{number}"))
        with monkeypatch.context() as patched:
            steps = (staging, "rename_without_replacing"), (delivery, "write_file")
            for owner, name in (*steps, (os, "rename"), (os, "link"), (os, "rmdir")):
                patched.setattr(owner, name, scenario.disturbing(getattr(owner, name)))
            while waiting := [run for run in runs if not run.files.receipt.exists()]:
                with contextlib.suppress(Crash):
                    scenario.rng.choice(waiting).deliver()
        crashes += scenario.crashes
        assert scenario.needed <= set(contents(project).values()), f"seed {seed}"
        for run in runs:
            staged = contents(run.area / "files")
            assert not staged or "warning" in run.files.read_receipt(), f"seed {seed}"
            arrived = {name for name, new in run.results.items() if new} - staged.keys()
            assert scenario.edit_rate or not (staged and arrived), f"seed {seed}"
            assert staged.keys() == run.reasons().keys(), f"seed {seed}"
            assert run.missing.error or not staged, f"seed {seed}"
    assert crashes > len(seeds)


@pytest.fixture
def project(tmp_path):
    for name in ("train.py", "lib/util.py", "out/model", ".git/config", "venv/pyvenv.cfg", ".env"):
        write(tmp_path / "project" / name, "mine")
    write(tmp_path / "project" / "launch", "#!/bin/sh")
    write(tmp_path / "elsewhere" / "file", "mine")
    (tmp_path / "project" / "link").symlink_to(tmp_path / "elsewhere")
    return tmp_path / "project"


@pytest.mark.parametrize("other", ["vocab.json", "new.json", "tokenizer/a", "out/checkpoint-9/a"])
def test_conflict_keeps_the_results_beside_it_staged(project, other):
    write(project / "vocab.json", "mine")
    run = Run(project, "run", {"out/model": "new", other: "new"}, "--steps", "9")
    write(project / "out/model", "edited")
    before = contents(project)
    receipt = run.deliver()
    assert "conflict: out/model changed here" in receipt
    assert f"{other}, because the results belong together with out/model" in receipt
    assert contents(project) == before | {f"greedw-runs/run/files/{n}": "new" for n in run.results}
    assert run.reasons().keys() == run.results.keys()


def test_conflict_names_the_run_whose_file_is_in_the_project(project):
    names = "out/model", "out/vocab"
    first, second, third = (
        Run(project, run, dict.fromkeys(names, "x" * size))
        for size, run in enumerate(("first", "second", "third"), start=5)
    )
    first.deliver()
    assert "conflict: out/model, out/vocab came from the run first." in second.deliver()
    write(project / "out/vocab", "edited")
    receipt = third.deliver()
    assert "conflict: out/model came from the run first." in receipt
    assert "conflict: out/vocab changed here since the submission" in receipt
    assert third.reasons()["out/model"] == "your file came from the run first"


@pytest.mark.parametrize(
    ("directory", "words"),
    [
        ("out/b", ["--out", "out/b/"]),
        ("out/b", ["--out=out/b/model"]),
        ("out/seed_7", ["--seed", "7"]),
        ("out/wide", ["name=wide"]),
        ("outputs/2027-01-04/12-00-00", []),
        ("prepared", ["prepared"]),
    ],
)
def test_own_directory_arrives_despite_a_conflict(project, directory, words):
    (project / "prepared").mkdir()
    run = Run(project, "run", {"out/model": "new", f"{directory}/model": "own"}, *words)
    write(project / "out/model", "edited")
    run.deliver()
    assert contents(project / directory) == {"model": "own"}
    assert list(run.reasons()) == ["out/model"]


@pytest.mark.parametrize(
    ("table", "before", "is_shared"),
    [
        ("out/all.csv", None, True),
        ("summary.json", "{}", True),
        ("study.db", "binary", True),
        ("vocab.txt", "heading\n", False),
        ("labels.csv", None, False),
        ("scaler.csv", "other rows\n", False),
        ("logs/version_0/metrics.csv", None, False),
    ],
)
def test_only_a_shared_table_stays_staged_alone(project, table, before, is_shared):
    if before:
        write(project / table, before)
    run = Run(project, "run", {table: "heading\nsecond", "out/model": "new"})
    write(project / table, "heading\nfirst")
    assert f"conflict: {table} changed here" in run.deliver()
    assert (project / table).read_text() == "heading\nfirst"
    assert (project / "out/model").read_text() == ("new" if is_shared else "mine")


def test_model_that_cannot_replace_the_sent_one_keeps_its_vocabulary_staged(project):
    write(project / "vocab.json", "mine")
    run = Run(project, "run", {"../elsewhere/file": "model", "vocab.json": "new"})
    run.add_to_submission(project.parent / "elsewhere/file")
    assert "vocab.json, because the results belong together with" in run.deliver()
    assert (project / "vocab.json").read_text() == "mine"


@pytest.mark.parametrize(("mode", "content"), [("a", "minerow"), ("r", "new")])
def test_file_that_is_open_for_writing_conflicts(project, mode, content):
    run = Run(project, "run", {"out/model": "new"})
    with (project / "out/model").open(mode) as file:
        assert ("out/model is open for writing" in run.deliver()) == (mode == "a")
        if mode == "a":
            file.write("row")
    assert (project / "out/model").read_text() == content


def refusing(monkeypatch, owner, function, text, code):
    """Let a function fail for the paths with a text, as on another kind of file system."""
    original = getattr(owner, function)

    def refuse(source, target, *rest):
        if text in str(target).partition("/project/")[2]:
            raise OSError(code, os.strerror(code))
        return original(source, target, *rest)

    monkeypatch.setattr(owner, function, refuse)


def test_name_or_link_that_the_disk_refuses_blocks_no_other_result(project, monkeypatch):
    refusing(monkeypatch, staging, "_link_or_copy", ":", errno.EINVAL)
    refusing(monkeypatch, os, "symlink", "", errno.EPERM)
    links = dict.fromkeys(("best", "wandb/latest-run"), project / "out/model")
    run = Run(project, "run", {"plots/12:00.png": "plot", "out/model": "new", **links})
    receipt = run.deliver()
    assert (project / "out/model").read_text() == "new"
    (renamed,) = run.area.glob("renamed/*-12_00.png")
    assert renamed.read_text() == "plot"
    assert "plots/12:00.png could not be moved into place (Invalid argument)" in receipt
    assert str(renamed.relative_to(project)) in receipt
    assert "warning: best could not be moved" in receipt
    assert "latest-run" not in receipt


def test_model_that_the_disk_cannot_hold_is_kept_and_nothing_is_replaced(project, monkeypatch):
    refusing(monkeypatch, staging, "_link_or_copy", "model", errno.EFBIG)
    write(project / "vocab.json", "mine")
    run = Run(project, "run", {"out/model": "large", "vocab.json": "new", "plot": "new"})
    receipt = run.deliver()
    (kept,) = run.files.undelivered.iterdir()
    assert kept.read_text() == "large"
    assert str(kept) in receipt
    found = contents(project)
    assert [found[name] for name in run.results] == ["mine", "mine", "new"]


def test_file_that_cannot_leave_its_place_keeps_the_other_replaced_files(project, monkeypatch):
    refusing(monkeypatch, staging, "rename_without_replacing", "replaced/out", errno.EACCES)
    write(project / "config.json", "mine")
    run = Run(project, "run", {"config.json": "new", "out/model": "new", "plot": "new"})
    assert "out/model could not be moved into place (Permission denied)" in run.deliver()
    found = contents(project)
    assert [found[name] for name in run.results] == ["mine", "mine", "new"]
    assert run.reasons().keys() == {"config.json", "out/model"}


def test_links_of_a_logger_cause_no_warning_and_leave_nothing_behind(project):
    def run(name):
        links = {
            "wandb/latest-run": project / "wandb" / name,
            "wandb/debug-core.log": project.parent,
        }
        results = {f"wandb/{name}/data": name, f"wandb/{name}": DIRECTORY, **links}
        return Run(project, name, results)

    receipts = [one.deliver() for one in (run("run-1"), run("run-2"))]
    assert (project / "wandb/latest-run/data").read_text() == "run-2"
    receipts.append(run("run-3").deliver())
    assert not any("warning" in receipt or "earlier" in receipt for receipt in receipts)
    assert (project / "wandb/latest-run/data").read_text() == "run-3"
    assert not (project / "greedw-runs").exists()


def test_moved_project_is_recognized_by_its_files(project, tmp_path):
    submitted = PathList.of(PathState.read(str(path)) for path in project.rglob("*"))
    shutil.copytree(project, tmp_path / "similar", copy_function=shutil.copy)
    for path in (tmp_path / "similar").rglob("*"):
        os.utime(path, (0, 0), follow_symlinks=False)
    project.rename(tmp_path / "paper")
    for near, found in ("paper/lib", str(tmp_path / "paper")), ("similar", None), ("", None):
        assert find_project(str(project), submitted, tmp_path / near) == found


def test_link_to_the_best_run_does_not_hold_back_separate_results(project):
    results = ({f"logs/{n}": n, "logs/best": project / "logs" / n} for n in "ab")
    for run in [Run(project, f"run-{n}", one) for n, one in enumerate(results)]:
        run.deliver()
    assert contents(project / "logs") == {"a": "a", "b": "b", "best": "a"}


@pytest.mark.parametrize("new", ["theirs", None])
@pytest.mark.parametrize(
    "name",
    [
        *("train.py", "lib/util.py", "lib/numpy.py", "train/__init__.py", "launch"),
        *("random.py", "conftest.py", "train.abi3.so", ".vscode/tasks.json", "out/.envrc"),
        *(".git/config", ".bashrc", "lib/.git/config", "venv/lib/start.pth"),
        *("greedw-runs/other/.plan", "../elsewhere/file", "link/file", "train.py/file", "lib"),
    ],
)
def test_host_cannot_change_source_or_other_places(project, name, new):
    before = contents(project), contents(project.parent / "elsewhere")
    run = Run(project, "run", {name: new})
    receipt = run.deliver()
    own = {n: text for n, text in contents(project).items() if not n.startswith("greedw-runs/run/")}
    assert (own, contents(project.parent / "elsewhere")) == before
    if new:
        assert list(contents(run.area).values()) == [new]
        assert "warning" in receipt
        assert run.missing.error


@pytest.mark.parametrize("target", ["../elsewhere", ".env", "link/file", "link"])
def test_link_to_a_file_that_was_not_sent_does_not_arrive(project, target):
    run = Run(project, "run", {"last": Path(os.path.normpath(project / target))})
    assert "are not returned: last" in run.deliver()
    assert not list(project.rglob("last"))


@pytest.mark.parametrize(
    "path", [b"relative", b"/a/../b", b"/a//b", b"/", b"", b"/a\0", b"/a/", b"/a/.", b"/a/.."]
)
def test_list_with_an_invalid_path_is_refused(path):
    valid = [PathState(one) for one in (b"/...", b"/.a/..b", b"/z.")]
    assert PathList.decode(pack(PathList.of(valid))).states == tuple(valid)
    link = PathState(b"/link", PathKind.LINK, target=path or b"/")
    for states in ([PathState(path)], [PathState(path), *valid], [link, *valid]):
        with pytest.raises(MalformedMessageError):
            PathList.decode(pack(PathList.of(states)))
