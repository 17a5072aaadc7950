"""Reports changes of directory entries by any process, including native code, through inotify."""

import ctypes
import os
import struct
from contextlib import suppress
from enum import IntFlag
from typing import Final

from greedw_p2p.limits import KIB

_EVENT: Final = struct.Struct("iIII")
_OVERFLOW, _UNWATCHED = 0x4000, 0x8000


class FileEvent(IntFlag):
    """The groups of inotify's events."""

    CONTENT = 0x2
    POSSIBLE = 0x4 | 0x8
    """A change of attributes, or the closing of a writable file."""

    NAME = 0x40 | 0x80 | 0x100 | 0x200


class DirectoryWatcher:
    """Watches directories, without their subdirectories."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._descriptor: int = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._paths: dict[int, set[str]] = {}
        self._unwatched: set[str] = set()
        """The directories beyond the kernel's limits."""

    @property
    def is_complete(self) -> bool:
        """False if a directory is beyond the kernel's limits."""
        return not self._unwatched

    def watch(self, directory: str, name: str) -> None:
        """Report the changes in a directory under a name."""
        mask = FileEvent.CONTENT | FileEvent.POSSIBLE | FileEvent.NAME
        number = self._libc.inotify_add_watch(self._descriptor, os.fsencode(directory), int(mask))
        (self._unwatched if number < 0 else self._paths.setdefault(number, set())).add(name)

    def changes(self) -> tuple[dict[str, int], set[str]]:
        """Return each entry's ``FileEvent`` since the last call, and the directories to rescan."""
        changed, unknown = dict[str, int](), set(self._unwatched)
        with suppress(OSError):  # no event is left
            while events := os.read(self._descriptor, 64 * KIB):
                end = 0
                while end < len(events):
                    number, mask, _, size = _EVENT.unpack_from(events, end)
                    end += _EVENT.size + size
                    name = os.fsdecode(events[end - size : end].rstrip(b"\0"))
                    if mask & _OVERFLOW:
                        unknown.update(*self._paths.values())
                    elif mask & _UNWATCHED:
                        self._paths.pop(number, None)
                    for directory in self._paths.get(number, ()) if name else ():
                        path = os.path.join(directory, name)
                        changed[path] = changed.get(path, 0) | mask
        return changed, unknown

    def close(self) -> None:
        """Release the kernel's watches."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
