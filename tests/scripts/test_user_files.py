"""greedw leaves the same files as python or torchrun, wherever it repeats a user's code.

``docs/files.md`` lists those places. Each case has earlier results, and another experiment that
writes during the run. The scripts start that writer without greedw's hooks, to fix the order.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.scripts.conftest import ENVIRONMENT, WAIT_S
from tests.shell.conftest import closing
from tests.support.forked_process import ForkedPopen

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch"),
]

WRITER = """
mkdir "$EVENTS/$1" 2> /dev/null || exit 0
mkdir -p "$RESULTS/runs/other"
echo weights > "$RESULTS/runs/other/$1.pt"
touch "$RESULTS/runs/other/finished"
echo "$1" >> "$RESULTS/common.log"
"""
PRELUDE = """
import os, shutil, subprocess, sys, time
from pathlib import Path
RESULTS, EVENTS = Path("$RESULTS"), Path("$EVENTS")

def other_experiment(name):
    if "GREEDW_MEMBER" not in os.environ:
        subprocess.run(["sh", EVENTS / "writer", name], check=True)
"""
TRAINING = """
import greedw, torch
if (EVENTS / "interrupted").exists():
    other_experiment("second")
shutil.rmtree(RESULTS / "runs", ignore_errors=True)
os.makedirs(RESULTS / "runs/own")
log = open(RESULTS / "own.log", "w", buffering=1)
other_experiment("first")
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.ones(16, 1), 4)
optimizer = torch.optim.SGD(model.parameters())
for step in greedw.train(model, loader, optimizer, lambda net, x: net(x).mean(), epochs=4):
    # After the first epoch, because a script that lags may omit later restart checkpoints.
    if step.number == 7 and (EVENTS / "fault").exists():
        exec((EVENTS / "fault").rename(EVENTS / "interrupted").read_text())
    if step.ends_epoch:
        (RESULTS / f"runs/own/{step.epoch}.pt").write_text(str(step.number))
        print(step.epoch, file=log)
other_experiment("second")
"""
DEATH = "os.kill(os.getpid(), 9)"
LOST_WEIGHTS = """
import gc
from greedw_cli.scripts.execution import CommandExecution
from greedw_cli.scripts.script_process.forced_restart import force_restart
force_restart(next(one for one in gc.get_objects() if type(one) is CommandExecution), OSError())
"""
REFUSAL = """
other_experiment("first")
if "RANK" not in os.environ:
    if RESULTS.exists():
        sys.exit(3)
    os.system("torchrun train.py")
else:
    (RESULTS / "earlier.pt").write_text("new")
"""
RANKS = """
RANK = int(os.getenv("RANK", -1))
if RANK < 1:
    {set_up}
    other_experiment("first")
if RANK == -1 and sys.argv[1:]:
    sys.exit(os.system("torchrun train.py"))
assert RANK != -1
import torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
(RESULTS / f"part-{{RANK}}.pt").write_text("new")
dist.barrier()
assert not (EVENTS / "fault").exists() or os.environ["TORCHELASTIC_RESTART_COUNT"] == "1"
dist.destroy_process_group()
"""
TORCHRUN = (
    "-m",
    "torch.distributed.run",
    "--standalone",
    "--local-addr=127.0.0.1",
    "--nproc-per-node=2",
)


class Layout(NamedTuple):
    """Paths below a machine's disk, where ``link`` leads to ``work``."""

    cache: str = "cache"
    project: str = "work/project"
    results: str = "work/project/results"
    state: str = "state"
    variable: str = "XDG_CACHE_HOME"
    """The name of the cache. Other variables prevent forking, and make a case slower."""


LAYOUTS = {
    "inside a linked cache, with the state": Layout(
        "link", "link/project", "link/project/results", "work/project/state"
    ),
    "results in a cache": Layout(results="cache/results"),
    "inside a cache": Layout(cache="work", results="work/results", variable="HF_HOME"),
    "equal to a cache": Layout(cache="work/project"),
    "containing a cache": Layout("work/project/cache", results="work/project/cache/results"),
    "inside the state": Layout(project="state/a/project", results="state/a/project/results"),
}


