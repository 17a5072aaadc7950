"""A script's calls to its daemon, while it follows a job and when its training ends."""

from types import SimpleNamespace
from unittest import mock

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_cli.jobs.script_waits import Wait
from greedw_cli.scripts import followed_job
from greedw_cli.scripts.followed_job import FollowState, RemoteJob
from greedw_daemon.runs.abandoned_jobs import is_job_abandoned
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import DaemonError

JOB = "train-123456"


def act(job, action):
    if action == "fail":
        status = SimpleNamespace(id=JOB, state=JobStage.FAILED, reason="", cause="", subject="")
        with pytest.raises(DaemonError, match="has failed"):
            job._wait_of_job(status, None, 1)
    elif action == "lose":
        with pytest.raises(DaemonError, match="no machine has"):
            job._give_up("a loss")
    else:
        getattr(job, action)()


@pytest.mark.parametrize(
    ("actions", "state", "stops"),
    [
        ("end end keep", FollowState.LEFT, 1),
        ("keep end", FollowState.KEPT, 0),
        ("keep stop", FollowState.LEFT, 1),
        ("keep leave", FollowState.LEFT, 1),
        ("keep fail", FollowState.FAILED, 0),
        ("fail end stop", FollowState.LEFT_AFTER_FAILURE, 1),
        ("fail leave", FollowState.LEFT, 1),
        ("fail end leave", FollowState.LEFT, 1),
        ("lose fail keep leave", FollowState.ABANDONED, 0),
    ],
)
def test_job_is_stopped_once_unless_a_restart_needs_it(tmp_path, actions, state, stops):
    directory = RunDirectory.create(tmp_path, RunRecord(b"", (), 0, name=JOB, job=JOB))
    summary = SimpleNamespace(settings=ScriptSettings(8, batches=8), value_names=())
    job = RemoteJob(directory, JOB, summary, "")
    job._client = mock.Mock()

    for action in actions.split():
        act(job, action)

    assert job.state is state
    assert job._client.send.call_count == is_job_abandoned(directory, JOB) == stops
    assert job.is_trained == (state is FollowState.LEFT)


def test_script_asks_for_the_status_only_if_a_step_is_late(tmp_path, monkeypatch):
    directory = RunDirectory.create(tmp_path, RunRecord(b"", (), 0, name=JOB, job=JOB))
    summary = SimpleNamespace(settings=ScriptSettings(8, batches=8), value_names=())
    job = RemoteJob(directory, JOB, summary, "")
    ends_s = {1: 2, 2: 4, 3: 6, 4: 8, 5: 12}
    sleeps_s, calls_s = [], []
    clock = SimpleNamespace(monotonic=lambda: sum(sleeps_s), sleep=sleeps_s.append)

    def obtain(*_, **__):
        calls_s.append(clock.monotonic())
        return Wait("")

    monkeypatch.setattr(followed_job, "time", clock)
    job._obtain = obtain
    job._status = lambda: None
    job._read_loss = lambda step: 1.0 if clock.monotonic() >= ends_s[step] else None

    for step in ends_s:
        job.loss_of(step)

    assert next(one for one in calls_s if one > ends_s[2]) == pytest.approx(11, abs=0.2)


def returning_step(tmp_path, is_alone_at, status_steps):
    """Return the step at which a script stops its job, if it gets a status at the given steps."""
    directory = RunDirectory.create(tmp_path, RunRecord(b"", (), 0, name=JOB, job=JOB))
    summary = SimpleNamespace(settings=ScriptSettings(900, batches=8), value_names=())
    job = RemoteJob(directory, JOB, summary, "")
    job.follow(mock.Mock(step_s=1.0), may_return=True)
    job._client, job._read_loss, job.notices.poll = mock.Mock(), lambda _: 1.0, lambda _: None

    def status_at(step):
        trainer = "attic" if is_alone_at(step) else None
        mode = SimpleNamespace(solo_trainer=trainer, active_ms=1200, solo_ms=1000, fastest="attic")
        found = SimpleNamespace(
            id=JOB, state=JobStage.RUNNING, steps_done=step, mode=mode, local_steps=0
        )
        return SimpleNamespace(name="attic", members=(), continuation_of=lambda _: found)

    for step in range(1, 40):
        if step in status_steps:  # during the wait for this step
            job._job_in(status_at(step - 1))
        job._node_status = lambda step=step: status_at(step)
        job.loss_of(step)
        if job._client.send.called:
            return step
    return None


@pytest.mark.parametrize(
    ("is_alone_at", "status_steps", "expected"),
    [
        (lambda step: True, range(40), 10),
        (lambda step: step < 3, range(40), None),
        (lambda step: step % 8, range(40), None),
        (lambda step: step < 20, (1, 20), None),
    ],
    ids=["settled", "first segment", "trials", "stale status"],
)
def test_script_leaves_its_job_only_after_nine_steps_alone_and_a_new_status(
    tmp_path, is_alone_at, status_steps, expected
):
    assert returning_step(tmp_path, is_alone_at, status_steps) == expected
