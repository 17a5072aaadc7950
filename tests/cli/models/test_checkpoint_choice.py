"""``export`` and ``predict`` take outdated weights only if the user names their job."""

import os
import time

import pytest

from greedw_cli.models import checkpoint_choice
from greedw_cli.models.checkpoint_choice import load_checkpoint
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.whole_runs.directories import sent_record_path
from greedw_p2p.errors import DaemonError
from tests.cli.trained_models import write_trained_model
from tests.support.statuses import job_with

pytestmark = pytest.mark.slow


@pytest.fixture
def saved(tmp_path):
    """Return the job of the only checkpoint."""
    write_trained_model(tmp_path, "mnist-2nn", 3)
    return CheckpointStore(tmp_path).newest().checkpoint.entry.job


@pytest.fixture
def list_jobs(saved, monkeypatch):
    """Return a function that sets the status of that job, and adds later ones."""

    def set_jobs(*later, **fields):
        own = {"id": saved.spec.id, "state": "stopped", "round": 3, "rounds": 50} | fields
        jobs = [job_with(**own), *(job_with(id="later-1", **one) for one in later)]
        monkeypatch.setattr(checkpoint_choice, "_known_jobs", lambda _: jobs)

    return set_jobs


def check_needs_name(state_dir, job, message):
    with pytest.raises(DaemonError, match=message) as error:
        load_checkpoint(state_dir, None)
    assert f"greedw export {job.spec.id}" in error.value.hint
    assert load_checkpoint(state_dir, job.spec.id).job == job


@pytest.mark.parametrize(
    ("state", "rounds"), [("finished", 9), ("running", 9), ("failed", 0), ("queued", 0)]
)
def test_older_job_needs_its_name(saved, list_jobs, tmp_path, state, rounds):
    list_jobs({"state": state, "round": rounds})
    check_needs_name(tmp_path, saved, f"the newer job later-1 is {state}")


def test_later_benchmark_is_no_newer_job(saved, list_jobs, tmp_path, capsys):
    list_jobs({"state": "finished", "kind": "allreduce"})
    assert load_checkpoint(tmp_path, None).job == saved
    assert not capsys.readouterr().err


def test_earlier_round_of_an_ended_job_needs_its_name(saved, list_jobs, tmp_path, capsys):
    list_jobs(state="finished", round=50)
    check_needs_name(tmp_path, saved, "from round 3, but .* is finished at round 50")
    assert "warning: these weights are from round 3" in capsys.readouterr().err


@pytest.mark.parametrize("trainer", ["desk", "laptop"])
def test_only_the_solo_trainer_has_its_running_job(
    saved, list_jobs, tmp_path, monkeypatch, trainer
):
    monkeypatch.setattr(checkpoint_choice, "_machine_name", lambda _: "laptop", raising=False)
    list_jobs(
        state="running",
        ways={"alone": trainer, "fastest": trainer, "alone_ms": 1, "together_ms": 2},
    )
    if trainer == "laptop":
        assert load_checkpoint(tmp_path, None).job == saved
    else:
        check_needs_name(tmp_path, saved, "desk trains .* alone")


def test_job_before_a_run_without_weights_needs_its_name(saved, tmp_path):
    (record := sent_record_path(tmp_path, "train-000001")).parent.mkdir(parents=True)
    record.touch()
    os.utime(record, (0, time.time() - 3600))
    assert load_checkpoint(tmp_path, None).job == saved

    os.utime(record, (0, time.time() + 3600))
    check_needs_name(tmp_path, saved, "no weights of the newer run train-000001")