class Machine:
    """A disk with a project, and two daemons that share it."""

    def __init__(self, disk, layout, cluster, greedw):
        self.project = disk / layout.project
        self.results = disk / layout.results
        self.events = disk / "events"
        self._state = disk / layout.state
        self._own_cache = (disk / layout.cache / "greedw").resolve()
        self._variable = layout.variable
        self._cluster = cluster
        self._greedw = greedw

    def with_paths(self, text):
        return text.replace("$RESULTS", str(self.results)).replace("$EVENTS", str(self.events))

    def prepare(self, source):
        for directory in self.results, self.events:
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(parents=True)
        for name in "earlier.pt", "common.log", "own.log":
            (self.results / name).write_text("earlier\n")
        (self.events / "writer").write_text(self.with_paths(WRITER))
        source = self.with_paths(PRELUDE + source)
        Path("train.py").write_text(source)
        cell = {"cell_type": "code", "source": source}
        Path("train.ipynb").write_text(json.dumps({"cells": [cell]}))

    def reference(self, source, *launcher, code=0):
        """Return the files after a run without greedw, and restore those from before it."""
        self.prepare(source)
        with subprocess.Popen([sys.executable, *launcher, "train.py"]) as process:
            assert process.wait(WAIT_S) == code
        files = self.files()
        assert files[self.results / "runs/other/first.pt"]
        self.prepare(source)
        return files

    def files(self):
        entries = [one for one in self.project.iterdir() if not one.samefile(self._state)]
        paths = [path for one in (*entries, self.results) for path in (one, *one.rglob("*"))]
        real = {path: path.parent.resolve() / path.name for path in paths}
        kept = (path for path in paths if not real[path].is_relative_to(self._own_cache))
        return {path: path.is_dir() or path.read_bytes() for path in kept}

    def greedw(self, *words, code=0):
        done = self._greedw("--state-dir", self._cluster.first.state_dir, *words, limit_s=WAIT_S)
        assert done.code == code, done.err
        return " ".join(done.err.split())

    def run(self, *words, code=0):
        return self.greedw("run", "--env", self._variable, *words, code=code)


@pytest.fixture
def machine(layout, fork_pytorch, greedw, tmp_path, monkeypatch):
    paths = LAYOUTS[layout]
    (tmp_path / "work").mkdir()
    (tmp_path / "link").symlink_to("work")
    for name in paths.state, paths.cache:
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
    options = {"popen": ForkedPopen, "environment": ENVIRONMENT}
    with closing(LocalCluster(["a", "b"], directory=tmp_path / paths.state, **options)) as cluster:
        cluster.start()
        cluster.form()
        machine = Machine(tmp_path, paths, cluster, greedw)
        machine.project.mkdir(exist_ok=True)
        monkeypatch.chdir(machine.project)
        monkeypatch.setenv("PWD", str(machine.project))
        monkeypatch.setenv(paths.variable, str(tmp_path / paths.cache))
        monkeypatch.setenv("OMP_NUM_THREADS", "1")
        yield machine


@pytest.mark.boundary(cases=1)
@pytest.mark.usefixtures("fork_scripts")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_workers_resume_export_and_clean_leave_the_files_of_python(machine):
    expected = machine.reference(TRAINING)
    (machine.events / "fault").write_text(DEATH)

    run = re.search(r"train-[0-9a-f]{6}", machine.run("--together", "train.py", code=1))[0]
    machine.greedw("resume", run)
    assert machine.files() == expected

    machine.greedw("export", run, "-o", machine.events / "model.pt")
    machine.greedw("clean", run, "--yes")
    assert machine.files() == expected


