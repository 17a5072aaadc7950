"""Starts the process of a script, and reads its output."""

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, Self

from greedw_cli.console import is_terminal, print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S
from greedw_cli.jobs.program_environment import interpreter_for
from greedw_cli.scripts.command.output_display import (
    Display,
    LogDisplay,
    TerminalDisplay,
    show_output,
)
from greedw_cli.scripts.command.whole.project_environment import find_candidates
from greedw_cli.scripts.interrupt_request import InterruptRequest
from greedw_cli.scripts.user_command import UserCommand, start_error
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs import run_events
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.record import RunRecord
from greedw_daemon.system.gpus import (
    GPUS_VARIABLE,
    installed_gpus,
    own_gpu,
    renumbered,
    visible_gpus,
)
from greedw_daemon.system.standard_input import has_input, substitute_input
from greedw_daemon.system.user_session import outliving_logout
from greedw_daemon.whole_runs.directories import SentFiles
from greedw_p2p.compute.programs.marked_lines import MARK_START, LineKind, accept_marks, marked
from greedw_p2p.compute.shipping.command_imports import CommandImports, own_search_path
from greedw_p2p.compute.shipping.project_files import marked_project
from greedw_p2p.compute.shipping.start_variables import (
    DEFAULT_HASH_SEED,
    HASH_SEED,
    with_start_variables,
)
from greedw_p2p.errors import DaemonError
from greedw_p2p.scripts.machine.offline import OFFLINE_VARIABLES

POLL_S: Final = 0.05
"""Interval at which a script's output is copied."""

_MODULE: Final = "greedw_cli.scripts.supervisor.main"
_READ_BYTES: Final = 2**20
_MESSAGE_BYTES: Final = 4096


def start_script(
    directory: RunDirectory, job: str = "", *, is_detached: bool = False
) -> subprocess.Popen[bytes] | None:
    """Start the script in its own session. Return None if it is running already.

    ``job`` is the job that a restarted script follows. A script that ``is_detached`` does not get
    this command's input, which belongs to the shell again when the command has returned.
    """
    if (lock := directory.lock()) is None:
        return None
    try:
        InterruptRequest(directory.path).take()  # it was meant for an earlier process
        directory.record_process(os.getpid())  # installing the packages may take minutes
        record = directory.read()
        interpreter = _interpreter(directory, record)
        command = [interpreter, "-P", "-m", _MODULE, str(directory.path)]
        directory.record(run_events.ScriptLaunched(job, os.fsencode(interpreter)))
        directory.set_stopped(is_stopped=False)
        with (
            directory.outputs[0].open("ab") as stdout,
            directory.outputs[1].open("ab") as stderr,
            # A command that attaches later can stand in for a terminal, but not for a file.
            substitute_input(had_input=has_input() and not os.isatty(0)) as no_input,
        ):
            messages = stdout if os.path.sameopenfile(1, 2) else stderr
            accept_marks(messages.fileno())
            if messages.tell():  # the earlier process may have died during a wait
                with suppress(OSError):
                    os.write(messages.fileno(), marked("", LineKind.STATUS))
            process = subprocess.Popen(  # noqa: S603 - interpreter from the local settings
                outliving_logout(command),
                cwd=record.directory,
                env=with_gpus(_environment(record), directory.state_dir, record),
                stdin=no_input if is_detached else None,
                stdout=stdout,
                stderr=messages,
                pass_fds=(lock,),
                start_new_session=True,
            )
        directory.record_process(process.pid)
    except OSError as error:
        raise start_error("script", error) from error
    finally:
        os.close(lock)
    return process


def keeps_interpreter(directory: RunDirectory, record: RunRecord) -> bool:
    """Return whether a restarted script has its earlier interpreter, and not this command's."""
    is_own = directory.state_dir.stat().st_uid == os.geteuid()
    has_trained = bool(record.job or record.resume_step or record.own_points)
    return has_trained and is_own and os.path.exists(record.interpreter)


def _interpreter(directory: RunDirectory, record: RunRecord) -> str:
    """Return the script's interpreter. A restart ignores later edits of its declared packages."""
    if keeps_interpreter(directory, record):
        return os.fsdecode(record.interpreter)
    if record.hosting is not None:  # the host has built this environment for the whole run
        return sys.executable
    script = Path(os.fsdecode(record.directory), UserCommand.of(record).file or "__main__.py")
    interpreter = interpreter_for(script, directory.state_dir)
    if interpreter == sys.executable:
        note_unused_environment(script)
    return interpreter


def _environment(record: RunRecord) -> dict[str, str]:
    given = dict(one.split(b"=", 1) for one in record.variables if b"=" in one) | record.environment
    given |= record.search_paths
    decoded = {os.fsdecode(name): os.fsdecode(value) for name, value in given.items()}
    if record.start_variables is None:
        shell = os.environ | {HASH_SEED: DEFAULT_HASH_SEED}
    else:  # a restart may come from another shell
        first = {name: os.fsdecode(value) for name, value in record.start_variables.items()}
        shell = with_start_variables(os.environ, first)
    environment = {"PYTHONUNBUFFERED": "1"} | shell | decoded
    if record.is_check:
        environment |= OFFLINE_VARIABLES
    if sys.stderr.isatty():  # for progress bars, which write to a file
        columns = str(shutil.get_terminal_size().columns)
        environment = {
            "TTY_COMPATIBLE": "1",
            "COLUMNS": columns,
            "TQDM_NCOLS": columns,
        } | environment
    return environment


