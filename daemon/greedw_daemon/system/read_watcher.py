"""Reports whether any process reads the present content of some files, through inotify."""

import ctypes
import os
import struct
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Final

_EVENT: Final = struct.Struct("iIII")
_READ: Final = 0x1 | 0x10
"""A read, or the closing of a read-only file, which may have been mapped."""

_WRITE: Final = 0x2
_FIRST_ONLY: Final = 0x80000000
_FILES_MAX: Final = 4096
"""Each file has at most two events, so the kernel's queue cannot overflow."""


class ReadWatcher:
    """Finds each file's first use, until this process ends.

    A file that is first overwritten, replaced or deleted does not count as read.
    """

    def __init__(self, paths: Iterable[bytes]) -> None:
        libc = ctypes.CDLL(None)
        self._descriptor: int = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._numbers: dict[bytes, int] = {}
        self._read = set[int]()
        mask = ctypes.c_uint32(_READ | _WRITE | _FIRST_ONLY)
        for path in islice(paths, _FILES_MAX):
            if (number := libc.inotify_add_watch(self._descriptor, path, mask)) >= 0:
                self._numbers[path] = number

    def uses(self) -> dict[bytes, bool]:
        """Return whether each file has been read, except those beyond the kernel's limits."""
        with suppress(OSError):  # no event is left
            while events := os.read(self._descriptor, _FILES_MAX * _EVENT.size):
                self._read.update(one[0] for one in _EVENT.iter_unpack(events) if one[1] & _READ)
        return {path: number in self._read for path, number in self._numbers.items()}
