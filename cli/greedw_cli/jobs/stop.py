"""``greedw stop``: end a job, or a run in any phase."""

import time
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.console import print_line, print_stderr
from greedw_cli.daemon import StateDir, chosen_state_dir, connect
from greedw_cli.jobs.job_choice import choose_job, current_runs, known_jobs, require_one_whole_run
from greedw_cli.jobs.jobs import STOP_TIMEOUT_S
from greedw_cli.jobs.run_text import running_ranks
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_cli.waiting import reporting_wait
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.whole_run_calls import ChangeWholeRun, GetWholeRunWait, RunAction
from greedw_daemon.runs.abandoned_jobs import abandon_job
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.status import RunStatus
from greedw_daemon.runs.termination import GRACE_PERIOD_S
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.log.history import RunState
from greedw_p2p.node.status import JobStage

_POLL_S: Final = 0.25
_WHOLE_RUN_S: Final = GRACE_PERIOD_S + 20.0
"""Time for a whole run's command to end, and for results of an ordinary size to arrive."""

_SCRIPT_WAIT: Final = f"the script has up to {GRACE_PERIOD_S:.0f} s to save and exit"


def stop(
    context: typer.Context,
    job: Annotated[
        str | None,
        typer.Argument(
            metavar="JOB",
            show_default=False,
            help="The id of a job or run, or a prefix of it. Default: the running one.",
        ),
    ] = None,
    *,
    state_dir: StateDir = None,
) -> None:
    """Stop a job after the current round, or remove it from the queue; end its script too."""
    client, directory = (
        connect(context, state_dir, STOP_TIMEOUT_S),
        chosen_state_dir(context, state_dir),
    )
    try:
        known = current_runs(client)
    except DaemonError:
        if not _stop_script_only(directory, job):
            raise
        return
    run = _default_run(known) if job is None else known.run_named(job)
    require_one_whole_run(known, job)
    if run is not None and run.has_ended and run.job is None:
        raise DaemonError(f"the run {run.id} has already ended")
    if run is not None and run.whole is not None:
        _stop_whole_run(client, run)
    elif run is not None and not run.has_ended and run.is_local and not known.hears_quorum:
        _stop_without_quorum(client, RunDirectory.named(directory, run.id), run)
    elif run is not None and not run.has_ended:
        _stop_run(client, directory, run)
    elif known.has_cluster or not _stop_script_only(directory, job):
        _stop_job(client, choose_job(known.jobs, job))


def stop_script(directory: RunDirectory) -> None:
    """End a local run's script, and explain a long wait; raises DaemonError."""
    with reporting_wait(lambda: _SCRIPT_WAIT):
        directory.stop()


def _default_run(known: NodeDetails) -> RunStatus | None:
    """Return the run of the running job, or without one the only run that has not ended."""
    has_job = any(job.state.is_in_progress for job in known.jobs)
    if not has_job and (running := running_ranks(known)):
        return running
    alone = [run for run in known.runs if run.own_steps and run.state is RunState.RUNNING]
    if not has_job and len(alone) == 1:
        return alone[0]
    if any(not job.state.has_ended for job in known.jobs):
        return known.run_named(choose_job(known.jobs, None).id)
    runs = [run for run in known.runs if not run.has_ended]
    runs = [run for run in runs if run.state is not RunState.INTERRUPTED] or runs
    if len(runs) > 1:
        raise DaemonError(
            "more than one run has not ended",
            hint=f"specify one of: {', '.join(run.id for run in runs)}",
            exit_code=Exit.WRONG_USAGE,
        )
    return next(iter(runs), None)


def _stop_whole_run(client: ControlClient, run: RunStatus) -> None:
    client.send(ChangeWholeRun(run.id, RunAction.STOP))
    with reporting_wait(lambda: f"{_SCRIPT_WAIT}, and then its results come back"):
        after = _await_whole_run(client, run)
    if after is not None and not _is_stop_complete(after):
        reason = f": it waits for {after.waits_for}" if after.waits_for else "."
        print_line(f"The stop of {run.id} is recorded, but the run has not ended yet{reason}")
        return
    if after is None or after.whole is None or not run.is_local:
        print_line(f"The run {run.id} is stopped. Any results go to {run.machine}.")
        return
    for line in after.whole.outcome:
        print_line(line)
    _print_outcome(client, run)


