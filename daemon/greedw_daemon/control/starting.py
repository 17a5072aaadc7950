"""Detection of a daemon that has been started but is still importing its code.

A script may start ``greedwd`` in the background and immediately run a command. That command must
not conclude that no daemon is running.
"""

import contextlib
import fcntl
import os
from pathlib import Path
from typing import Final

import psutil

from greedw_daemon.cluster.state_dir import LOCK
from greedw_daemon.configuration.settings import default_state_dir, parse_directory
from greedw_daemon.system import proc_files
from greedw_p2p.errors import ConfigError

_OPTION: Final = "--state-dir"
_DAEMON_COMMANDS: Final = frozenset({"greedwd", "greedw_daemon"})


def is_starting(directory: Path) -> bool:
    """Return whether the directory is locked or a ``greedwd`` process exists for it."""
    return _is_locked(directory) or any(
        _is_daemon_of(process, directory) for process in proc_files.all_processes()
    )


def _is_locked(directory: Path) -> bool:
    """Test the lock by briefly taking it in shared mode.

    The test cannot make a daemon's start fail, because the daemon retries taking the lock.
    """
    try:
        descriptor = os.open(directory / LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def _is_daemon_of(process: psutil.Process, directory: Path) -> bool:
    """Return whether a process is a ``greedwd`` for the directory, even before it locks it."""
    # The process may have exited, belong to another user, or be about to fail on an invalid file.
    with contextlib.suppress(psutil.Error, OSError, ConfigError):
        arguments = process.cmdline()
        if not any(os.path.basename(a) in _DAEMON_COMMANDS for a in arguments):
            return False
        chosen = _state_dir_option(arguments)
        state_dir = (
            parse_directory(chosen, _OPTION) if chosen else default_state_dir(process.environ())
        )
        cwd = Path(process.cwd())
        if (path := (cwd / state_dir).resolve()) == directory.resolve():
            return not path.exists() or proc_files.path_seen_by(process.pid, path).samefile(path)
    return False


def _state_dir_option(arguments: list[str]) -> str:
    for argument, next_argument in zip(arguments, [*arguments[1:], ""], strict=True):
        if argument == _OPTION:
            return next_argument
        if argument.startswith(f"{_OPTION}="):
            return argument.partition("=")[2]
    return ""
