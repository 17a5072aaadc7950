"""Disk space and inodes with which an attempt can end after its command has filled the disk.

Failures are ignored, because an attempt usually needs none of this.
"""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.runs import emergency_space
from greedw_daemon.system import system_calls
from greedw_p2p.limits import MIB

LIST_BYTES_MAX: Final = 32 * MIB
_LIST_SHARE: Final = 16
"""A file takes at least one block of 4 kB, and about a sixteenth of that in the list of results."""

_INODES: Final = 12


class EndSpace:
    """The reserves in one attempt's directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._list = directory / "list-space"
        self._inodes = [directory / f"inode-{number}" for number in range(_INODES)]

    def reserve(self) -> None:
        """Allocate the reserves, as far as the disk allows."""
        emergency_space.reserve(self._directory)
        with suppress(OSError):
            for path in self._inodes:
                path.touch()
            nbytes = min(shutil.disk_usage(self._directory).free // _LIST_SHARE, LIST_BYTES_MAX)
            with self._list.open("wb") as file:
                system_calls.allocate(file.fileno(), 0, nbytes)

    def create_empty(self, path: Path) -> None:
        """Create an empty file, unless it exists."""
        if os.path.exists(path):
            return
        with suppress(OSError):
            path.touch()
            return
        for spare in self._inodes:
            with suppress(OSError):
                spare.rename(path)
                return

    def release_for_list(self) -> None:
        """Free the part for the list of results."""
        _remove([self._list, *self._inodes[: _INODES // 3]])

    def release(self) -> None:
        """Free the rest, for the outcome and the daemon's queue."""
        emergency_space.release(self._directory)
        _remove([self._list, *self._inodes])


def _remove(paths: list[Path]) -> None:
    for path in paths:
        with suppress(OSError):
            path.unlink()
