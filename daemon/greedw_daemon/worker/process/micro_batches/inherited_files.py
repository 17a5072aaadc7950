"""Separates a loader process from the descriptors that it has inherited.

Rules:

1. A file or a directory is opened again. The loader then has its own offset, so that two readers do
   not get each other's bytes, and it holds none of its parent's locks.
2. A pipe, a socket or a terminal is replaced by a placeholder, because its other end waits until
   all copies are closed. So is a file that cannot be opened again. The number stays in use, because
   the object that owns it may close it later.
3. A use of the placeholder is detected, because a data set may catch the error and return another
   sample.
"""

import fcntl
import os
import socket
import stat
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from greedw_daemon.system import proc_files

_STANDARD_OUTPUTS: Final = 1, 2


class InheritedFiles:
    """The descriptors of a process that has just been forked."""

    def __init__(self, kept: Collection[int]) -> None:
        """Separate all descriptors except the ``kept`` ones from those of the parent."""
        inherited = [one for one in proc_files.open_descriptors() if _needs_separation(one)]
        self._placeholder, self._peer = socket.socketpair()
        self._placeholder.settimeout(0)
        self._peer.settimeout(0)
        self._peer.send(b"\0")  # a read removes this byte
        self._peer.shutdown(socket.SHUT_WR)
        null = os.open(os.devnull, os.O_WRONLY)
        for number in set(inherited).difference(kept):
            try:
                _reopen(number)
            except OSError:
                substitute = null if number in _STANDARD_OUTPUTS else self._placeholder.fileno()
                os.dup2(substitute, number, os.get_inheritable(number))
        os.close(null)

    def has_used_placeholder(self) -> bool:
        """Return whether this process has read from or written to a replaced descriptor."""
        with suppress(BlockingIOError):
            self._peer.recv(1, socket.MSG_PEEK)
            return True
        return not self._placeholder.recv(1, socket.MSG_PEEK)


def _needs_separation(number: int) -> bool:
    with suppress(OSError):  # the listing's own descriptor is already closed
        kind = stat.S_IFMT(os.fstat(number).st_mode)
        return kind in {stat.S_IFREG, stat.S_IFDIR, stat.S_IFIFO, stat.S_IFSOCK} or os.isatty(
            number
        )
    return False


def _reopen(number: int) -> None:
    """Give a descriptor its own open file; raises OSError, as for anything without an offset."""
    offset = os.lseek(number, 0, os.SEEK_CUR)
    flags = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
    reopened = os.open(proc_files.descriptor_path(number), flags)
    os.lseek(reopened, offset, os.SEEK_SET)
    os.dup2(reopened, number, os.get_inheritable(number))
    os.close(reopened)
