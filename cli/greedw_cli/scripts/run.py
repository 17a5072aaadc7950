"""``greedw run``: start a script in the background, and show its output."""

import contextlib
import os
import secrets
import shlex
import shutil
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
from greedw_cli.jobs.jobs import Without
from greedw_cli.jobs.program_start import Extra, Variables
from greedw_cli.scripts.run_directory import RunDirectory, RunRecord
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.worker.hosting.process import PYTHON_VARIABLES
from greedw_p2p.errors import DaemonError, Exit

_MODULE: Final = "greedw_cli.scripts.user_process"
_POLL_S: Final = 0.05
_ATTACH_BYTES: Final = 4096
"""Size of the earlier output that ``--attach`` shows."""

_READ_BYTES: Final = 2**20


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
    running after Ctrl-C or a closed terminal; greedw stop ends it.
    """
    directory = chosen_state_dir(context, state_dir)
    if attach is not None:
        if command or keep_every or micro_batch or together or without or extra or variables:
            raise typer.BadParameter("takes no script and no other option", param_hint="--attach")
        raise typer.Exit(_attach(RunDirectory.of_job(directory, attach)))
    if not command or not Path(command[0]).is_file():
        problem = f"{command[0]} is not a file" if command else "name a Python file"
        raise typer.BadParameter(problem, param_hint="SCRIPT")
    member_status(connect(context, state_dir))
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
    )
    created = RunDirectory.create(directory, record)
    raise typer.Exit(_show(created, _start(created), (0, 0)))


run.context_settings = {"allow_interspersed_args": False}  # type: ignore[attr-defined]


def _attach(directory: RunDirectory) -> int:
    sizes = [path.stat().st_size if path.exists() else 0 for path in directory.outputs]
    record, process = directory.read(), None
    if record.exit_code is None and not directory.is_running():
        script = shlex.join(map(os.fsdecode, record.command))
        print_stderr(f"Restarting {script}, which continues after step {record.resume_step:,}.")
        process = _start(directory)
    shown = 0 if process else _ATTACH_BYTES
    return _show(directory, process, (max(sizes[0] - shown, 0), max(sizes[1] - shown, 0)))


def _start(directory: RunDirectory) -> subprocess.Popen[bytes] | None:
    """Start the script in its own session. Return None if another command has just done so."""
    if (lock := directory.lock()) is None:
        return None
    options = {"state-dir": str(directory.state_dir)}
    interpreter = read_settings(collect_raw_settings(options)).worker_resources.interpreter
    record = directory.read()
    given = dict(one.split(b"=", 1) for one in record.variables if b"=" in one) | record.environment
    decoded = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
    environment = os.environ | decoded | PYTHON_VARIABLES
    if sys.stderr.isatty():  # for progress bars, which write to a file
        columns = str(shutil.get_terminal_size().columns)
        environment = {
            "TTY_COMPATIBLE": "1",
            "COLUMNS": columns,
            "TQDM_NCOLS": columns,
        } | environment
    is_one_stream = os.path.sameopenfile(1, 2)
    try:
        with directory.outputs[0].open("ab") as stdout, directory.outputs[1].open("ab") as stderr:
            return subprocess.Popen(  # noqa: S603 - interpreter from the local settings
                [interpreter, "-P", "-m", _MODULE, directory.path],
                cwd=record.directory,
                env=environment,
                stdout=stdout,
                stderr=stdout if is_one_stream else stderr,
                pass_fds=(lock,),
                start_new_session=True,
            )
    except OSError as error:
        raise DaemonError(f"the script cannot be started: {error}") from error
    finally:
        os.close(lock)


def _show(
    directory: RunDirectory, process: subprocess.Popen[bytes] | None, offsets: tuple[int, int]
) -> int:
    """Copy the script's output until it ends, and return its exit code."""
    is_running: Callable[[], bool] = (
        directory.is_running if process is None else lambda: process.poll() is None
    )
    try:
        with directory.outputs[0].open("rb") as stdout, directory.outputs[1].open("rb") as stderr:
            stdout.seek(offsets[0])
            stderr.seek(offsets[1])
            has_ended = False
            while not has_ended:
                has_ended = not is_running()
                for source, target in ((stdout, sys.stdout.buffer), (stderr, sys.stderr.buffer)):
                    shutil.copyfileobj(source, target, _READ_BYTES)
                    target.flush()
                time.sleep(0 if has_ended else _POLL_S)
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
