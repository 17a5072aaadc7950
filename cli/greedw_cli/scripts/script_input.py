"""A script's standard input, which comes from whichever command is attached to its run.

For each read, the script creates a named pipe in its run's directory. An attached command reads its
own input only while that pipe exists, so it takes nothing that is meant for the shell.
"""

import contextlib
import io
import os
import select
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_PIPE: Final = "input"
_REPORT_AFTER_MS: Final = 1000


def use_attached_input(directory: Path) -> None:
    """Replace ``sys.stdin`` in the script's process."""
    sys.stdin = io.TextIOWrapper(io.BufferedReader(_AttachedInput(directory)), encoding="locale")


def awaits_input(directory: Path) -> bool:
    """Return whether the script is reading its input."""
    return os.path.exists(directory / _PIPE)


def forward_input(directory: Path) -> None:
    """Pass this command's input or its end to the script, if both sides are ready."""
    path = directory / _PIPE
    with contextlib.suppress(OSError):  # another command was faster, or the script has ended
        if not path.exists() or _is_in_background() or not select.select([0], [], [], 0)[0]:
            return
        pipe = os.open(path, os.O_WRONLY | os.O_NONBLOCK)
        try:
            path.unlink()
            os.write(pipe, os.read(0, select.PIPE_BUF))
        finally:
            os.close(pipe)


def _is_in_background() -> bool:
    """Return whether reading the terminal would suspend this command."""
    try:
        return os.tcgetpgrp(0) != os.getpgrp()
    except OSError:
        return False


class _AttachedInput(io.RawIOBase):
    name = "<stdin>"

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._received = b""

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return 0

    def readinto(self, buffer: "WriteableBuffer", /) -> int:
        target, received = memoryview(buffer), self._received or self._receive()
        count = min(len(target), len(received))
        target[:count], self._received = received[:count], received[count:]
        return count

    def _receive(self) -> bytes:
        from greedw_daemon.runs.directory import RunDirectory  # noqa: PLC0415 - imports libraries

        directory, path = RunDirectory(self._directory), self._directory / _PIPE
        path.unlink(missing_ok=True)
        os.mkfifo(path, 0o600)
        pipe, poll = os.open(path, os.O_RDONLY | os.O_NONBLOCK), select.poll()
        try:
            poll.register(pipe, select.POLLIN)
            if not poll.poll(_REPORT_AFTER_MS):
                directory.report_wait(f"input: greedw run --attach {directory.read().id}")
                poll.poll()
                directory.report_wait("")
            return os.read(pipe, select.PIPE_BUF)
        finally:
            os.close(pipe)
