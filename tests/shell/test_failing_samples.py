"""A program whose samples raise exceptions, on real daemons."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from greedw_daemon.harness.cluster import LocalCluster
from tests.compute.programs.tiny import TINY

Run = Callable[..., Any]

FAULTS = """
import os
plain_data, plain_gradient = data, gradient

def is_broken():
    # A worker's program is in its daemon's state directory.
    return any(os.path.exists(f"{MARKS}/{name}") for name in os.getcwd().split("/") if name)

class Samples(list):
    def __getitem__(self, number):
        if number == 177 and os.path.exists(f"{MARKS}/.unreadable"):
            raise OSError("cut short")
        return super().__getitem__(number)

def data():
    training, held_out = plain_data()
    return Samples(training), held_out

def gradient(model, batch):
    if len(batch[0]) == 10 and is_broken():  # the checks before the job use other sizes
        raise OSError("no disk")
    return plain_gradient(model, batch)
"""


@pytest.fixture(scope="module")
def cluster(networked: Callable[..., LocalCluster]) -> LocalCluster:
    return networked("a", "b")


@pytest.fixture
def on_a(cluster: LocalCluster, greedw: Run, tmp_path: Path) -> Run:
    """Write the program, and return a function that runs a command on the first machine."""
    (tmp_path / "project").mkdir()
    (tmp_path / "marks").mkdir()
    source = f"{TINY}\nMARKS = {str(tmp_path / 'marks')!r}\n{FAULTS}"
    (tmp_path / "project/faulty.py").write_text(source)
    for daemon in cluster.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    return lambda *words: greedw(*words, "--state-dir", cluster.first.state_dir, limit_s=120)


def train(on_a: Run, tmp_path: Path, *options: object) -> Any:
    path = tmp_path / "project/faulty.py"
    return on_a("train", path, "--epochs", 2, "--batch", 20, "--micro-batch", 10, *options)


def weights(on_a: Run, tmp_path: Path) -> dict[str, Any]:
    path = tmp_path / "weights.npz"
    path.unlink(missing_ok=True)
    exported = on_a("export", "-o", path)
    assert exported.code == 0, exported
    with np.load(path) as arrays:
        return dict(arrays)


def assert_equals_a_job_without_faults(on_a: Run, tmp_path: Path) -> None:
    found = weights(on_a, tmp_path)
    assert train(on_a, tmp_path).code == 0
    for name, array in weights(on_a, tmp_path).items():
        np.testing.assert_allclose(found[name], array, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("mode", [(), ("--together",)])
def test_unreadable_sample_pauses_the_job_which_resumes_after_its_repair(
    on_a: Run, tmp_path: Path, mode: tuple[str, ...]
) -> None:
    (mark := tmp_path / "marks/.unreadable").touch()
    trained = train(on_a, tmp_path, *mode)
    assert trained.code == 1, trained
    paused = re.search(r"is paused after round (\d+): ", trained.err)
    assert paused is not None, trained
    assert "OSError: cut short (sample 177 of the training data failed" in trained.err
    assert "greedw resume faulty-" in trained.err

    mark.unlink()
    resumed = on_a("resume", "--json")
    assert resumed.code == 0, resumed
    assert resumed.json()["job"]["first_round"] == int(paused[1]) > 0
    assert_equals_a_job_without_faults(on_a, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a", "b"])
def test_exception_on_one_machine_costs_no_sample(
    cluster: LocalCluster, on_a: Run, tmp_path: Path, name: str
) -> None:
    (mark := tmp_path / "marks" / cluster.daemons[name].state_dir.name).touch()
    trained = train(on_a, tmp_path, "--max-share", 0.5)
    assert trained.code == 0, trained
    assert f"{name} has failed on some samples" in trained.err

    mark.unlink()
    assert_equals_a_job_without_faults(on_a, tmp_path)
