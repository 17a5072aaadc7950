"""Bounds the size of the log file that ``greedw up`` gives a daemon as its standard error."""

import fcntl
import os
from pathlib import Path
from typing import Final, Self, TextIO

from greedw_daemon.system.proc_files import descriptor_path
from greedw_p2p.disk_limit import LIMIT_FILE, growth_bytes, missing_bytes
from greedw_p2p.limits import MIB

DAEMON_LOG: Final = "daemon.log"
LOG_BYTES_MAX: Final = 32 * MIB


class LogFile:
    """Drops the older half of a log at ``LOG_BYTES_MAX``, and at the ``free-disk`` limit.

    The file is rewritten in place, because the daemon's workers append to it too.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._admitted_bytes = path.stat().st_size

    @classmethod
    def behind(cls, stream: TextIO) -> Self | None:
        """Return the log file of a stream; None if the stream goes elsewhere."""
        try:
            path = descriptor_path(stream.fileno()).readlink()
            appends = fcntl.fcntl(stream, fcntl.F_GETFL) & os.O_APPEND
            return cls(path) if appends and path.name == DAEMON_LOG else None
        except (OSError, ValueError):
            return None

    def make_room(self, nbytes: int) -> None:
        """Prepare for a line of this size; raises OSError."""
        if not self._path.with_name(LIMIT_FILE).exists():  # a user's file of the same name
            return
        size = self._path.stat().st_size
        growth = growth_bytes(self._admitted_bytes, size + nbytes)
        if size + nbytes > LOG_BYTES_MAX or missing_bytes(self._path, growth):
            with self._path.open("r+b") as file:
                file.seek(-(min(size, LOG_BYTES_MAX) // 2), os.SEEK_END)
                file.readline()
                newer = file.read()
                file.seek(0)
                size = file.truncate(file.write(newer))
        self._admitted_bytes = size + nbytes
