"""The record locks and the records with which processes coordinate their use of one GPU.

A record lock ends with its process, and is not inherited by forked loaders.
"""

import errno
import fcntl
import os
import struct
import zlib
from contextlib import suppress
from enum import IntEnum
from typing import Final, NamedTuple

_RECORD: Final = struct.Struct("<Q8sQ")
_SLOTS: Final = 1021
"""GPUs with the same slot overwrite each other's records, which only causes further turns."""


class DeviceLock(IntEnum):
    """The offsets of a device's locks."""

    TURN = 0
    WAITING = 1
    """Held by the next process, so that the previous one cannot take the turn back at once."""

    EVICTING = 2**31
    """Also held by the next process if it waits for processes that share the turn."""


class RecordKind(IntEnum):
    """The records of a device. Only a process with the turn writes them."""

    OFFER = 0
    """A worker's peak memory."""

    GRANT = 1
    """The memory that the worker of an offer may use beside a script."""


class MemoryRecord(NamedTuple):
    """A size, with the random token of the offer that it belongs to."""

    token: bytes
    nbytes: int


class DeviceLocks:
    """One device's part of the machine's lock file."""

    def __init__(self, file: int, identity: str) -> None:
        self._file = file
        self._offset = zlib.crc32(identity.encode()) >> 2 << 1

    def acquire(self, lock: DeviceLock, *, is_shared: bool = False) -> bool:
        """Try to take a lock, or to convert it. A failed conversion keeps the lock."""
        mode = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
        try:
            fcntl.lockf(self._file, mode | fcntl.LOCK_NB, 1, self._offset + lock)
        except OSError as error:  # on a file system without locks, nobody waits
            return error.errno not in {errno.EACCES, errno.EAGAIN}
        return True

    def release(self, lock: DeviceLock) -> None:
        """Release a lock, if this process holds it."""
        with suppress(OSError):
            fcntl.lockf(self._file, fcntl.LOCK_UN, 1, self._offset + lock)

    def is_taken(self, lock: DeviceLock) -> bool:
        """Return whether another process holds a lock. This process must not hold it."""
        is_free = self.acquire(lock, is_shared=True)  # two such tests do not disturb each other
        self.release(lock)
        return not is_free

    def write(self, kind: RecordKind, record: MemoryRecord) -> bool:
        """Replace a record. Return False if that fails, as on a full disk."""
        content = _RECORD.pack(self._offset, *record)
        with suppress(OSError):
            return os.pwrite(self._file, content, self._position(kind)) == len(content)
        return False

    def read(self, kind: RecordKind) -> MemoryRecord | None:
        """Return a record, whose writer may have ended."""
        with suppress(OSError, struct.error):
            content = os.pread(self._file, _RECORD.size, self._position(kind))
            offset, token, nbytes = _RECORD.unpack(content)
            if offset == self._offset:
                return MemoryRecord(token, nbytes)
        return None

    def _position(self, kind: RecordKind) -> int:
        return (self._offset % _SLOTS * len(RecordKind) + kind) * _RECORD.size
