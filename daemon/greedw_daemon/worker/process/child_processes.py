"""Lets a job's code stop the processes that it starts, and stops those that outlive the worker."""

import os
import signal
import subprocess
import threading
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)

_CLEAN_UP: Final = """
trap '' INT TERM USR1
read -r _; group=$1; shift
kill -s TERM -- "-$group" && has_members=1
rm -rf -- "$@"
[ "$has_members" ] && sleep 1 && kill -s KILL -- "-$group" && rm -rf -- "$@"
"""
"""SIGTERM comes first, so that multiprocessing's resource tracker can remove its semaphores."""


def ignore_stop_signals() -> None:
    """Make the worker and its loader processes ignore SIGINT and SIGTERM.

    Children would inherit ``SIG_IGN``, and ``Pool.terminate`` would wait for them forever. The
    signals are therefore blocked, and have a handler for the threads of ``stoppable_children``.
    """
    set_handler, saved = signal.signal, threading.local()

    def block() -> None:  # a child must not lose a signal that arrives before its reset
        saved.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)

    def restore() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, saved.mask)

    def reset() -> None:
        for number in _STOP_SIGNALS:
            if signal.getsignal(number) is _ignore:
                set_handler(number, signal.SIG_DFL)
        restore()

    for number in _STOP_SIGNALS:
        set_handler(number, _ignore)
        signal.siginterrupt(number, False)  # noqa: FBT003
    signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
    os.register_at_fork(before=block, after_in_parent=restore, after_in_child=reset)


@contextmanager
def stoppable_children() -> Generator[None]:
    """Let the stop signals end the processes that this block, or a thread from it, starts."""
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def clean_up_at_exit(*directories: str) -> subprocess.Popen[bytes]:
    """Start a process that ends this one's process group and deletes directories after its exit.

    Neither the worker nor its daemon can do that, because both may be killed.
    """
    reader, writer = os.pipe()
    open_ends = [writer]
    os.register_at_fork(after_in_child=lambda: os.close(open_ends.pop()) if open_ends else None)
    try:
        return subprocess.Popen(  # noqa: S603 - a constant script
            ["/bin/sh", "-c", _CLEAN_UP, "greedw-clean-up", str(os.getpid()), *directories],
            stdin=reader,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=os.sep,
            env={"PATH": os.environ.get("PATH", "") + os.pathsep + os.defpath},
            start_new_session=True,
        )
    finally:
        os.close(reader)


def _ignore(*_: object) -> None:
    """Continue after a signal."""