@pytest.mark.usefixtures("fork_scripts")
@pytest.mark.parametrize("layout", list(LAYOUTS)[:2])
def test_forced_restart_of_a_notebook_adds_only_its_script(machine):
    expected = machine.reference(TRAINING)
    (machine.events / "fault").write_text(LOST_WEIGHTS)

    assert "continues after step 4." in machine.run("--together", "train.ipynb")

    os.remove("train.ipynb.py")
    assert machine.files() == expected


@pytest.mark.parametrize("layout", list(LAYOUTS)[:1])
def test_resume_restores_the_files_that_a_shell_launcher_removes(machine):
    launcher = (
        'set -e; rm -rf "$RESULTS/runs"; mkdir "$RESULTS/runs"\n'
        '(cd "$RESULTS"; cp earlier.pt own.log; mv own.log old; find . -name old -delete)\n'
        'echo header > "$RESULTS/own.log"\n'
        'test ! -e "$EVENTS/broken"; touch one two; rm one; python train.py; rm two'
    )
    Path("run.sh").write_text(machine.with_paths(launcher))
    expected = machine.reference(TRAINING)
    (machine.events / "fault").write_text(DEATH)
    machine.run("--together", "sh", "run.sh", code=1)
    interrupted = machine.files()

    (machine.events / "broken").touch()
    machine.greedw("resume", code=1)
    assert machine.files() == interrupted

    (machine.events / "broken").unlink()
    machine.greedw("resume")
    assert machine.files() == expected


@pytest.mark.parametrize("layout", list(LAYOUTS)[:1])
def test_restart_from_the_beginning_leaves_the_files_of_python(machine):
    source = TRAINING.replace("step.number == 7", "step.number == 1")
    source += "assert 'TracerPid:\\t0' in Path('/proc/self/status').read_text()"
    expected = machine.reference(source)
    (machine.events / "fault").write_text(DEATH)
    machine.run("--together", "train.py", code=1)
    (machine.events / "second").mkdir()  # as the script's child, that writer would count as its own

    assert "has restored files" in machine.greedw("resume")

    (machine.events / "second").rmdir()
    subprocess.run(["sh", machine.events / "writer", "second"], check=True)
    assert machine.files() == expected


@pytest.mark.parametrize("layout", list(LAYOUTS)[:1])
def test_project_that_is_the_state_directory_gets_no_worker(machine, monkeypatch):
    state_dir = machine._cluster.first.state_dir
    monkeypatch.chdir(state_dir)
    Path("train.py").write_text("raise SystemExit(3)")
    assert "is also the state directory" in machine.run("--together", "train.py", code=1)

    command = [sys.executable, "-m", "greedw_cli", "--state-dir", state_dir, "run", "train.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (done.returncode, "runs without greedw" in done.stderr) == (3, True)


@pytest.mark.boundary(cases=1)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_parent_that_must_not_start_again_leaves_the_files_of_python(machine):
    expected = machine.reference(REFUSAL, code=3)
    machine.run("--ranks", 2, "train.py", code=3)
    assert machine.files() == expected

    for set_up in (
        "os.makedirs(RESULTS / 'runs/own')",
        "print('own', file=open(RESULTS / 'common.log', 'a'))",
    ):
        expected = machine.reference(RANKS.format(set_up=set_up), code=1)
        errors = machine.run("--ranks", 2, "train.py", code=1)
        assert machine.files() == expected
        assert "another process may have" in errors
        assert "greedw run torchrun --nproc-per-node 2 train.py" in errors


@pytest.mark.parametrize("layout", list(LAYOUTS)[:3])
def test_second_start_and_restart_of_ranks_leave_the_files_of_torchrun(machine, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    set_up = "os.mkdir(RESULTS / 'own'); os.rename(RESULTS / 'earlier.pt', RESULTS / 'backup.pt')"
    source = RANKS.format(set_up=f"if not (RESULTS / 'part-0.pt').exists(): {set_up}")
    expected = machine.reference(source, *TORCHRUN)
    (machine.events / "fault").touch()

    assert "starts again" in machine.run("--ranks", 2, "--max-restarts", 1, "train.py")

    assert machine.files() == expected
