"""The ``jobs`` command, and submitting and following a job."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Final

import msgspec
import typer
from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.console import make_console, print_json, print_line, print_stderr
from greedw_cli.daemon import AsJson, StateDir, chosen_state_dir, connect, read_status
from greedw_cli.jobs.credentials import with_credentials
from greedw_cli.jobs.job_choice import choose_job, require_one_whole_run
from greedw_cli.jobs.job_table import job_lines
from greedw_cli.jobs.job_text import (
    RANKING,
    loss_text,
    reports_only_loss,
    scores_text,
    terms_of,
)
from greedw_cli.jobs.member_notices import print_submission_warning
from greedw_cli.jobs.mode_text import choice_lines
from greedw_cli.jobs.progress import Reporter, follow
from greedw_cli.jobs.run_entries import trains_without_job, with_run_entries
from greedw_cli.jobs.run_rows import count_text, print_table, run_rows
from greedw_cli.jobs.run_text import queue_note, run_lines, run_note
from greedw_cli.jobs.run_waits import await_runs, awaited_by_default
from greedw_cli.jobs.throughput import ThroughputMeter
from greedw_cli.jobs.time_text import job_comparison_text
from greedw_cli.lazy_commands import LazyCommand, LazyGroup
from greedw_cli.status_details import JobDetails, NodeDetails
from greedw_daemon.checkpoints.own_weights import list_own_weights
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.job_calls import SubmitPageRank, SubmitResume, SubmitTraining
from greedw_daemon.jobs.replies import ResumeReply, SubmissionReply
from greedw_daemon.runs.status import RunStatus
from greedw_daemon.runs.termination import STOP_S_MAX
from greedw_daemon.system.clock import process_age_s
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import DaemonError, Exit

PREPARE_TIMEOUT_S: Final = 300.0
"""Timeout of a submission: every member first loads the data and may compile kernels."""

STOP_TIMEOUT_S: Final = STOP_S_MAX + 25.0
"""Timeout of a stop, which waits for the current round, or for a script on another machine."""

SCHEMA: Final = 1
_RUN_POLL_S: Final = 0.5

_EPOCHS: Final = typer.Option(ge=1, le=1_000_000, description="Passes over the data.")
_BATCH: Final = typer.Option(
    ge=1, le=2**31 - 1, description="Global batch size: samples per round, across all nodes."
)
_SEED: Final = typer.Option(
    ge=0, le=2**62 - 1, description="Seed for the initial parameters and the sample order."
)
Epochs = Annotated[int, _EPOCHS]
Batch = Annotated[int, _BATCH]
Seed = Annotated[int, _SEED]
_JobCall = SubmitTraining | SubmitPageRank | SubmitResume
ExtraResults = Callable[[JobDetails], tuple[dict[str, Any], list[str]]]
"""Callback that returns extra output for a finished job: ``--json`` fields and text lines."""

Without = Annotated[
    list[str] | None,
    typer.Option(
        "--without",
        metavar="NODE",
        show_default=False,
        description="Exclude a machine from this job; may be repeated.",
    ),
]
Detach = Annotated[
    bool, typer.Option("--detach", description="Print the job's id and return immediately.")
]
Fastest = Annotated[
    bool,
    typer.Option(
        "--fastest",
        description=(
            "Allow methods that save time on slow links, such as compressed gradients. The job "
            "takes the same steps, and aims at a final loss within about 2 % of one machine's."
        ),
    ),
]
NoQueue = Annotated[
    bool,
    typer.Option(
        "--no-queue", description="Fail with exit code 5 instead of waiting behind other jobs."
    ),
]


def jobs(
    context: typer.Context,
    job: Annotated[
        str | None,
        typer.Argument(
            metavar="JOB",
            show_default=False,
            description=(
                "Show the details of this job or run: its id, or a prefix of it. On a terminal, a "
                "running job is followed until it ends."
            ),
        ),
    ] = None,
    *,
    follow_it: Annotated[
        bool | None,
        typer.Option(
            "--follow/--no-follow",
            show_default=False,
            description=(
                "Wait until the job or run ends, and fail unless it has finished. Without JOB, "
                "follow the running job, or else wait for all runs of this machine."
            ),
        ),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """List the jobs, and then the runs with the open ones first; or show one: greedw jobs JOB.

    The loss is the mean over about an epoch.
    """
    if context.invoked_subcommand is not None:
        return
    client = connect(context, state_dir)
    node = read_status(client)
    directory = chosen_state_dir(context, state_dir).expanduser()
    known = with_run_entries(node, list_own_weights(directory))
    listed, runs = known.jobs, known.runs
    if job is not None:
        require_one_whole_run(known, job)
        runs = tuple(filter(None, [known.run_named(job)]))
        job = next((run.job for run in runs if run.job and run.id.startswith(job)), job)
    if follow_it and (awaited := _awaited_runs(node, runs, is_named=job is not None)):
        await_runs(client, {run.id for run in awaited}, as_json=as_json)
        return
    if follow_it:
        _follow_entry(client, directory, choose_job(listed, job), as_json=as_json)
        return
    if job is not None and runs and runs[0].job is None:
        listed = ()
    elif job is not None:
        chosen = choose_job(listed, job)
        follows_by_default = follow_it is None and not as_json and sys.stdout.isatty()
        if follows_by_default and not chosen.state.has_ended:
            _follow_entry(client, directory, chosen, as_json=False)
            return
        listed = (chosen,)
    if as_json:
        print_json({"schema": SCHEMA, "jobs": listed, "runs": runs})
    elif job is None:
        _print_all(node)
    elif listed:
        for line in job_lines(listed, runs):
            print_line(line)
    else:
        _print_run(node, runs[0])


def _awaited_runs(
    node: NodeDetails, runs: Sequence[RunStatus], *, is_named: bool
) -> list[RunStatus]:
    """Return the runs for which ``--follow`` waits; none if it follows a job."""
    if is_named:
        return [run for run in runs if run.job is None]
    if any(not job.state.has_ended for job in node.jobs):
        return []
    awaited = awaited_by_default(node)
    # A single script that trains alone has an entry among the jobs, with its own JSON.
    return [] if len(awaited) == 1 and trains_without_job(node, awaited[0]) else awaited


def _print_all(node: NodeDetails) -> None:
    names = {run.id for run in node.runs}
    listed = [job for job in node.jobs if (job.run or job.id) not in names]
    if not (listed or node.runs):
        print_line("No job has been started here. Next: greedw run SCRIPT")
    for line in job_lines(listed) if listed else ():
        print_line(line)
    if listed and node.runs:
        print_line("")
    if node.runs:
        print_table(run_rows(node, node.runs))
        print_line(f"Runs: {count_text(node.runs)}")
        print_line("greedw jobs RUN has the details of one.")


def _print_run(node: NodeDetails, run: RunStatus) -> None:
    print_table([row._replace(notes=()) for row in run_rows(node, [run])])
    for line in run_lines(run):
        print_line(f"  {line}")


def _follow_entry(
    client: ControlClient, directory: Path, job: JobDetails, *, as_json: bool
) -> None:
    """Follow an entry of the list. A run's entry is watched until it ends or a job takes over."""
    note = ""
    while job.run is not None:
        node = read_status(client)
        if (run := node.run_named(job.run)) is None:
            break
        is_alone = trains_without_job(node, run)
        if note or is_alone:
            known = with_run_entries(node, list_own_weights(directory))
            job = known.continuation_of(run.id) or known.job_of(run) or job
        # A script stops its queued job shortly before it begins its own steps.
        is_undecided = job.state is JobStage.QUEUED or (
            bool(note)
            and job.state in {JobStage.PREPARING, JobStage.STOPPED}
            and job.round == job.first_round
        )
        if not is_alone and (
            run.has_ended or run.state is RunState.INTERRUPTED or not is_undecided
        ):
            break
        if is_alone and job.state.has_ended:
            _report_run_end(job, run, as_json=as_json)
            return
        if note != (note := f"{run.id}: {run_note(run) or run.state}"):
            print_stderr(note)
        try:
            time.sleep(_RUN_POLL_S)
        except KeyboardInterrupt:
            _print_still_running(job.id)
            raise typer.Exit(Exit.INTERRUPTED) from None
    reattach(client, job, as_json=as_json)


