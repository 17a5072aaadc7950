"""The commands that run a file to inspect it change nothing in its project."""

import json
from importlib.util import find_spec
from pathlib import Path

import pytest

from greedw_cli.jobs.program_start import PackedProgram
from greedw_p2p.compute.program_errors import ProgramError
from tests.support.landlock import needs_landlock
from tests.support.programs.trained import state_dir as state_dir
from tests.support.programs.trained import train as train

from .tiny import TINY

pytestmark = pytest.mark.slow
needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")

FILES = {"model.pt": "earlier", "runs/1/log.txt": "earlier", "notes.txt": "", "helper.py": ""}
PREDICT = "def predict(model, batch): return batch[1]\n"
WRITES = """
import ctypes, os, shutil, subprocess, helper
for top in (".", PROJECT):
    open(f"{top}/model.pt", "w").close()
    open(f"{top}/new.txt", "a").close()
    os.makedirs(f"{top}/logs", exist_ok=True)
    shutil.rmtree(f"{top}/runs", ignore_errors=True)
    if os.path.exists(f"{top}/notes.txt"):
        os.rename(f"{top}/notes.txt", f"{top}/notes.old")
    subprocess.run(["sh", "-c", 'cd "$0"; echo new > model.pt; touch shell.txt', top])
    ctypes.CDLL(None).creat(f"{top}/model.pt".encode(), 0o600)
"""
TRAINING = """
import torch
def train():
    net = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(net.parameters())
    while True:
        torch.save(net.state_dict(), f"{PROJECT}/model.pt")
        net(torch.ones(1)).backward()
        optimizer.step()
train()
"""
SCRIPTS = [
    pytest.param("open('model.pt', 'w')\nwhile True: pass", id="plain"),
    pytest.param("from helper import *\nopen(f'{PROJECT}/model.pt', 'w')", id="star import"),
    pytest.param("model = data = loss = 0" + TRAINING, id="variables", marks=needs_torch),
    pytest.param(TINY + TRAINING, id="functions", marks=needs_torch),
]
CACHE = """
import os
os.makedirs("cache", exist_ok=True)
plain_data = data
def data():
    if not os.path.exists("cache/rows.txt"):
        open("cache/part", "w").write("1")
        os.replace("cache/part", "cache/rows.txt")
    assert open("cache/rows.txt").read() == open("labels.txt").read()
    return plain_data()
"""


def contents(directory: Path) -> dict[Path, object]:
    return {path: path.is_dir() or path.read_bytes() for path in directory.rglob("*")}


@pytest.fixture
def make_project(make_program, tmp_path):
    return lambda source: make_program(f"PROJECT = {str(tmp_path / 'mine')!r}\n{source}", FILES)


@pytest.mark.parametrize("source", SCRIPTS)
@pytest.mark.parametrize("command", ["check", "predict"])
def test_script_is_refused_and_changes_nothing(
    train, make_project, run_greedw, state_dir, command, source
):
    train(TINY)
    path = make_project(source)
    before = contents(path.parent)

    words = ("check",) if command == "check" else ("predict", "--program")
    done = run_greedw(*words, path, "--state-dir", state_dir)

    if command == "check" and source.startswith("model = data"):  # it is forecast instead
        assert (done.returncode, "cannot be shared" in done.stdout) == (0, True), done.stderr
    else:
        assert (done.returncode, "greedw run" in done.stderr) == (6, True), done.stderr
    assert contents(path.parent) == before


@pytest.mark.parametrize("source", SCRIPTS)
def test_train_refuses_a_script_before_a_worker_gets_it(make_program, state_dir, tmp_path, source):
    path = make_program(f"PROJECT = {str(tmp_path / 'mine')!r}\n{source}", {"helper.py": ""})
    before = contents(path.parent)

    with pytest.raises(ProgramError) as error:
        PackedProgram.from_run(path, (), (), (), state_dir, keeps_data=True)

    assert "greedw run" in error.value.hint
    assert contents(path.parent) == before


@needs_landlock
@pytest.mark.parametrize("command", ["check", "predict"])
def test_writes_of_a_program_are_private(train, make_project, run_greedw, state_dir, command):
    train(TINY)
    path = make_project(TINY + PREDICT + WRITES)
    before = contents(path.parent)

    words = ("check",) if command == "check" else ("predict", "--program")
    done = run_greedw(*words, path, "--state-dir", state_dir)

    assert done.returncode == 0, done.stderr
    assert contents(path.parent) == before


@needs_landlock
def test_train_keeps_no_write_of_a_programs_import(make_project, state_dir):
    path = make_project(TINY + WRITES)
    before = contents(path.parent)

    PackedProgram.from_run(path, (), (), (), state_dir, keeps_data=True)

    assert contents(path.parent) == before


def test_cache_of_data_stays_after_train_but_not_after_check(make_program, run_greedw, state_dir):
    path = make_program(TINY + CACHE, {"labels.txt": "1"})
    before = contents(path.parent)

    done = run_greedw("check", path, "--json", "--state-dir", state_dir)
    assert json.loads(done.stdout)["files"] == ["train_it.py", "labels.txt"], done.stderr
    assert contents(path.parent) == before

    PackedProgram.from_run(path, (), (), (), state_dir, keeps_data=True)
    again = PackedProgram.from_run(path, (), (), (), state_dir, keeps_data=True)
    assert again.files == ("train_it.py", "cache/rows.txt", "labels.txt")


def test_directory_that_a_program_creates_counts_as_output(make_program, run_greedw):
    source = TINY + "import os\nos.makedirs('runs', exist_ok=True)\nos.listdir('runs')"
    done = run_greedw("check", make_program(source, FILES), "--json")
    assert json.loads(done.stdout)["files"] == ["train_it.py"], done.stderr
