"""Deliveries lose no content, whatever interrupts them and whatever the user edits meanwhile."""

import contextlib
import itertools
import os
import random
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from greedw_daemon.whole_runs import delivery, staging
from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.path_lists import PathKind, PathList, PathState
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import pack

NAMES = ["top", "log", "out/model", "out/log", "out/deep/state", "other/model"]


@pytest.fixture(autouse=True)
def _no_syncs(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def contents(top):
    return {str(p.relative_to(top)): p.read_text("latin-1") for p in top.rglob("*") if p.is_file()}


class Run:
    """A submission of a project, with fetched results: texts, link targets, or None to remove."""

    def __init__(self, project, name, results):
        self.results = results
        self.files = SentFiles(project.parent / "state", name, 1)
        self.area = project / "greedw-runs" / name
        self._command = SimpleNamespace(project=project, working=project, is_detached=False)
        sent = (path for path in project.rglob("[!.]*") if "greedw-runs" not in path.parts)
        self._submitted = PathList.of(PathState.read(str(path)) for path in sent)
        states = [self._fetch(os.path.normpath(project / n), new) for n, new in results.items()]
        self.files.path.mkdir(parents=True, exist_ok=True)
        self.files.results.write_bytes(pack(PathList.of(states)))

    def _fetch(self, path, new):
        if isinstance(new, Path):
            return PathState(path.encode(), PathKind.LINK, None, bytes(new))
        if new is not None:
            write(Path(f"{self.files.files}{path}"), new)
        return replace(PathState.read(f"{self.files.files}{path}"), path=path.encode())

    def deliver(self):
        delivery.deliver_to(self.files, self._command, self._submitted)
        return self.files.read_receipt()


class Crash(BaseException):
    pass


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
        self.needed.add(text := f"content {next(self._numbers)}")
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
            groups = [{Path(name).parent.parts[:1] for name in one} for one in (staged, arrived)]
            assert scenario.edit_rate or groups[0].isdisjoint(groups[1]), f"seed {seed}"
    assert crashes > len(seeds)


@pytest.fixture
def project(tmp_path):
    for name in ("train.py", "lib/util.py", "out/model", ".git/config", "venv/pyvenv.cfg", ".env"):
        write(tmp_path / "project" / name, "mine")
    write(tmp_path / "project" / "launch", "#!/bin/sh")
    write(tmp_path / "elsewhere" / "file", "mine")
    (tmp_path / "project" / "link").symlink_to(tmp_path / "elsewhere")
    return tmp_path / "project"


def test_conflict_keeps_only_its_own_directory_staged(project):
    run = Run(project, "run", {"out/model": "new", "out/log": "new", "plots/loss": "new"})
    write(project / "out/model", "edited")
    assert "conflict: out/model changed here" in run.deliver()
    assert contents(project / "out") == {"model": "edited"}
    assert contents(run.area) == {"files/out/model": "new", "files/out/log": "new"}
    assert contents(project / "plots") == {"loss": "new"}


def test_link_to_the_latest_run_does_not_hold_back_separate_results(project):
    results = ({f"logs/{n}": n, "logs/latest": project / "logs" / n} for n in "ab")
    for run in [Run(project, f"run-{n}", one) for n, one in enumerate(results)]:
        run.deliver()
    assert contents(project / "logs") == {"a": "a", "b": "b", "latest": "a"}


@pytest.mark.parametrize("new", ["theirs", None])
@pytest.mark.parametrize(
    "name",
    [
        *("train.py", "lib/util.py", "lib/torch.py", "train/__init__.py", "launch"),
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


@pytest.mark.parametrize("target", ["../elsewhere", ".env", "link/file", "link"])
def test_link_to_a_file_that_was_not_sent_does_not_arrive(project, target):
    run = Run(project, "run", {"last": Path(os.path.normpath(project / target))})
    assert "are not returned: last" in run.deliver()
    assert not list(project.rglob("last"))


@pytest.mark.parametrize("path", [b"relative", b"/a/../b", b"/a//b", b"/", b"", b"/a\0"])
def test_list_with_an_invalid_path_is_refused(path):
    with pytest.raises(MalformedMessageError):
        PathList.decode(pack(PathList((PathState(path),))))
