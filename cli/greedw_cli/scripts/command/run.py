"""``greedw run``: start a script in the background, and show its output."""

# Only recent releases of typer have the successors of an option's ``min`` and ``max``.
# pyright: reportDeprecated=false

import json
import os
from pathlib import Path
from typing import Annotated, Final, cast

import typer
from msgspec.structs import replace

from greedw_cli.console import print_line
from greedw_cli.daemon import StateDir, chosen_state_dir, connect
from greedw_cli.jobs.job_choice import current_runs, require_one_whole_run
from greedw_cli.jobs.member_notices import MemberNotices
from greedw_cli.jobs.option_flags import FLAGS, SHARED_TRAINING_PANEL, Value, with_job_options
from greedw_cli.jobs.program_start import Extra, Variables
from greedw_cli.scripts.command.attachment import Attachment
from greedw_cli.scripts.command.rank_options import MaxRestarts, MinRanks, Ranks, rank_launch
from greedw_cli.scripts.command.start import configured_interpreter, new_record, start_run
from greedw_cli.scripts.command.whole.commands import attach_whole, run_whole
from greedw_cli.scripts.command.whole.options import last_host, with_training
from greedw_cli.scripts.command.whole.packing import WholeRunOptions
from greedw_cli.scripts.user_command import check_command_size
from greedw_cli.setup.local_daemon import is_running
from greedw_cli.slurm.allocation import JOB_VARIABLE, Task, run_with_srun
from greedw_cli.slurm.tasks import run_task
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.whole_runs.directories import RUN_MARK, sent_run_ids
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.errors import DaemonError, Exit

_WHOLE_PANEL: Final = "On other machines"


