"""Child processes that end with their context."""

import os
import re
import signal
import subprocess
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from greedw_daemon.system.terminal_text import plain
from greedw_p2p.errors import DaemonError

_KILL_TIMEOUT_S: Final = 5.0
_ERROR_LINES: Final = 12
_EXCEPTION: Final = re.compile(r"[\w.]+(Error|Exception|Failed): ")


@contextmanager
def child_process(
    command: Sequence[str], directory: Path, environment: Mapping[str, str]
) -> Generator[subprocess.Popen[bytes]]:
    """Start a process in its own session, with pipes for its standard input and output.

    Raises:
        DaemonError: the process cannot be started.
    """
    with (directory / "stderr").open("wb") as errors:
        try:
            process = subprocess.Popen(  # noqa: S603 - interpreter from the local settings
                command,
                bufsize=0,
                cwd=directory,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=True,
            )
        except OSError as error:
            raise DaemonError(
                f"{command[0]} cannot be started: {error.strerror}",
                hint="check the setting python in greedw config show",
            ) from error
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        with suppress(subprocess.TimeoutExpired):  # a process that hangs in a driver does not exit
            process.wait(_KILL_TIMEOUT_S)
        for pipe in filter(None, (process.stdin, process.stdout)):
            pipe.close()


def stderr_lines(directory: Path) -> list[str]:
    """Return the standard error of the process that has run in a directory."""
    text = (directory / "stderr").read_text(encoding="utf-8", errors="replace")
    return [plain(line) for line in text.splitlines() if line.strip()]


def error_text(directory: Path) -> str:
    """Return greedw's error message from that output, or else its last exception or lines."""
    lines = stderr_lines(directory)
    if errors := [number for number, line in enumerate(lines) if line.startswith("error: ")]:
        return "\n".join(lines[errors[0] :][: 2 * _ERROR_LINES])
    # PyTorch's messages can have hundreds of lines, of which the first has the cause.
    if raised := [number for number, line in enumerate(lines) if _EXCEPTION.match(line)]:
        lines = lines[: raised[-1] + _ERROR_LINES // 2]
    return "\n".join(lines[-_ERROR_LINES:])
