"""``greedw up --foreground``: stay as the daemon's parent, such as a container's first process."""

import os
import signal
import subprocess
import sys
from typing import Final

_SIGNAL_EXIT: Final = 128
"""Base of the exit code for a process that a signal ended, as in a shell."""


def exit_on_sigterm() -> None:
    """Let SIGTERM end the setup. A container's first process ignores signals without a handler."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(_SIGNAL_EXIT + number))


def supervise(daemon: subprocess.Popen[bytes]) -> int:
    """Forward signals to the daemon until it exits, and return its exit code."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda received, _: os.kill(daemon.pid, received))
    # The daemon has no terminal, so it would reload its settings when this one closes.
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        on_hangup = signal.SIGTERM if sys.stderr.isatty() else signal.SIGHUP
        signal.signal(signal.SIGHUP, lambda *_: os.kill(daemon.pid, on_hangup))
    while daemon.returncode is None:
        pid, status = os.wait()  # a container's first process also inherits all orphans
        if pid == daemon.pid:
            daemon.returncode = os.waitstatus_to_exitcode(status)
    return daemon.returncode if daemon.returncode >= 0 else _SIGNAL_EXIT - daemon.returncode
