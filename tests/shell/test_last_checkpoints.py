"""``stop`` and ``train`` return when the job's last checkpoint is on this machine's disk."""

import shutil
from pathlib import Path

import pytest

from greedw_daemon.checkpoints.store import CheckpointStore

PROGRAM = Path(__file__).parents[1] / "stored" / "programs" / "arrays.py"
WAIT_S = 60.0

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def large(tmp_path_factory):
    """Return a program whose 16 MB state takes noticeable time to fetch and write."""
    source = PROGRAM.read_text()
    source = source.replace('"bias": np.zeros(1)', '"bias": np.zeros(1), "more": np.ones(2 << 20)')
    source = source.replace("keepdims=True)", 'keepdims=True), "more": model["more"]')
    file = tmp_path_factory.mktemp("program") / "large.py"
    file.write_text(source)
    return file


@pytest.fixture(scope="module")
def daemons(pair):
    for daemon in pair.daemons.values():
        daemon.call("consent", programs=True)
    return pair.daemons


def start(pair, greedw, program, *options):
    where = ("--state-dir", pair.first.state_dir)
    arguments = ("train", program, "--batch", 30, "--epochs", 9999, "--detach", "--json", *options)
    job = greedw(*arguments, *where).json()["job"]
    for daemon in pair.daemons.values():
        pair.wait_for(lambda d=daemon: status_of(d, job).get("round"), WAIT_S, "a round")
    return job


def status_of(daemon, job):
    return next((each for each in daemon.call("jobs")["jobs"] if each["id"] == job), {})


def on_disk(daemon, job):
    """Return the phase and round of the job's newest checkpoint, without waiting."""
    newest = next(CheckpointStore(daemon.state_dir).list_checkpoints(job), None)
    state = newest and newest.checkpoint.entry.job
    return state and (state.phase.value, state.next_round)


@pytest.mark.parametrize(("name", "options"), [("a", ()), ("b", ()), ("b", ("--together",))])
def test_stop_returns_with_the_last_round_on_disk(pair, daemons, greedw, large, name, options):
    job, daemon = start(pair, greedw, large, *options), daemons[name]
    daemon.call("stop", timeout_s=WAIT_S, job=job)
    assert on_disk(daemon, job) == ("stopped", status_of(daemon, job)["round"])


def test_job_is_finished_on_each_member_only_with_its_result_on_disk(pair, daemons, greedw, large):
    arguments = ("train", large, "--batch", 30, "--epochs", 1, "--detach", "--json")
    job = greedw(*arguments, "--state-dir", pair.first.state_dir).json()["job"]
    for daemon in daemons.values():
        pair.wait_for(
            lambda d=daemon: status_of(d, job).get("state") == "finished",
            WAIT_S,
            "the job to finish",
        )
        assert on_disk(daemon, job) == ("finished", 10)


def block_checkpoints(daemon):
    """Replace the daemon's checkpoint directory with a file, and return its path."""
    directory = daemon.state_dir / "checkpoints"
    shutil.rmtree(directory, ignore_errors=True)
    directory.write_text("a file in place of the directory")
    return directory


def test_train_warns_when_the_last_checkpoint_cannot_be_written(pair, daemons, greedw):
    daemon = daemons["a"]
    directory = block_checkpoints(daemon)
    answer = greedw("train", PROGRAM, "--batch", 30, "--epochs", 1, "--state-dir", daemon.state_dir)
    assert answer.code == 0
    assert "warning: the result was not saved on this machine" in answer.err
    assert f"cannot be written to {directory}" in answer.err


def test_stop_fails_with_the_cause_when_the_checkpoint_cannot_be_written(pair, daemons, greedw):
    daemon = daemons["a"]
    directory = block_checkpoints(daemon)
    job = start(pair, greedw, PROGRAM)
    answer = greedw("stop", "--state-dir", daemon.state_dir)
    assert answer.code == 1
    assert f"job {job} has ended, but its last checkpoint is not on this machine" in answer.err
    assert f"cannot be written to {directory}" in answer.err
    assert status_of(daemon, job)["state"] == "stopped"