@with_job_options(after="keep_every", for_script=True)
def run(
    context: typer.Context,
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="COMMAND [ARGUMENTS]...",
            show_default=False,
            description=(
                "A Python file, a notebook, -m MODULE, or a command that starts Python, with its "
                "own arguments. greedw's options come first."
            ),
        ),
    ] = None,
    *,
    is_module: Annotated[
        bool, typer.Option("-m", description="The command names a module, as with python -m.")
    ] = False,
    on: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME|any|NAME,...",
            show_default=False,
            rich_help_panel=_WHOLE_PANEL,
            description=(
                "Run the whole command on that machine, or with any in the shortest queue, in a "
                "copy of this project. Any script works, and its files come back. With several "
                "names or with --ranks, run one training on these machines together; its script "
                "runs on the first one."
            ),
        ),
    ] = None,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach",
            description="Print the run's id, and return once the run has started or is queued.",
        ),
    ] = False,
    ranks: Ranks = None,
    min_ranks: MinRanks = 0,
    max_restarts: MaxRestarts = 0,
    attach: Annotated[
        str | None,
        typer.Option(
            metavar="RUN",
            show_default=False,
            description=(
                "Show the output of an earlier run, given its id or a prefix. A file or a pipe "
                "gets all of it. If its script has died, restart the script as it was submitted."
            ),
        ),
    ] = None,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            description="In a Slurm job: continue the run that an ended job has saved, if there "
            "is one.",
        ),
    ] = False,
    keep_every: Annotated[
        int,
        typer.Option(
            metavar="STEPS",
            ge=0,
            show_default=False,
            rich_help_panel=SHARED_TRAINING_PANEL,
            description="Also load the weights at this interval, for a callback that uses them.",
        ),
    ] = 0,
    ignore_checks: Annotated[
        bool,
        typer.Option(
            "--ignore-checks",
            rich_help_panel=SHARED_TRAINING_PANEL,
            description=(
                "Train with a warning if a machine's first weights, loss or gradient differ from "
                "the script's own. Also use machines that see the project and lack Landlock."
            ),
        ),
    ] = False,
    local_steps: Annotated[
        int | None,
        typer.Option(
            ge=1, hidden=True, description="For tests: --fastest with this many local steps."
        ),
    ] = None,
    extra: Extra = None,
    variables: Variables = None,
    state_dir: StateDir = None,
    **options: Value | None,
) -> None:
    """Run any command on another machine, or share one training among several.

    With --on NAME or --on any, one machine runs the whole command. Without --on, the machines share
    the steps of a script that uses transformers.Trainer, Lightning's Trainer.fit, or greedw.train.
    With --ranks, it may be a data-parallel script for torchrun. With --on NAME,NAME, only the named
    machines share the training.

    A run continues after one Ctrl-C or a closed terminal. A second Ctrl-C within three seconds
    interrupts it, and greedw stop ends it. In a Slurm job, the job's tasks form a temporary
    cluster.
    """
    directory = chosen_state_dir(context, state_dir)
    if Path(os.environ.get(RUN_MARK, "")).is_relative_to(directory.resolve()):
        raise DaemonError(
            "greedw run would wait for the run with --on that contains it",
            hint="use python in that command, or run the command itself without greedw",
            exit_code=Exit.WRONG_USAGE,
        )
    given = ((FLAGS[name.replace("_", "-")], value) for name, value in options.items())
    checked = {f.field: f.checked(v, f"--{f.name}") for f, v in given if v is not None and v != []}
    if local_steps is not None:
        checked |= {"fastest": True, "local_steps": local_steps}
    own = {"resume": resume, "keep_every": keep_every, "ignore_checks": ignore_checks}
    rank_flags = ranks, min_ranks, max_restarts
    if attach is not None:
        if any(
            (command, is_module, on, detach, extra, variables, checked, *own.values(), *rank_flags)
        ):
            raise typer.BadParameter("takes no script and no other option", param_hint="--attach")
        raise typer.Exit(_attach(connect(context, state_dir), directory, attach))
    words = ["-m"] * is_module + (command or [])
    check_command_size(words)
    in_slurm = (
        JOB_VARIABLE in os.environ and state_dir is None and not isinstance(context.obj, Path)
    )
    if on:
        without = tuple(cast("list[str]", checked.pop("without", [])))
        sent = extra or (), variables or ()
        whole = WholeRunOptions(last_host(on), without, *sent, max_restarts, detach, words)
        words, whole = with_training(whole, checked, own | {"ranks": ranks, "min_ranks": min_ranks})
        if in_slurm and not is_running(directory):
            raise typer.BadParameter("does not apply in a Slurm job; use srun", param_hint="--on")
        client = connect(context, state_dir)
        raise typer.Exit(
            run_whole(client, directory, words, configured_interpreter(directory), whole)
        )
    launch = rank_launch(words, *rank_flags, checked | own)
    record = replace(
        new_record(launch.words, directory, extra or (), (*launch.variables, *(variables or ()))),
        keep_every=keep_every,
        options=json.dumps(checked).encode(),
        ignores_checks=ignore_checks,
        ranks=launch.options,
    )
    if in_slurm:
        task = Task.from_environment()
        if (task is not None and task.tasks > 1) or not is_running(directory):
            if detach:
                rule = "does not apply in a Slurm job, whose cluster ends with this command"
                raise typer.BadParameter(rule, param_hint="--detach")
            raise typer.Exit(run_task(task or run_with_srun(), record, resume=resume))
    if resume:
        raise typer.BadParameter("applies only to Slurm jobs; see --attach", param_hint="--resume")
    attachment = start_run(connect(context, state_dir), directory, record, is_detached=detach)
    if not detach:
        raise typer.Exit(attachment.follow())
    if code := attachment.wait_until_accepted():
        raise typer.Exit(code)
    print_line(record.id)


run.context_settings = {"allow_interspersed_args": False}  # type: ignore[attr-defined]


def _attach(client: ControlClient, state_dir: Path, given: str) -> int:
    run = job = None
    try:
        run = (known := current_runs(client)).run_named(given)
        job = None if run is None else known.job_of(run)
    except DaemonError:  # a restarted script waits for the daemon
        if any(name.startswith(given) for name in sent_run_ids(state_dir)):
            raise
    else:
        require_one_whole_run(known, given)
    if run is not None and not run.is_local:
        raise DaemonError(
            f"the {'output' if run.whole else 'script'} of {run.id} is on {run.machine}",
            hint=f"run there: greedw run --attach {run.id}",
            exit_code=Exit.WRONG_USAGE,
        )
    if run is not None and run.whole is not None:
        return attach_whole(client, state_dir, run)
    directory = RunDirectory.named(state_dir, given if run is None else run.id)
    if (
        run is not None
        and run.state is RunState.INTERRUPTED
        and not (run.job or directory.read().job)
    ):
        raise DaemonError(
            f"the run {run.id} was interrupted before its job had started",
            hint=f"to start it: greedw resume {run.id}",
        )
    state = directory.state() if run is None else run.state
    has_steps = state is RunState.STOPPED and run is not None and not run.needs_job
    attachment = Attachment(directory)
    if (state is RunState.INTERRUPTED or has_steps) and not directory.is_closed():
        attachment.restart(None if run is None else run.job)
        attachment.note_omission()
    elif attachment.skip_earlier_output() and job is not None:
        MemberNotices().print_mode(job)
    return attachment.follow()
