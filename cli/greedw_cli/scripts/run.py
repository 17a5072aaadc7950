"""``greedw run``: start a script in the background, and show its output."""

import contextlib
import os
import secrets
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final

import typer

from greedw_cli.console import print_stderr
from greedw_cli.daemon import StateDir, chosen_state_dir, connect, member_status
from greedw_cli.jobs.jobs import Fastest, Without
from greedw_cli.jobs.program_start import Extra, Variables
from greedw_cli.scripts.script_process import POLL_S, ScriptOutput, start_script
from greedw_cli.setup.local_daemon import is_running
from greedw_cli.slurm.allocation import JOB_VARIABLE, Task, run_with_srun
from greedw_cli.slurm.tasks import run_task
from greedw_daemon.runs.directory import RunDirectory, RunRecord
from greedw_p2p.errors import DaemonError, Exit

_ATTACH_BYTES: Final = 4096
"""Size of the earlier output that ``--attach`` shows."""


def run(
    context: typer.Context,
    command: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SCRIPT [ARGUMENTS]...",
            show_default=False,
            help="The script and its own arguments, as after python. greedw's options come first.",
        ),
    ] = None,
    *,
    attach: Annotated[
        str | None,
        typer.Option(
            metavar="JOB",
            show_default=False,
            help="Show the output of an earlier run. If its script has died, restart the script.",
        ),
    ] = None,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="In a Slurm job: continue the run that an ended job has saved, if there is one.",
        ),
    ] = False,
    keep_every: Annotated[
        int,
        typer.Option(
            metavar="STEPS",
            min=0,
            show_default=False,
            help="Also load the weights at this interval, for a callback that uses them.",
        ),
    ] = 0,
    micro_batch: Annotated[
        int | None,
        typer.Option(
            min=1,
            show_default=False,
            help=(
                "Split each batch into parts of this size, even if that changes the result, as it "
                "does with batch normalization."
            ),
        ),
    ] = None,
    fastest: Fastest = False,
    local_steps: Annotated[
        int | None,
        typer.Option(min=1, hidden=True, help="For tests: --fastest with this many local steps."),
    ] = None,
    together: Annotated[
        bool,
        typer.Option(
            "--together",
            help="Always train data-parallel, even if single-node mode would be faster.",
        ),
    ] = False,
    without: Without = None,
    extra: Extra = None,
    variables: Variables = None,
    state_dir: StateDir = None,
) -> None:
    """Run a training script as python would, with the cluster computing its steps.

    The script may use transformers.Trainer, Lightning's Trainer.fit, or greedw.train. It keeps
    running after Ctrl-C or a closed terminal; greedw stop ends it. In a Slurm job, the job's tasks
    form a temporary cluster.
    """
    directory = chosen_state_dir(context, state_dir)
    fastest = fastest or local_steps is not None
    if attach is not None:
        options = resume, keep_every, micro_batch, fastest, together, without, extra, variables
        if command or any(options):
            raise typer.BadParameter("takes no script and no other option", param_hint="--attach")
        raise typer.Exit(_attach(RunDirectory.of_job(directory, attach)))
    if not command or not Path(command[0]).is_file():
        problem = f"{command[0]} is not a file" if command else "name a Python file"
        raise typer.BadParameter(problem, param_hint="SCRIPT")
    record = RunRecord(
        os.getcwdb(),
        tuple(map(os.fsencode, command)),
        secrets.randbits(31),
        tuple(os.fsencode(path.absolute()) for path in extra or ()),
        tuple(map(os.fsencode, variables or ())),
        keep_every,
        micro_batch,
        together,
        tuple(without or ()),
        fastest=fastest,
        local_steps=local_steps,
    )
    if JOB_VARIABLE in os.environ and state_dir is None and not isinstance(context.obj, Path):
        task = Task.from_environment()
        if (task is not None and task.tasks > 1) or not is_running(directory):
            raise typer.Exit(run_task(task or run_with_srun(), record, resume=resume))
    if resume:
        raise typer.BadParameter("applies only to Slurm jobs; see --attach", param_hint="--resume")
    member_status(connect(context, state_dir))
    created = RunDirectory.create(directory, record)
    raise typer.Exit(_show(created, start_script(created), (0, 0)))


run.context_settings = {"allow_interspersed_args": False}  # type: ignore[attr-defined]


def _attach(directory: RunDirectory) -> int:
    sizes = [path.stat().st_size if path.exists() else 0 for path in directory.outputs]
    record, process = directory.read(), None
    if record.exit_code is None and not directory.is_running():
        script = shlex.join(map(os.fsdecode, record.command))
        print_stderr(f"Restarting {script}, which continues after step {record.resume_step:,}.")
        process = start_script(directory)
    shown = 0 if process else _ATTACH_BYTES
    return _show(directory, process, (max(sizes[0] - shown, 0), max(sizes[1] - shown, 0)))


def _show(
    directory: RunDirectory, process: subprocess.Popen[bytes] | None, offsets: tuple[int, int]
) -> int:
    """Copy the script's output until it ends, and return its exit code."""
    is_alive: Callable[[], bool] = (
        directory.is_running if process is None else lambda: process.poll() is None
    )
    try:
        with ScriptOutput(directory, offsets) as output:
            has_ended = False
            while not has_ended:
                has_ended = not is_alive()
                output.copy_to((sys.stdout.buffer, sys.stderr.buffer))
                time.sleep(0 if has_ended else POLL_S)
    except KeyboardInterrupt:
        return _detach(directory, process)
    record = directory.read()
    if record.exit_code is not None:
        return record.exit_code
    cause = "" if process is None else f" with status {process.returncode}"
    raise DaemonError(
        f"the script's process has ended{cause} before the script was complete",
        hint=record.job
        and f"the job continues. greedw run --attach {record.job} restarts the script, and "
        f"greedw stop {record.job} ends the job",
    )


def _detach(directory: RunDirectory, process: subprocess.Popen[bytes] | None) -> int:
    """Leave the script running if it has a job, and otherwise interrupt it."""
    if job := directory.read().job:
        print_stderr(
            f"\nThe script and its job continue. To see its output: greedw run --attach {job}. "
            f"To end both: greedw stop {job}"
        )
    elif process is not None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
        print_stderr("\nThe script is canceled. If its job had just started, greedw jobs shows it.")
    return Exit.INTERRUPTED
