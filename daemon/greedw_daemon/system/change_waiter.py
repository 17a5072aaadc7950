"""Waits for a change in some directories, through inotify, or for the exit of a process.

A caller examines its state after each wait, so no event is interpreted, and a missed one only
delays it. Without inotify, as beyond the user's limit of instances, the waits poll.
"""

import ctypes
import os
import select
import time
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from greedw_daemon.system.system_calls import pidfd_open

_INTERVAL_S: Final = 0.05
"""The least interval between two changes that end a wait, since a script may write without end."""

_WAIT_S_MAX: Final = 1.0
_ENTRIES: Final = 0x80 | 0x100 | 0x200
"""An entry is moved in, created or deleted."""

_WRITES: Final = 0x2
_READ_BYTES: Final = 2**16


class ChangeWaiter:
    """Reports the changes since its creation, until ``close``."""

    def __init__(self, *, entries_of: Iterable[Path] = (), writes_in: Iterable[Path] = ()) -> None:
        """Watch the entries of all these directories, and the writes to the files of some."""
        libc = ctypes.CDLL(None)
        self._descriptor: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._woken_s = 0.0
        masks = dict.fromkeys(entries_of, _ENTRIES) | dict.fromkeys(writes_in, _ENTRIES | _WRITES)
        for path, mask in masks.items():
            if libc.inotify_add_watch(self._descriptor, bytes(path), ctypes.c_uint32(mask)) < 0:
                self.close()

    def wait(self, process: int | None = None, timeout_s: float = _WAIT_S_MAX) -> None:
        """Return after a change, the exit of a process, or a timeout."""
        with ExitStack() as opened:
            sources = select.poll()
            if process is not None:
                try:
                    exit_descriptor = pidfd_open(process)
                except OSError:
                    timeout_s = _INTERVAL_S
                else:
                    opened.callback(os.close, exit_descriptor)
                    sources.register(exit_descriptor, select.POLLIN)
            if self._descriptor < 0:
                sources.poll(1000 * min(timeout_s, _INTERVAL_S))
            elif not sources.poll(1000 * max(self._woken_s + _INTERVAL_S - time.monotonic(), 0)):
                sources.register(self._descriptor, select.POLLIN)
                sources.poll(1000 * max(timeout_s - _INTERVAL_S, 0))
                self._discard_events()
        self._woken_s = time.monotonic()

    def close(self) -> None:
        """Stop watching."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1

    def _discard_events(self) -> None:
        with suppress(BlockingIOError):
            os.read(self._descriptor, _READ_BYTES)
