"""``check``, ``train``, ``resume``, ``export`` and ``predict`` start a program in the same way."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.compute.programs.tiny import TINY

Run = Callable[..., Any]

STARTED = """
import argparse, os, sys
parser = argparse.ArgumentParser()
parser.add_argument("--columns", type=int, required=True)
COLUMNS, FILL = parser.parse_args().columns, float(os.environ["MY_FILL"])
START = [sys.argv, os.path.basename(os.getcwd()), FILL, os.getenv("MY_OTHER"), np.random.rand()]
print("started:", START)

def model():
    return {"weights": np.zeros(6), "bias": np.zeros(1), "extra": np.full(COLUMNS, FILL)}

plain = gradient
def gradient(model, batch):
    return plain(model, batch) | {"extra": np.zeros(COLUMNS)}

def predict(model, batch):
    return scores(model, batch[0])
"""

FROM_FILE = """
import glob
def data():
    rows = np.concatenate([np.load(name) for name in sorted(glob.glob(PATTERN))])
    samples = [(row, row.sum() > 0) for row in rows]
    return samples[20:], samples[:20]

def read(path):
    return [(row,) for row in np.load(path)]

def predict(model, batch):
    return scores(model, batch[0])
"""


@pytest.fixture(scope="module")
def cluster(networked: Callable[..., LocalCluster], greedw: Run) -> LocalCluster:
    cluster = networked("a", "b")
    for daemon in cluster.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    return cluster


@pytest.fixture
def on(cluster: LocalCluster, greedw: Run) -> Run:
    def run(name: str, command: str, *arguments: object, code: int = 0) -> Any:
        done = greedw(command, "--state-dir", cluster.daemons[name].state_dir, *arguments)
        assert done.code == code, done
        return done

    return run


def from_files(directory: Path, pattern: str) -> Path:
    (directory / "rows").mkdir()
    np.save(directory / "rows" / "first.npy", np.random.default_rng(1).normal(size=(100, 6)))
    path = directory / "tables.py"
    path.write_text(TINY + FROM_FILE.replace("PATTERN", repr(pattern)))
    return path


@pytest.mark.slow
def test_all_commands_give_a_program_the_same_arguments_variables_and_seed(
    on: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "started.py"
    path.write_text(TINY + STARTED)
    monkeypatch.setenv("MY_FILL", "2.5")
    monkeypatch.setenv("MY_OTHER", "only in this shell")
    given = ("--env", "MY_FILL", "--", "--columns", 3)
    answers = [on("a", "check", path, *given)]
    answers.append(on("a", "train", path, "--epochs", 1, "--together", "--weight-decay", 0, *given))
    for done in answers:
        assert "reads MY_OTHER, but a job does not inherit this shell's" in done.out + done.err
    monkeypatch.setenv("MY_FILL", "7")
    answers += [on("b", "resume", "--epochs", 2), on("b", "predict")]
    lines = {
        line.strip()
        for done in answers
        for line in (done.out + done.err).splitlines()
        if "started:" in line
    }
    assert len(lines) == 1, lines
    assert "[['started.py', '--columns', '3'], 'files', 2.5, None, " in lines.pop()
    assert all("started:" in done.out + done.err for done in answers)
    on("b", "export", "-o", tmp_path / "model.npz")
    assert np.load(tmp_path / "model.npz")["extra"].tolist() == [2.5] * 3


@pytest.mark.slow
def test_missing_arguments_and_variables_are_explained(
    on: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "started.py"
    path.write_text(TINY + STARTED)
    assert "after --" in on("a", "check", path, code=6).err
    assert "MY_FILL is not set" in on("a", "train", path, "--env", "MY_FILL", code=2).err
    assert "is read before" in on("a", "check", path, "--env", "PYTHONPATH=.", code=6).err
    assert (
        "applies only to your own programs" in on("a", "train", "mnist-2nn", "--", "-x", code=2).err
    )
    monkeypatch.setenv("MY_FILL", "1")
    for command in ("check", "train"):
        assert "--env MY_FILL" in on("a", command, path, "--", "--columns", 1, code=6).err
    path.write_text(TINY)
    assert "has not read the arguments" in on("a", "check", path, "--", "--columns", 1).out


@pytest.mark.slow
def test_check_and_train_name_files_that_are_not_sent_with_the_job(on: Run, tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    path = from_files(tmp_path, "../rows/*.npy").rename(tmp_path / "mine" / "tables.py")
    for command in ("check", "train"):
        assert "copy of its files, and looks for ../rows" in on("a", command, path, code=6).err


@pytest.mark.slow
def test_resume_and_predict_refuse_changed_data_and_only_resume_needs_it(
    on: Run, tmp_path: Path
) -> None:
    path, rows = from_files(tmp_path, f"{tmp_path}/rows/*.npy"), tmp_path / "rows" / "first.npy"
    on("a", "train", path, "--epochs", 1, "--together")
    before = json.loads(on("a", "predict", rows, "--json").out)["predictions"]
    new = rows.rename(tmp_path / "new.npy")
    np.save(rows, np.load(new) * 1.003)
    assert (
        "has different samples, or a different order, on this machine"
        in on("a", "resume", "--epochs", 3, code=6).err
    )
    assert "would not be the job's" in on("a", "predict", new, code=6).err
    rows.unlink()
    rows.parent.rmdir()
    assert "this machine has no directory" in on("a", "resume", "--epochs", 3, code=6).err
    assert on("a", "export", "-o", tmp_path / "model.npz").err == ""
    after = on("a", "predict", new, "--json")
    assert json.loads(after.out)["predictions"] == pytest.approx(before)
    assert after.err == "", "the program's global variables are constants"


@pytest.mark.slow
def test_resume_with_a_new_learning_rate_scales_the_rates_of_parameter_groups(
    on: Run, tmp_path: Path
) -> None:
    path, found = tmp_path / "groups.py", []
    path.write_text(TINY + "def param_groups(model): return [{'params': list(model), 'lr': 0.1}]")
    for command in (("train", path, "--epochs", 1), ("resume", "--epochs", 2, "--lr", 1e-12)):
        on("a", *command)
        on("a", "export", "-o", tmp_path / "model.npz")
        found.append(np.load(tmp_path / "model.npz")["weights"])
    assert np.abs(found[0]).min() > 0.1
    np.testing.assert_allclose(*found, atol=1e-6)


@pytest.mark.slow
def test_export_needs_no_program_permission_because_it_runs_no_program(
    on: Run, tmp_path: Path
) -> None:
    path = from_files(tmp_path, f"{tmp_path}/rows/*.npy")
    job = on("a", "train", path, "--epochs", 1, "--together", "--json").json()["job"]["id"]
    on("b", "jobs", job, "--follow")
    on("b", "join", "--no-programs")
    try:
        on("b", "export", "-o", tmp_path / "model.npz")
        assert "greedw up --programs" in on("b", "predict", code=6).err
    finally:
        on("b", "join", "--programs")