def _report_run_end(job: JobDetails, run: RunStatus, *, as_json: bool) -> None:
    if as_json:
        print_json({"schema": SCHEMA, "job": msgspec.to_builtins(job)})
    if job.state is not JobStage.FINISHED:
        step = "" if run.is_undistributed else f" after step {job.round:,}"
        raise DaemonError(f"the run {run.id} is {run.state}{step}", hint=run_note(run))
    if not as_json:
        steps = "" if run.is_undistributed else f": {formatting.plural(job.round, 'step')}"
        print_line(f"Trained{steps}. {run_note(run)}".rstrip())


def reattach(client: ControlClient, job: JobDetails, *, as_json: bool) -> None:
    """Follow a job that has been submitted before, and report its end."""
    try:
        _follow_and_report(client, job.id, time.monotonic(), as_json=as_json, embedded=False)
    except KeyboardInterrupt:
        _print_still_running(job.id)
        raise typer.Exit(Exit.INTERRUPTED) from None


def submit(
    client: ControlClient, call: _JobCall, can_use_fastest: Callable[[], bool] = lambda: True
) -> SubmissionReply:
    """Submit a job, print the daemon's notes and warnings, and return its reply.

    ``can_use_fastest`` returns whether ``--fastest`` may be recommended.
    """
    reply = with_credentials(client, lambda: client.send(call))
    if reply.fastest_speedup and not can_use_fastest():
        reply = replace(reply, fastest_speedup=None)
    return _report_submission(client, call, reply)


