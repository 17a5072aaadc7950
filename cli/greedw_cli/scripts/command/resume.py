"""``greedw resume``: continue a job from a checkpoint, or a run with its script."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import json
import os
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Annotated

import msgspec
import typer
from msgspec.structs import replace

from greedw_cli.console import print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir, connect
from greedw_cli.jobs.credentials import require_credentials
from greedw_cli.jobs.job_choice import (
    choose_job,
    choose_several,
    current_runs,
    names_several,
    require_one_whole_run,
)
from greedw_cli.jobs.job_options import checked_learning_rate, parse_resumed_steps
from greedw_cli.jobs.jobs import (
    PREPARE_TIMEOUT_S,
    SCHEMA,
    Detach,
    NoQueue,
    Without,
    print_detached,
    reattach,
    submit,
    submit_and_follow,
)
from greedw_cli.jobs.local_states import LocalStates
from greedw_cli.jobs.program_environment import send_interpreter
from greedw_cli.jobs.project_runs import other_projects
from greedw_cli.jobs.run_waits import await_runs
from greedw_cli.scripts.command.attachment import Attachment
from greedw_cli.scripts.command.background import keeps_interpreter
from greedw_cli.scripts.command.whole.commands import resume_several, resume_whole
from greedw_cli.scripts.own_restart import restart_alone
from greedw_cli.status_details import NodeDetails, unavailable_members
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles
from greedw_daemon.checkpoints.store import CheckpointStore
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import SubmitResume, SubmitTraining
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.jobs.resumption import ResumeRequest
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.description.program_settings import OWN_STATE, ScriptSettings
from greedw_p2p.description.spec import STEPS_MAX
from greedw_p2p.errors import Cause, DaemonError, Exit
from greedw_p2p.record import unpack


def resume(
    context: typer.Context,
    given: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[JOB]...",
            show_default=False,
            description=(
                "The id of a run or a job, or a prefix of it; or several runs, or a quoted pattern "
                "such as 'train-*' for this project's runs. Default: the newest one."
            ),
        ),
    ] = None,
    *,
    checkpoint: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            show_default=False,
            description="Checkpoint directory. Default: the newest valid checkpoint on this "
            "machine.",
        ),
    ] = None,
    epochs: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=1_000_000,
            show_default=False,
            description="Total passes over the data, including those already done. Default: as "
            "before.",
        ),
    ] = None,
    steps: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=STEPS_MAX,
            show_default=False,
            description=(
                "Total optimizer steps, including those already done, instead of --epochs. With "
                "local SGD, the steps of all nodes together, rounded up to whole rounds."
            ),
        ),
    ] = None,
    lr: Annotated[
        float | None,
        typer.Option(
            "--lr",
            callback=checked_learning_rate,
            show_default=False,
            description="Learning rate from now on. Default: as before.",
        ),
    ] = None,
    local_steps: Annotated[
        int | None,
        typer.Option(
            parser=parse_resumed_steps,
            metavar="N",
            show_default=False,
            description="Local SGD steps per node and round from now on. Default: as before.",
        ),
    ] = None,
    without: Without = None,
    all_members: Annotated[
        bool,
        typer.Option(
            "--all-members",
            description="Include the machines that the job excluded, except those given by "
            "--without.",
        ),
    ] = False,
    no_queue: NoQueue = False,
    detach: Detach = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Continue a stopped or failed script, or an unfinished job.

    A job continues from its newest checkpoint on this machine. A run of greedw run continues with
    its script, unless an option changes the training. A run with --on starts its command again,
    unless it is a shared training.
    """
    job = given[0] if given else None
    request = ResumeRequest(
        job=job or "",
        checkpoint="" if checkpoint is None else str(checkpoint.absolute()),
        epochs=epochs,
        steps=steps,
        learning_rate=lr,
        local_steps=local_steps,
        without=tuple(without or ()),
        all_members=all_members,
    )
    client = connect(context, state_dir, PREPARE_TIMEOUT_S)
    own = chosen_state_dir(context, state_dir)
    if given and names_several(given):
        if request != ResumeRequest(job=given[0]) or no_queue:
            raise typer.BadParameter("several runs take only --detach and --json")
        _resume_several(client, own, given, detach=detach, as_json=as_json)
    else:
        _resume_one(client, own, request, no_queue=no_queue, detach=detach, as_json=as_json)


