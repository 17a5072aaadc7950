"""``greedw stop``: end a job, or a run in any phase."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli import formatting
from greedw_cli.console import print_line, print_stderr
from greedw_cli.daemon import StateDir, chosen_state_dir, connect
from greedw_cli.jobs.job_choice import (
    choose_job,
    choose_several,
    current_runs,
    known_jobs,
    names_several,
    require_one_whole_run,
)
from greedw_cli.jobs.jobs import STOP_TIMEOUT_S
from greedw_cli.jobs.project_runs import other_projects
from greedw_cli.jobs.run_text import running_ranks
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_cli.waiting import reporting_wait
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.whole_run_calls import (
    ChangeWholeRun,
    GetWholeRunWait,
    RunAction,
    StopWholeRuns,
)
from greedw_daemon.runs.abandoned_jobs import abandon_job
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.status import RunStatus
from greedw_daemon.runs.termination import GRACE_PERIOD_S
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.config import secondary_prefix
from greedw_p2p.errors import DaemonError, Exit, with_hint

_POLL_S: Final = 0.25
_WHOLE_RUN_S: Final = GRACE_PERIOD_S + 20.0
"""Time for a whole run's command to end, and for results of an ordinary size to arrive."""

_WAITING: Final = RunState.STARTING, RunState.QUEUED, JobStage.PREPARING, JobStage.QUEUED
_SCRIPT_WAIT: Final = f"the script has up to {GRACE_PERIOD_S:.0f} s to save and exit"


def stop(
    context: typer.Context,
    given: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[JOB]...",
            show_default=False,
            description=(
                "Ids of jobs or runs, prefixes of them, or a quoted pattern such as 'train-*' for "
                "this project's runs. Default: the running one."
            ),
        ),
    ] = None,
    *,
    state_dir: StateDir = None,
) -> None:
    """End runs and jobs, or remove them from the queue. A job finishes its current round."""
    client, directory = (
        connect(context, state_dir, STOP_TIMEOUT_S),
        chosen_state_dir(context, state_dir),
    )
    if given and names_several(given):
        _stop_several(client, directory, given)
        return
    job = given[0] if given else None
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
    if run is not None and run.whole is not None and not run.has_ended:
        _stop_whole_run(client, run)
    elif run is not None and not run.has_ended:
        _stop_open_run(client, directory, known, run)
    elif run is not None and run.whole is not None:  # a job outlives a script that is killed
        if not _stop_active_job(client, run):
            raise DaemonError(f"the run {run.id} has already ended")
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
    open_runs = [run for run in known.runs if not run.has_ended]
    runs = [run for run in open_runs if run.is_local or run.whole is None]
    runs = runs or [run for run in open_runs if _is_hosted(run, known.name)]
    if open_runs and not runs:  # they may be another person's
        raise DaemonError(
            "no run of this machine is open",
            hint=f"to stop another machine's, give its id: {_names(open_runs)}",
        )
    runs = [run for run in runs if run.state is not RunState.INTERRUPTED] or runs
    if len(runs) > 1:
        raise DaemonError(
            "more than one run has not ended",
            hint=f"specify one of: {_names(runs)}. To stop all of this project's: greedw stop '*'",
            exit_code=Exit.WRONG_USAGE,
        )
    return next(iter(runs), None)


def _is_hosted(run: RunStatus, machine: str) -> bool:
    host = "" if run.whole is None else run.whole.host
    return host == machine or host.startswith(secondary_prefix(machine))


def _names(runs: Sequence[RunStatus]) -> str:
    return format_names([run.id for run in runs])


def _stop_several(client: ControlClient, state_dir: Path, given: Sequence[str]) -> None:
    known = current_runs(client)
    # The job of a shared training outlives a script that is killed.
    active = {job.run: job for job in known.jobs if not job.state.has_ended}
    elsewhere = other_projects(state_dir, known.runs)
    runs, jobs = choose_several(
        known, given, lambda run: not run.has_ended or run.id in active, "stopped", elsewhere
    )
    chosen = [active.get(run.id, run) if run.has_ended else run for run in reversed(runs)] + jobs
    if ended := [one.id for one in chosen if _has_ended(one)]:
        if len(ended) == len(chosen):
            raise DaemonError(f"already ended: {format_names(ended)}")
        print_stderr(f"note: already ended: {format_names(ended)}")
    whole = [run for run in runs if run.whole is not None and not run.has_ended]
    others = [one for one in chosen if not _has_ended(one) and one not in whole]
    # The waiting ones come first, because they would take the devices of the others.
    waiting = [one for one in others if one.state in _WAITING]
    errors = _stop_each(client, state_dir, known, waiting)
    if whole:
        client.send(StopWholeRuns(tuple(run.id for run in whole)))
    errors += _stop_each(client, state_dir, known, [one for one in others if one not in waiting])
    if whole:
        _report_whole_runs(client, whole)
    shared = {run.id for run in runs if run.whole is not None}
    left = [job for job in known_jobs(client) if job.run in shared and not job.state.has_ended]
    errors += _stop_each(client, state_dir, known, left)
    if errors:
        raise DaemonError("\n".join(errors))


