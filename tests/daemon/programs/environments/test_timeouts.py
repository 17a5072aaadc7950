"""A submission outlasts its timeouts for as long as a member installs packages."""

import asyncio
import itertools
import threading
from types import SimpleNamespace

import msgspec
import pytest
import uvloop

from greedw_cli import waiting
from greedw_daemon.control.job_calls import SubmitTraining
from greedw_daemon.control.server import ControlServer
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.loading_reporter import LoadingReporter
from greedw_daemon.pending_requests import Requests
from greedw_p2p.cluster.executor.reports import Stage
from greedw_p2p.cluster.node.events import InstallProgress, Leave
from greedw_p2p.errors import DaemonError
from tests.support.node.clusters import SECOND_US, formed
from tests.support.statuses import job_with


@pytest.mark.slow
def test_job_waits_minutes_for_an_installing_member_and_all_members_show_it():
    cluster = formed(100_000, 100_000, 100_000, load_s=300)
    job, late = cluster.submit(1, epochs=1_000), cluster.hosts[2]
    origin = cluster.hosts[1].node
    for _ in range(295):
        late.deliver(InstallProgress(job, "downloading torch"))
        cluster.run_for(SECOND_US)
        assert origin.is_being_submitted(job)
    reasons = {host.node.jobs(cluster.agenda.now_us)[0].reason for host in cluster.hosts}
    assert reasons == {f"installing packages on {late.node.status(0).name}: downloading torch"}
    cluster.run_for(10 * SECOND_US)
    (status,) = origin.jobs(cluster.agenda.now_us)
    assert (status.state, status.reason) == ("running", "")


@pytest.mark.slow
def test_loading_step_names_its_machine_and_extends_no_timeout():
    cluster = formed(100_000, 100_000, 100_000, load_s=300)
    job, late = cluster.submit(1, epochs=1_000), cluster.hosts[2]
    origin, name = cluster.hosts[1].node, late.node.status(0).name
    environment = SimpleNamespace(activity="")
    reporter = LoadingReporter(job, environment, late.deliver)

    def reason(*, is_loading=True):
        reporter.tick(SECOND_US, is_loading=is_loading)
        cluster.run_for(SECOND_US)
        return origin.jobs(cluster.agenda.now_us)[0].reason

    environment.activity = "unpacking"
    late.deliver(InstallProgress(job, environment.activity))
    assert reason() == f"installing packages on {name}: unpacking"
    environment.activity = ""
    reporter.on_stage(Stage.IMPORTING)
    assert reason() == f"importing packages and running the set-up on {name}"
    reporter.on_stage(Stage.CHECKING)
    assert reason() == f"checking the model and the data on {name}"
    assert not origin.is_being_submitted(job)
    assert reason(is_loading=False) == f"waiting for {name}"


def test_daemons_timeout_restarts_with_each_sign_of_progress():
    progress = [True, True, True]
    request = Requests(lambda _: None).make(Leave, 0.01, lambda: bool(progress and progress.pop()))
    with pytest.raises(DaemonError, match="did not complete"):
        asyncio.run(request)
    assert progress == []


@pytest.mark.parametrize(
    "reason", ["installing packages on b: unpacking", "loading the job on b", "other jobs"]
)
def test_commands_timeout_is_suspended_only_by_progress(tmp_path, monkeypatch, capsys, reason):
    monkeypatch.setattr(waiting, "ROUTINE_S", 0)
    monkeypatch.setattr(waiting, "REPORT_AFTER_S", 0.01)
    monkeypatch.setattr(waiting, "REPORT_INTERVAL_S", 0.01)
    monkeypatch.setattr(waiting, "_LOG_INTERVALS", 0)
    monkeypatch.setattr(waiting, "_POLL_TIMEOUT_S", 60.0)
    timeout_s, timeouts, polled = 0.05, [], threading.Event()
    clock = SimpleNamespace(monotonic=lambda: 2 * timeout_s * len(timeouts))
    monkeypatch.setattr(waiting, "time", clock)
    ids = map(str, itertools.count(step=reason == "other jobs"))

    class Client(waiting.WaitingClient):
        def _keeps_waiting(self):
            """Let the earlier progress expire, and wait until the client has compared two polls."""
            timeouts.append(None)
            for _ in range(3):
                polled.clear()
                assert polled.wait(60)
            return super()._keeps_waiting()

    async def respond(name, _arguments):
        if name == "starting":
            await asyncio.sleep(0.1)  # the wait for the daemon's start gets the first line
        while name == "train" and len(timeouts) < 3:  # noqa: ASYNC110 - set by another thread
            await asyncio.sleep(0.01)
        if name == "jobs":
            polled.set()
        job = msgspec.to_builtins(job_with(id=next(ids), state="preparing", reason=reason))
        job["activities"] = [] if reason == "other jobs" else [reason.split()[0]]
        return {"text": "", "jobs": [job], "job": "j"}

    async def main():
        server = ControlServer(tmp_path, respond)
        await server.open()
        try:
            call = SubmitTraining(JobRequest(kind="mnist-2nn"))
            return await asyncio.to_thread(Client(tmp_path, timeout_s).send, call)
        finally:
            await server.close()

    if reason != "loading the job on b":
        assert uvloop.run(main()).job == "j"
    else:
        with pytest.raises(DaemonError, match="did not answer"):
            uvloop.run(main())
        assert len(timeouts) == 1
        assert f"Waiting: {reason} ..." in capsys.readouterr().err