def submit_and_follow(
    client: ControlClient,
    call: _JobCall,
    *,
    detach: bool,
    as_json: bool,
    embedded: bool = False,
    extra_results: ExtraResults | None = None,
) -> None:
    """Submit a job and, unless ``detach``, follow it until it ends."""
    start_s = time.monotonic()  # some rounds may run before the daemon responds
    reply = None
    try:
        reply = with_credentials(client, lambda: client.send(call))
        reply = _report_submission(client, call, reply)
        if detach:
            print_detached(reply, as_json=as_json)
        else:
            _follow_and_report(
                client,
                reply.job,
                start_s,
                as_json=as_json,
                embedded=embedded,
                is_submitter=True,
                extra_results=extra_results,
            )
    except KeyboardInterrupt:
        if reply is None:
            print_stderr("The job is canceled, unless it had just started: see greedw jobs.")
        else:
            _print_still_running(reply.job)
        raise typer.Exit(Exit.INTERRUPTED) from None


def reply_lines(reply: SubmissionReply, *, is_auto: bool = False) -> list[str]:
    """Describe a new job's data, its checkpoint, and the chosen or recommended mode.

    ``is_auto`` is whether the user has given ``--local-steps auto``.
    """
    lines = list(reply.data_description)
    if isinstance(reply, ResumeReply):
        age_s = max(0, int(time.time() - reply.checkpoint_written_s))
        lines.append(
            f"{reply.job} resumes {reply.resumed_from} after round {reply.round:,} of "
            f"{reply.rounds:,}, from a checkpoint written {formatting.ago(age_s * 1000)}."
        )
        lines += [f"warning: {warning}" for warning in reply.warnings]
    if reply.mode_choice is not None:
        lines += choice_lines(reply.mode_choice, is_auto=is_auto)
    elif speedup := reply.fastest_speedup:
        lines.append(
            f"With --fastest, this job would take its steps about {speedup:.1f} times as fast."
        )
    return lines