def _resume_several(
    client: ControlClient, state_dir: Path, given: Sequence[str], *, detach: bool, as_json: bool
) -> None:
    known = current_runs(client)
    elsewhere = other_projects(state_dir, known.runs)
    runs, jobs = choose_several(known, given, _is_resumable, "resumed", elsewhere)
    if jobs:
        raise DaemonError(
            f"the job {jobs[0].id} belongs to no run",
            hint=f"resume it separately: greedw resume {jobs[0].id}",
            exit_code=Exit.WRONG_USAGE,
        )
    whole = [run for run in runs if run.whole is not None]
    plain = [run for run in runs if run.whole is None]
    for run in plain:
        _require_checkpoints(run)
        if not _is_resumable(run):
            raise DaemonError(
                f"the run {run.id} is {run.state}, and cannot be resumed", exit_code=Exit.REFUSED
            )
        if run.is_local:
            require_credentials(RunDirectory.named(state_dir, run.id).read())
    if whole:
        resume_several(client, state_dir, whole)
    for run in plain:
        request = ResumeRequest(job=run.id)
        with redirect_stdout(sys.stderr):
            _resume_one(client, state_dir, request, no_queue=False, detach=True, as_json=False)
    names = [run.id for run in runs]
    if not detach:
        await_runs(client, names, as_json=as_json)
    elif as_json:
        after = [run for run in current_runs(client).runs if run.id in names]
        print_json({"schema": SCHEMA, "job": None, "runs": after})
    else:
        print_line("\n".join(names))


def _is_resumable(run: RunStatus) -> bool:
    can_restart = run.whole is not None or (run.ranks is None and not run.is_undistributed)
    is_over = run.has_ended or run.state is RunState.INTERRUPTED
    return can_restart and is_over and not run.is_closed


def _resume_one(
    client: ControlClient,
    state_dir: Path,
    request: ResumeRequest,
    *,
    no_queue: bool,
    detach: bool,
    as_json: bool,
) -> None:
    job, checkpoint = request.job, request.checkpoint or None
    known = current_runs(client)
    run = known.run_named(job) if job else _newest_run(known, state_dir)
    require_one_whole_run(known, job)
    if run is not None and run.whole is not None and (job or checkpoint is None):
        if request != ResumeRequest(job=job) or no_queue:
            raise typer.BadParameter("a run with --on takes only --detach and --json")
        raise typer.Exit(resume_whole(client, state_dir, run, detach=detach, as_json=as_json))
    if run is not None and (job or checkpoint is None):
        _require_checkpoints(run)
        OwnWeightFiles(state_dir, run.id).require_usable_states()
    changes = checkpoint, request.epochs, request.steps, request.learning_rate, request.local_steps
    if run is None or run.is_closed or any(changes):
        if run is not None and not run.is_closed:
            print_stderr("note: the script does not follow this job; greedw export has its weights")
        if run is not None and job and run.id.startswith(job) and checkpoint is None:
            request = replace(request, job=run.job or job)
        call = SubmitResume(request, may_queue=not no_queue)
        submit_and_follow(client, call, detach=detach, as_json=as_json)
        return
    directory = RunDirectory.named(state_dir, run.id) if run.is_local else None
    if directory is not None and not directory.is_running():
        prepare_restart(client, directory)
    response = continue_training(client, known, run, directory, request, may_queue=not no_queue)
    attachment = None if directory is None else Attachment(directory, uses_stdout=not as_json)
    if attachment is None:
        print_stderr(f"To complete the script, run on {run.machine}: greedw run --attach {run.id}")
    else:
        attachment.restart(response.job, is_detached=detach)
    if detach:
        print_detached(response, as_json=as_json)
        return
    code = 0 if attachment is None else attachment.follow()
    if attachment is None or (as_json and code != Exit.INTERRUPTED):
        known = current_runs(client)
        if (after := known.run_named(run.id)) is None or after.own_steps is None:
            name = response.job if after is None else after.job or response.job
            reattach(client, choose_job(known.jobs, name), as_json=as_json)
        elif as_json:
            print_json({"schema": SCHEMA, "job": known.job_of(after), "run": after})
    raise typer.Exit(code)


def _require_checkpoints(run: RunStatus) -> None:
    """Raise DaemonError for a run whose state only its script can have saved."""
    if run.ranks is not None:
        reason, command = "its ranks run the script's own loop", "greedw run --ranks"
    elif run.is_undistributed:
        reason, command = "it cannot distribute that script", "greedw run"
    else:
        return
    raise DaemonError(
        f"greedw has no checkpoint of {run.id}, because {reason}",
        hint=f"start it again with {command}, and the script's own option to resume",
        exit_code=Exit.WRONG_USAGE,
    )


