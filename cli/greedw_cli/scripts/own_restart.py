"""Chooses how a script restarts that has died while it computed its own steps."""

import contextlib
import os
import time
from typing import Final

from greedw_cli.console import print_stderr
from greedw_daemon.control import job_calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_p2p.description.program_settings import OWN_STATE
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId

_WAIT_S: Final = 60.0
"""Time for a machine that has just started to learn whether the others have continued."""

_REPORT_AFTER_S: Final = 3.0
_CALL_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.2


def choose_resume_point(directory: RunDirectory) -> None:
    """Return to the state from which the members have started the job, if they have.

    The script's later states do not fit that job, which lacks whatever else the script has done to
    its weights in the meantime. Without such a job, the newest state stays the resume point.
    """
    if not (job := (record := directory.read()).own_job):
        return
    client = ControlClient(directory.state_dir, _CALL_TIMEOUT_S, starting_s=0)
    step = _first_step_of(client, JobId(job))
    points = {record.resume_step: record.resume_path} | dict(record.own_points)
    if step is None or step not in points:
        directory.record(run_events.RestartedAlone())
        with contextlib.suppress(DaemonError):  # the members then train in vain
            client.send(job_calls.WithdrawPendingJob(JobId(job)))
        return
    directory.record(run_events.MembersContinued(job, step, points[step]))
    print_stderr(f"The other machines have continued the training after step {step:,}.")


def restart_alone(directory: RunDirectory) -> bool:
    """Let a script restart without the job that has lost its state, and return whether it can.

    That job has taken over from the script, which still has its own state of that step.
    """
    record = directory.read()
    has_state = os.path.exists(os.path.join(record.resume_path, os.fsencode(OWN_STATE)))
    if record.request or (record.resume_step and not has_state):
        return False
    if (lock := directory.lock()) is None:
        return False
    try:
        directory.record(run_events.RestartedAlone())
    finally:
        os.close(lock)
    return True


def _first_step_of(client: ControlClient, job: JobId) -> int | None:
    started_s, has_reported = time.monotonic(), False
    while True:
        try:
            return client.send(job_calls.GetJobStart(job)).first_step
        except DaemonError as error:
            waited_s = time.monotonic() - started_s
            if waited_s > _WAIT_S:
                print_stderr(f"warning: the script continues without the cluster: {error}")
                return None
            if waited_s > _REPORT_AFTER_S and not has_reported:
                has_reported = True
                print_stderr("Waiting for the cluster, which may have continued the training ...")
        time.sleep(_POLL_S)