def _has_ended(one: RunStatus | JobDetails) -> bool:
    return one.has_ended if isinstance(one, RunStatus) else one.state.has_ended


def _stop_each(
    client: ControlClient,
    state_dir: Path,
    known: NodeDetails,
    chosen: Sequence[RunStatus | JobDetails],
) -> list[str]:
    """Stop jobs and plain runs, and return the failures. One failure must not spare the rest."""
    errors: list[str] = []
    for one in chosen:
        try:
            if isinstance(one, RunStatus):
                _stop_open_run(client, state_dir, known, one)
            else:
                _stop_job(client, one)
        except DaemonError as error:
            errors.append(f"{one.id} is not stopped: {with_hint(error, error.hint)}")
    return errors


def _stop_open_run(
    client: ControlClient, state_dir: Path, known: NodeDetails, run: RunStatus
) -> None:
    if run.is_local and not known.hears_quorum:
        _stop_without_quorum(client, RunDirectory.named(state_dir, run.id), run)
    else:
        _stop_run(client, state_dir, run)


def _report_whole_runs(client: ControlClient, runs: Sequence[RunStatus]) -> None:
    after = _await_whole_runs(client, runs)
    stopped: list[RunStatus] = []
    for run in (after.get(one.id, one) for one in runs):
        if run.id in after and not _is_stop_complete(run):
            _print_recorded_stop(run)
        elif run.state is RunState.FINISHED:
            print_line(f"The run {run.id} finished before it could be stopped.")
        else:
            stopped.append(run)
            for line in () if run.whole is None else run.whole.outcome:
                print_line(f"{run.id}: {line}")
    if stopped:
        print_line(f"Stopped {formatting.plural(len(stopped), 'run')}: {_names(stopped)}.")


def _print_recorded_stop(run: RunStatus) -> None:
    reason = f": it waits for {run.waits_for}" if run.waits_for else "."
    print_line(f"The stop of {run.id} is recorded, but the run has not ended yet{reason}")
    if run.state is RunState.FINISHING:
        print_line(f"To leave its remaining results on its host: greedw stop {run.id}")


def _stop_whole_run(client: ControlClient, run: RunStatus) -> None:
    client.send(ChangeWholeRun(run.id, RunAction.STOP))
    after = _await_whole_runs(client, [run]).get(run.id)
    if after is not None and not _is_stop_complete(after):
        _print_recorded_stop(after)
    elif after is None or after.whole is None or not run.is_local:
        print_line(f"The run {run.id} is stopped. Any results go to {run.machine}.")
    else:
        for line in after.whole.outcome:
            print_line(line)
        _print_outcome(client, run)
    _stop_active_job(client, run)  # the host ends it, unless it is absent or the attempt was queued


def _await_whole_runs(client: ControlClient, runs: Sequence[RunStatus]) -> dict[str, RunStatus]:
    """Return the listed statuses once each run has ended or is blocked, or after too long."""
    deadline_s = time.monotonic() + _WHOLE_RUN_S
    names = {run.id for run in runs}
    # A stop that follows the command's end also ends each wait.
    late = {run.id for run in runs if run.state is RunState.FINISHING}
    with reporting_wait(lambda: f"{_SCRIPT_WAIT}, and then its results come back"):
        while True:
            after = [run for run in current_runs(client).runs if run.id in names]
            waiting = (run for run in after if not _is_stop_complete(run))
            is_settled = all(run.id not in late and _is_blocked(client, run) for run in waiting)
            if is_settled or time.monotonic() > deadline_s:
                return {run.id: run for run in after}
            time.sleep(_POLL_S)


def _is_blocked(client: ControlClient, run: RunStatus) -> bool:
    if not (run.is_local and run.whole and run.whole.host):
        return False
    wait = client.send(GetWholeRunWait(run.id))
    return wait.is_host_absent or bool(wait.disk_error)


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