def _report_submission(
    client: ControlClient, call: _JobCall, reply: SubmissionReply
) -> SubmissionReply:
    """Print the notes and warnings about a new job, and add its queue position to the reply."""
    is_auto = isinstance(call, SubmitTraining) and call.request.local_steps == 0
    for line in reply_lines(reply, is_auto=is_auto):
        print_stderr(line)
    try:
        known = read_status(client)
    except DaemonError:  # the job is running even if this call fails
        return reply
    job = next((job for job in known.jobs if job.id == reply.job), None)
    if job is None:
        return reply
    if job.position is not None:
        ahead = queue_note(known, job.id) or "It starts when the jobs before it have ended."
        print_stderr(f"The job {job.id} is queued at position {job.position}. {ahead}")
    if not isinstance(call, SubmitPageRank) and (note := steps_note(job, call.request.steps)):
        print_stderr(f"note: {note}")
    skip_warnings = {skip.text for skip in job.skips}  # printed while the job is followed
    has_script = isinstance(call, SubmitResume) and call.request.run is not None
    for warning in () if has_script else job.warnings:  # a restarted script prints them itself
        if warning not in skip_warnings:
            print_submission_warning(warning)
    return replace(reply, position=job.position)


def _print_still_running(job_id: str) -> None:
    print_stderr(f"The job {job_id} continues in the background.")
    print_stderr(f"To follow it again: greedw jobs {job_id}")
    print_stderr(f"To stop it: greedw stop {job_id}")


def print_detached(reply: SubmissionReply, *, as_json: bool) -> None:
    """Print the id of a job that the command does not follow."""
    if as_json:
        print_json(reply_json(replace(reply, data_description=(), fastest_speedup=None)))
        return
    state = JobStage.RUNNING if reply.position is None else JobStage.QUEUED
    print_stderr(f"The job is {state}; greedw jobs {reply.job} shows its progress.")
    print_line(reply.job)


def _follow_and_report(
    client: ControlClient,
    job_id: str,
    start_s: float,
    *,
    as_json: bool,
    embedded: bool,
    is_submitter: bool = False,
    extra_results: ExtraResults | None = None,
) -> None:
    console = make_console(stderr=as_json)
    with Reporter(console) as reporter:
        job = follow(client, job_id, reporter, ThroughputMeter())
    elapsed_s = time.monotonic() - max(start_s, reporter.queued_until_s)
    if (timing := job.timing) is not None:
        elapsed_s = timing.seconds
        if is_submitter:  # the daemon has not seen this command's start
            elapsed_s = max(elapsed_s, process_age_s(os.getpid()) - timing.queued_seconds)
        if (budget := timing.budget) is not None:
            budget = replace(budget, start_up=budget.start_up + elapsed_s - timing.seconds)
        job = replace(job, timing=replace(timing, seconds=elapsed_s, budget=budget))
    fields, lines = (
        extra_results(job)
        if extra_results is not None and job.state is JobStage.FINISHED
        else ({}, [])
    )
    if as_json:
        print_json({"schema": SCHEMA, "job": msgspec.to_builtins(job)} | fields)
    elif job.state is JobStage.FINISHED:
        console.print(result_sentence(job, elapsed_s, embedded=embedded))
        if job.learning_warning:
            console.print(job.learning_warning, soft_wrap=True)
        for line in lines:
            print_line(line)
    if job.save_error:
        print_stderr(f"warning: the result was not saved on this machine: {job.save_error}")
    if job.handing_over:
        print_stderr(
            "The result is on this machine. The others are still receiving it: see greedw jobs."
        )
    if comparison := job_comparison_text(job):
        print_stderr(comparison)
    if job.state is JobStage.FAILED:
        raise DaemonError(
            f"the job {job_id} failed: {job.reason or 'no reason was given'}",
            hint=_failure_hint(job),
        )
    if job.state is JobStage.PAUSED:
        raise DaemonError(f"the job {job_id} is paused after round {job.round:,}: {job.reason}")
    if job.state is JobStage.INTERRUPTED:
        raise DaemonError(
            f"the job {job_id} was interrupted after round {job.round:,}; no machine is continuing "
            "it",
            hint=f"resume from the last checkpoint: greedw resume {job_id}",
        )
    if job.state is JobStage.STOPPED:
        reason = f": {job.reason}" if job.reason else ""
        raise DaemonError(f"the job {job_id} was stopped after round {job.round:,}{reason}")


