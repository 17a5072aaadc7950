"""Starts the process of a script, and reads its output."""

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final, Self

from greedw_cli.jobs.program_environment import interpreter_for
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.worker.hosting.process import PYTHON_VARIABLES
from greedw_p2p.errors import DaemonError

POLL_S: Final = 0.05
"""Interval at which a script's output is copied."""

_MODULE: Final = "greedw_cli.scripts.user_process"
_READ_BYTES: Final = 2**20


def start_script(directory: RunDirectory) -> subprocess.Popen[bytes] | None:
    """Start the script in its own session. Return None if another command has just done so."""
    if (lock := directory.lock()) is None:
        return None
    record = directory.read()
    script = Path(os.fsdecode(os.path.join(record.directory, record.command[0])))
    interpreter = interpreter_for(script, directory.state_dir)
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


class ScriptOutput:
    """The open files of a script's standard output and standard error."""

    def __init__(self, directory: RunDirectory, offsets: tuple[int, int]) -> None:
        self._sources = [path.open("rb") for path in directory.outputs]
        for source, offset in zip(self._sources, offsets, strict=True):
            source.seek(offset)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for source in self._sources:
            source.close()

    def copy_to(self, targets: Sequence[BinaryIO]) -> None:
        """Copy the new output of the two streams."""
        for source, target in zip(self._sources, targets, strict=True):
            shutil.copyfileobj(source, target, _READ_BYTES)
            target.flush()
