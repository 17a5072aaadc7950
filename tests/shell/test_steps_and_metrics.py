"""``--steps``, a program's ``metrics()``, devices and live progress on real daemons."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from greedw_daemon.harness.cluster import LocalCluster
from greedw_daemon.harness.process import DaemonProcess

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_pytorch", "fork_scripts")]

Run = Callable[..., Any]

PROGRAM = """
import torch
from torch import nn

def model():
    return nn.Linear(1, 1)

def data():
    rows = [(torch.tensor([n / 100]), torch.tensor([float(n % 4 == 0)])) for n in range(100)]
    return rows[:80], rows[80:]

def loss(model, batch):
    return nn.functional.mse_loss(model(batch[0]), batch[1])

def metrics(model, batch):
    return {"positives": batch[1].mean(), "error": loss(model, batch)}
"""


def test_job_ends_within_an_epoch_and_resumes_to_the_result_of_one_longer_job(
    pair: LocalCluster, greedw: Run, write_digits: Callable[[Path, int], Path], tmp_path: Path
) -> None:
    where = ("--json", "--state-dir", pair.daemons["a"].state_dir)
    data = write_digits(tmp_path / "digits", 0)
    train = ("train", "mnist-2nn", "--data", data, "--batch", 64, "--reduction", "exact", *where)

    first = greedw(*train, "--steps", 13).json()["job"]
    assert [first[key] for key in ("round", "rounds", "steps", "accuracy_round")] == [13] * 4
    assert greedw("jobs", "audit", first["id"], *where).code == 0
    assert greedw("resume", first["id"], *where).code == 2

    resumed = greedw("resume", first["id"], "--steps", 27, *where).json()["job"]
    whole = greedw(*train, "--steps", 27, "--together").json()["job"]
    assert (resumed["first_round"], resumed["round"], resumed["epochs"]) == (13, 27, 3)
    assert resumed["held_out_loss"] == whole["held_out_loss"]
    assert greedw(*train, "--steps", 5, "--epochs", 1).code == 2

    local = greedw(*train[:4], "--steps", 13, "--local-steps", 3, *where)
    assert "note: --steps 13 is rounded up to 18" in local.err
    assert local.json()["job"]["round"] == 3


@pytest.mark.parametrize("mode", ["--together", "--no-together"])
def test_metrics_of_a_program_reach_the_commands_and_files(
    pair: LocalCluster, greedw: Run, tmp_path: Path, mode: str
) -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    for daemon in pair.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    state_dir, path = pair.daemons["a"].state_dir, tmp_path / "line.py"
    where = ("--state-dir", state_dir)
    path.write_text(PROGRAM)

    trained = greedw("train", path, "--steps", 12, "--batch", 16, mode, *where, limit_s=180)
    assert trained.code == 0, trained
    assert "positives 0.25" in trained.out.partition("Done:")[2]
    assert "Devices: " in trained.out
    job = greedw("jobs", "--json", *where).json()["jobs"][-1]
    assert job["metrics"] == pytest.approx({"positives": 0.25, "error": job["held_out_loss"]})
    assert greedw("jobs", "audit", job["id"], *where).code == 0  # waits for the final commit
    for command in ("jobs", "status", "events"):
        assert "positives 0.25" in greedw(command, *where).out

    def logged_evaluations() -> list[dict[str, Any]]:
        file = state_dir / "metrics" / f"{job['id']}.jsonl"
        log = file.read_text().split("\n")[:-1] if file.exists() else []
        return [line for line in map(json.loads, log) if line["event"] == "evaluation"]

    pair.wait_for(lambda: len(logged_evaluations()) >= 3, 30, "the metrics to be written")
    evaluations = logged_evaluations()
    assert [line["round"] for line in evaluations] == [5, 10, 12]
    assert evaluations[-1]["metrics"] == job["metrics"]
    manifests = (state_dir / "checkpoints" / job["id"]).glob("*/manifest.json")
    assert job["metrics"] in [json.loads(each.read_text())["job"]["metrics"] for each in manifests]


def test_every_member_shows_the_devices_and_the_solo_trainers_uncommitted_rounds(
    pair: LocalCluster, greedw: Run, tmp_path: Path
) -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    for daemon in pair.daemons.values():
        assert greedw("join", "--programs", "--state-dir", daemon.state_dir).code == 0
    where, path = ("--state-dir", pair.daemons["a"].state_dir), tmp_path / "line.py"
    path.write_text(PROGRAM)
    train = ("train", path, "--steps", 10**6, "--batch", 16, "--evaluate-every", 1000, "--detach")
    assert greedw(*train, *where, limit_s=180).code == 0

    def is_shown(daemon: DaemonProcess) -> bool:
        status = daemon.status()
        job = status["jobs"][-1]
        is_ahead = job["live"] is not None and job["live"]["round"] > job["round"]
        return is_ahead and all(member["device"] for member in status["members"])

    for daemon in pair.daemons.values():
        pair.wait_for(partial(is_shown, daemon), 120, f"{daemon.name} shows the progress")
    assert " on a and b" in greedw("status", *where).out.partition("devices")[2]
    assert greedw("stop", *where).code == 0