def with_gpus(environment: Mapping[str, str], state_dir: Path, record: RunRecord) -> dict[str, str]:
    """Give a run one GPU, unless it needs several and may finish without a job."""
    may_stay_alone = record.survives_failures and record.prefers_own_steps
    if may_stay_alone and (count := len(visible_gpus(environment))) > 1:
        from greedw_cli.scripts.command.several_gpus import use_of_several_gpus  # noqa: PLC0415 - slow

        if place := use_of_several_gpus(record):
            print_stderr(
                f"note: the script sees all {count} GPUs, as under python, because of {place}. "
                f"Other runs may use them too. To give it one: {GPUS_VARIABLE}=0 greedw run ..."
            )
            return dict(environment)
    return with_one_gpu(environment, state_dir, is_rank=record.ranks is not None)


def with_one_gpu(
    environment: Mapping[str, str], state_dir: Path, *, is_rank: bool = False
) -> dict[str, str]:
    """Limit an environment to the first GPU that it lists, or else to the daemon's; with a note.

    Rank 0 always gets the daemon's GPU, because the other GPUs have their own ranks.
    """
    gpus = visible_gpus(environment)
    if is_rank and installed_gpus():
        own = _daemon_gpu(state_dir, environment)
        if GPUS_VARIABLE in environment and ",".join(gpus) != own:
            print_stderr(
                f"note: ranks use the GPUs of the daemons, whatever {GPUS_VARIABLE} is here. To "
                "leave one out: --without NAME"
            )
        return {**environment, GPUS_VARIABLE: own}
    if len(gpus) <= 1:
        return dict(environment)
    gpu = gpus[0]
    if GPUS_VARIABLE not in environment:
        with suppress(DaemonError):  # the script reports that when it submits its job
            gpu = _daemon_gpu(state_dir, environment) or gpu
    print_stderr(
        f"note: the script sees one of {len(gpus)} GPUs ({GPUS_VARIABLE}={gpu}), and the cluster "
        f"shares each of its batches. Under python, a batch size per device would count "
        f"{len(gpus)} times. If it needs them all: greedw run env "
        f"{GPUS_VARIABLE}={','.join(gpus)} python SCRIPT"
    )
    return {**environment, GPUS_VARIABLE: gpu}


def _daemon_gpu(state_dir: Path, environment: Mapping[str, str]) -> str:
    """Return the value of ``GPUS_VARIABLE`` that gives an environment the daemon's GPU."""
    client = ControlClient(state_dir, CALL_TIMEOUT_S, starting_s=0)
    variables = client.send(calls.GetEnvironment()).variables
    device = client.send(calls.GetSettings()).settings["device"]["value"]
    return renumbered(own_gpu(str(device), variables), variables, environment)


class ScriptOutput:
    """The open files of a script's standard output and standard error."""

    def __init__(self, directory: RunDirectory | SentFiles, offsets: tuple[int, int]) -> None:
        self._sources = [path.open("rb") for path in directory.outputs]
        for source, offset in zip(self._sources, offsets, strict=True):
            source.seek(_before_marked_line(source, offset))
        self._unfinished = [b"", b""]
        self._displays: dict[BinaryIO, Display] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the files, and release the terminal."""
        for source in self._sources:
            source.close()
        self.release()

    def release(self) -> None:
        """Remove a terminal's status line, so that this process can write there."""
        for display in self._displays.values():
            if isinstance(display, TerminalDisplay):
                display.release()

    def end_line(self) -> None:
        """Finish the script's open line on standard error, before this process writes there."""
        for target, display in self._displays.items():
            if os.path.sameopenfile(target.fileno(), 2):
                display.end_line()
                target.flush()

    def copy_to(self, targets: Sequence[BinaryIO]) -> None:
        """Copy the new output of the two streams."""
        for stream, (source, target) in enumerate(zip(self._sources, targets, strict=True)):
            while output := source.read(_READ_BYTES):
                output = self._unfinished[stream] + output
                self._unfinished[stream] = show_output(output, self._display_of(target))

    def copy_rest_to(self, targets: Sequence[BinaryIO]) -> None:
        """Copy all output of a script that has ended."""
        self.copy_to(targets)
        for rest, target in zip(self._unfinished, targets, strict=True):
            target.write(rest)
            target.flush()

    def _display_of(self, target: BinaryIO) -> Display:
        if target not in self._displays:
            self._displays[target] = self._find_display(target)
        return self._displays[target]

    def _find_display(self, target: BinaryIO) -> Display:
        if not is_terminal(target):
            return LogDisplay(target)
        for other, display in self._displays.items():
            if os.path.sameopenfile(other.fileno(), target.fileno()):
                return display
        return TerminalDisplay(target)


def _before_marked_line(source: BinaryIO, offset: int) -> int:
    """Move an offset that is inside one of greedw's lines to the start of that line."""
    first = max(offset - _MESSAGE_BYTES, 0)
    before = os.pread(source.fileno(), offset - first + len(MARK_START), first)
    mark = before.rfind(MARK_START)
    return offset if mark < 0 or b"\n" in before[mark : offset - first] else first + mark


def note_unused_environment(script: Path) -> None:
    """Name the project's environment, if this process's lacks imports of the script."""
    project = marked_project(Path.cwd()) or Path.cwd()
    chosen = find_candidates((), sys.executable, project, None).chosen
    if not chosen or chosen[0] == sys.executable:
        return
    if CommandImports([str(script)], own_search_path()).absent:
        print_stderr(
            f"note: {chosen[0]} is the project's Python, but this command uses {sys.executable}, "
            "which lacks imports of the script. To use the project's packages, name the machines: "
            "greedw run --on A,B. Or install greedw in that environment, and use its greedw command"
        )