def _failure_hint(job: JobDetails) -> str:
    """Return the hint for a failed job. A resumed job keeps its original program."""
    if job.round == job.first_round and job.kind != PROGRAM:
        return "once that is fixed, submit the job again"
    resume_hint = f"resume from the last checkpoint: greedw resume {job.id}"
    if job.kind != PROGRAM:
        return f"once that is fixed, {resume_hint}"
    fix = "fix the program and start it again: greedw train FILE"
    return f"{fix}; or if a machine was at fault, {resume_hint}"


def steps_note(job: JobDetails, requested: int | None) -> str:
    """Explain why a job has more steps than ``--steps``; return "" if it does not."""
    if requested is None or job.steps <= requested:
        return ""
    return f"--steps {requested} is rounded up to {job.steps:,}, a whole number of rounds"


def result_sentence(job: JobDetails, seconds: float, *, embedded: bool) -> str:
    """Return a sentence with a finished job's result.

    ``embedded`` is true if the job trained on the embedded digits, which have no official test set.
    """
    if terms_of(job.kind) is RANKING:
        rounds = formatting.plural(job.round, "round")
        if job.round == job.rounds:
            rounds = f"reached the limit of {rounds}"
        return f"Done: {loss_text(job)}, {rounds}, {seconds:.1f} s."
    if job.run is not None:
        return (
            f"Trained: {loss_text(job)}, {seconds:.1f} s. The script evaluates and saves on its "
            f"machine: greedw run --attach {job.run}"
        )
    samples = f"{job.held_out:,} held-out samples"
    if embedded:
        samples = f"{job.held_out:,} held-out digits (not the official test set)"
    if job.held_out_skipped:
        # The accuracy counts all samples; only the loss omits some.
        loss_samples = f"{job.held_out - job.held_out_skipped:,} of {samples}"
        samples = loss_samples if reports_only_loss(job) else f"{samples} (loss on {loss_samples})"
    rounds = formatting.plural(job.round - job.first_round, "round")
    if job.skipped_rounds:
        rounds = f"{rounds} ({job.skipped_rounds:,} skipped)"
    return f"Done: {scores_text(job)} on {samples}, {rounds}, {seconds:.1f} s."


# ``greedw jobs [JOB] [--follow]`` lists or follows; ``greedw jobs audit [JOB]`` is a subcommand.
class JobsGroup(LazyGroup):
    """A group whose first argument is a job id, unless it names a subcommand."""

    lazy_commands = MappingProxyType({"audit": LazyCommand("jobs.audit:audit")})

    # The context class varies by typer version.
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401
        """Parse the arguments; a first argument that names a subcommand is not a job id."""
        if args and args[0] in self.commands:
            return super().parse_args(ctx, ["", *args])
        ctx.allow_interspersed_args = True  # options may follow the job id
        return super().parse_args(ctx, args)

    def get_params(self, ctx: Any) -> list[Any]:  # noqa: ANN401
        """Return the group's parameters; none when building a subcommand's usage line."""
        return super().get_params(ctx) if ctx.command is self else []


group = typer.Typer(cls=JobsGroup, invoke_without_command=True)
group.callback()(jobs)