def prepare_restart(client: ControlClient, directory: RunDirectory) -> None:
    """Check the credentials, and give the workers the environment that the script will have."""
    record = directory.read()
    OwnWeightFiles(directory.state_dir, record.id).require_usable_states()
    require_credentials(record)
    if record.program and not keeps_interpreter(directory, record):
        send_interpreter(client, record.program, sys.executable)


def _newest_run(known: NodeDetails, state_dir: Path) -> RunStatus | None:
    """Return the newest run if it has trained last by itself, and otherwise the newest job's."""
    trained = (one for one in reversed(known.runs) if not one.has_ended_untrained)
    run = next((one for one in trained if one.is_local or not one.whole), None)
    if (
        run is not None
        and (run.own_steps or run.whole)
        and (run.is_undistributed or not run.is_closed)
    ):
        checkpoints = CheckpointStore(state_dir).list_checkpoints(on_damaged=lambda _, __: None)
        if all(one.manifest.written_s < run.started for one in checkpoints):
            return run
    return known.run_named(known.jobs[-1].id) if known.jobs else None


def continue_training(
    client: ControlClient,
    known: NodeDetails,
    run: RunStatus,
    directory: RunDirectory | None,
    request: ResumeRequest,
    *,
    may_queue: bool,
) -> SubmissionReply:
    """Start a job for the steps that a run lacks, if any. Return the response that names it."""
    job = known.job_of(run)
    if not run.needs_job or run.state is RunState.STARTING:
        if run.has_ended or run.state is RunState.INTERRUPTED:
            return SubmissionReply(run.job or run.id)
        raise DaemonError(
            f"the run {run.id} is {run.state} already",
            hint=f"to see its output on {run.machine}: greedw run --attach {run.id}",
            exit_code=Exit.REFUSED,
        )
    if job is not None and not job.state.has_ended:  # it has passed results that are lost
        client.send(calls.Stop(job.id, "the script needs results that are lost"))
    try:
        return submit(client, SubmitResume(replace(request, run=run.id), may_queue))
    except DaemonError as error:
        # A hosted script repeats the exclusions of its submission, and may stay alone too.
        is_placed = bool(request.without) and not (directory and directory.read().hosting)
        if directory and not is_placed and _continues_alone(directory, known, error):
            return SubmissionReply(run.job or run.id)
        if error.cause is not Cause.NO_CHECKPOINT:
            raise
        if directory is not None and restart_alone(directory):
            return SubmissionReply(run.job or run.id)
        submitted = b"" if directory is None else directory.read().request
        if not submitted:
            raise
    print_stderr(f"The run {run.id} has no stored state, so its job starts from the beginning.")
    again = JobRequest.parse(json.loads(submitted))
    earlier = () if request.all_members else again.without
    without = tuple(dict.fromkeys((*earlier, *request.without)))
    call = SubmitTraining(replace(again, without=without, is_repeated=True), may_queue)
    return submit(client, call, can_use_fastest=lambda: False)


def _continues_alone(directory: RunDirectory, known: NodeDetails, error: DaemonError) -> bool:
    """Prepare a restart without a job if the cluster cannot resume it, and return whether it may.

    A restart from the beginning releases the run's states, so no absent machine may have one.
    """
    record = directory.read()
    if not (record.survives_failures and record.recipe_summary):
        return False
    events: list[run_events.RunEvent] = [run_events.RestartedAlone()]
    if _has_local_state(directory):
        if known.hears_quorum and error.exit_code != Exit.UNREACHABLE:
            return False
        outcome = "for now, the script continues on this machine only"
    elif (
        error.cause is not Cause.NO_CHECKPOINT
        or record.request
        or unavailable_members(known.members)
    ):
        return False
    else:
        events.append(run_events.ResumePointDiscarded())
        outcome = "the script starts from the beginning"
    if (lock := directory.lock()) is None:
        return False
    try:
        directory.record(*events)
    finally:
        os.close(lock)
    print_stderr(f"warning: {outcome}, because its job cannot be resumed: {error}")
    return True


def _has_local_state(directory: RunDirectory) -> bool:
    """Return whether this machine has the weights of a run's resume point."""
    record = directory.read()
    if not record.resume_step or Path(os.fsdecode(record.resume_path), OWN_STATE).exists():
        return True
    # The settings are the first field of ``RecipeSummary``, whose module imports PyTorch.
    fields = msgspec.msgpack.decode(record.recipe_summary, type=list[msgspec.Raw])
    offset = unpack(bytes(fields[0]), ScriptSettings).result_offset
    files = ScriptFiles(directory.state_dir, record.id, offset)
    return record.resume_step in LocalStates(directory.state_dir, files, record.job).steps()