def _await_whole_run(client: ControlClient, run: RunStatus) -> RunStatus | None:
    """Return a stopped run's status once it has ended, is blocked, or has taken too long."""
    deadline_s = time.monotonic() + _WHOLE_RUN_S
    while (after := current_runs(client).run_named(run.id)) and not _is_stop_complete(after):
        wait = client.send(GetWholeRunWait(run.id)) if run.is_local else None
        is_blocked = wait is not None and (wait.is_host_absent or bool(wait.disk_error))
        if time.monotonic() > deadline_s or (is_blocked and after.whole and after.whole.host):
            break
        time.sleep(_POLL_S)
    return after


def _is_stop_complete(run: RunStatus) -> bool:
    """Only a whole run's origin waits for its results."""
    return run.has_ended or (not run.is_local and run.state is RunState.FINISHING)


def _stop_job(client: ControlClient, job: JobDetails) -> None:
    client.send(calls.Stop(job.id))
    if any(known.id == job.id and known.state is JobStage.FINISHED for known in known_jobs(client)):
        print_line(f"The job {job.id} finished before it could be stopped.")
    elif job.state is JobStage.QUEUED:
        print_line(f"The job {job.id} is removed from the queue.")
    else:
        print_line(f"The job {job.id} is stopped.")


def _stop_without_quorum(client: ControlClient, directory: RunDirectory, run: RunStatus) -> None:
    stop_script(directory)
    for job in known_jobs(client):
        if (job.run or job.id) == run.id and not job.state.has_ended:
            abandon_job(directory, job.id)
            print_stderr(f"note: the job {job.id} ends when the cluster has a quorum again")
    abandon_job(directory, directory.read().job)  # a restarted daemon does not list it yet
    client.send(calls.StopRun(run.id))
    _print_outcome(client, run)


def _stop_run(client: ControlClient, state_dir: Path, run: RunStatus) -> None:
    local = RunDirectory.named(state_dir, run.id) if run.is_local else None
    if local is not None and run.state is RunState.STARTING:
        stop_script(local)  # first, because the script may be about to submit its job
    try:
        had_job = _stop_active_job(client, run)
    except DaemonError:
        if local is None or current_runs(client).hears_quorum:
            raise
        _stop_without_quorum(client, local, run)
        return
    finally:
        if local is not None:
            stop_script(local)  # the daemon may belong to another user, or have no quorum
    try:
        client.send(calls.StopRun(run.id))
    except DaemonError as error:
        if not had_job:
            raise
        print_stderr(f"note: {error}. It ends when it reaches the job's last step.")
        return
    _stop_active_job(client, run)
    _print_outcome(client, run)


def _print_outcome(client: ControlClient, run: RunStatus) -> None:
    after = current_runs(client).run_named(run.id)
    if after is not None and after.state is RunState.FINISHED:
        print_line(f"The run {run.id} finished before it could be stopped.")
    elif after is None or after.is_closed:
        print_line(f"The run {run.id} is stopped.")
    else:
        print_line(f"The run {run.id} is stopped. To continue it: greedw resume {run.id}")
        print_line(f"To free its disk space instead: greedw clean {run.id}")


def _stop_active_job(client: ControlClient, run: RunStatus) -> bool:
    """Stop a run's job, and return whether it had not ended before."""

    def active_job() -> JobDetails | None:
        jobs = (job for job in known_jobs(client) if (job.run or job.id) == run.id)
        return next((job for job in jobs if not job.state.has_ended), None)

    if (job := active_job()) is not None:
        try:
            _stop_job(client, job)
        except DaemonError:
            if active_job() is not None:
                raise
    return job is not None


def _stop_script_only(state_dir: Path, given: str | None) -> bool:
    """End a script that no daemon lists. Return False unless exactly one matches."""
    runs = [
        (run, record)
        for run, record in RunDirectory.all(state_dir)
        if any(name.startswith(given or "") for name in (record.id, record.job))
        and run.is_running()
    ]
    if len(runs) != 1 or given == "":
        return False
    run, record = runs[0]
    stop_script(run)
    abandon_job(run, record.job)
    print_line(f"The script of {record.id} is stopped.")
    print_stderr(
        "note: this machine is not connected to the cluster. If other machines still compute "
        f"the job, run there: greedw stop {record.id}"
    )
    return True
