"""Read a running daemon's command line, environment and log from the operating system."""

import os
import shutil
import stat
import subprocess
from typing import Any, Final

import psutil

from greedw_daemon.system import proc_files

LOG_BYTES: Final = 512 * 1024
"""Bytes to read from the end of the log: several thousand lines."""

_JOURNAL_LINES: Final = 3000
_JOURNAL_S: Final = 10.0
_PREFIX: Final = "GREEDW_"


def launch_info(pid: int | None) -> dict[str, Any]:
    """Return a daemon's command line and its ``GREEDW_`` environment variables."""
    if pid is None:
        own = {name: text for name, text in os.environ.items() if name.startswith(_PREFIX)}
        return {"missing": "no daemon is running", "environment_of_command": own}
    try:
        process = psutil.Process(pid)
        command, variables = process.cmdline(), process.environ()
    except (psutil.Error, OSError) as error:
        return {"missing": f"cannot inspect process {pid}: {error!r}"}
    environment = [f"{name}={text}" for name, text in variables.items() if name.startswith(_PREFIX)]
    return {"command": _as_unicode(command), "environment": _as_unicode(environment)}


def _as_unicode(texts: list[str]) -> list[str]:
    return [os.fsencode(text).decode(errors="replace") for text in texts]


def log_of(pid: int | None) -> str:
    """Return the end of a daemon's log, or the reason why it is unavailable."""
    if pid is None:
        return "(no daemon is running)\n"
    target = proc_files.stderr_of(pid)
    try:
        if not stat.S_ISREG(target.stat().st_mode):
            return _journal_of(pid)
        with target.open("rb") as file:
            file.seek(max(0, target.stat().st_size - LOG_BYTES))
            return file.read(LOG_BYTES).decode(errors="replace")
    except OSError as error:
        return f"(the log of process {pid} cannot be read: {error.strerror})\n"


def _journal_of(pid: int) -> str:
    """Return a process's log from the systemd journal."""
    journalctl = shutil.which("journalctl")
    if journalctl is None:
        return "(the log goes to a terminal or a pipe)\n"
    command = [journalctl, f"_PID={pid}", "--no-pager", "--output=short-iso"]
    try:
        result = subprocess.run(  # noqa: S603 - system program, numeric argument
            [*command, f"--lines={_JOURNAL_LINES}"],
            capture_output=True,
            timeout=_JOURNAL_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"(journalctl did not respond within {_JOURNAL_S:.0f} s)\n"
    return (result.stdout + result.stderr)[-LOG_BYTES:].decode(errors="replace")
