"""The states in which the end of a script's training stops its job."""

from types import SimpleNamespace
from unittest import mock

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_cli.scripts.followed_job import FollowState, RemoteJob
from greedw_daemon.runs.abandoned_jobs import is_job_abandoned
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.description.program_settings import ScriptSettings
from greedw_p2p.errors import DaemonError
from greedw_p2p.node.status import JobStage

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
