"""Runs a command as ``python`` would, if the state directory cannot hold its run."""

import os
import shutil
from pathlib import Path
from typing import Final, NoReturn

from greedw_cli.console import print_stderr
from greedw_cli.jobs.program_environment import interpreter_for
from greedw_cli.scripts.user_command import UserCommand, start_error
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.shipping.project_files import marked_project
from greedw_p2p.errors import StateDirError, with_hint
from greedw_p2p.limits import KIB

_RUN_BYTES: Final = 160 * KIB
"""The space for a run's record, its emergency space, and the files that its processes share."""


def require_room_for_run(state_dir: Path) -> None:
    """Raise StateDirError if a run's supervisor could not start."""
    if shutil.disk_usage(state_dir.expanduser()).free < _RUN_BYTES:
        raise StateDirError(
            f"the disk of {state_dir} is full",
            hint="Free some space; greedw clean lists what is stored",
        )


def require_separate_project(state_dir: Path, record: RunRecord) -> None:
    """Raise StateDirError if the script and greedw would share names such as ``runs``."""
    working = Path(os.fsdecode(record.directory)).resolve()
    if state_dir.expanduser().resolve() in {working, marked_project(working)}:
        raise StateDirError(
            f"the project {state_dir} is also the state directory, where greedw cannot protect "
            "your files from its workers",
            hint="Move the project to a directory of its own",
        )


def run_unsupervised(state_dir: Path, record: RunRecord, cause: StateDirError) -> NoReturn:
    """Replace this process with the user's command; raises DaemonError."""
    command = UserCommand.of(record)
    script = Path(os.fsdecode(record.directory), command.file or "__main__.py")
    argv = command.argv(interpreter_for(script, state_dir))
    given = dict(os.fsdecode(one).split("=", 1) for one in record.variables if b"=" in one)
    print_stderr(
        "warning: the script runs without greedw, on this machine only and only while this "
        f"terminal is open, because {with_hint(cause, cause.hint)}"
    )
    try:
        os.execvpe(argv[0], argv, os.environ | given)  # noqa: S606 - the user's own command
    except OSError as error:
        raise start_error("script", error) from error
