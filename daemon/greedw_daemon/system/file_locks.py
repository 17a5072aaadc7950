"""The kernel's advisory file locks: ``flock``, and the record locks of ``fcntl``.

These functions use the locks of open file descriptions. They conflict with the record locks of
processes, and several owners can have them in one process.
"""

import os
import struct
from collections.abc import Iterable, Sequence
from enum import IntEnum
from fcntl import (
    F_GETLK,
    F_OFD_GETLK,
    F_OFD_SETLK,
    F_OFD_SETLKW,
    F_RDLCK,
    F_SETLK,
    F_SETLKW,
    F_UNLCK,
    F_WRLCK,
    LOCK_EX,
    LOCK_NB,
    LOCK_SH,
    LOCK_UN,
    fcntl,
    flock,
)
from itertools import pairwise
from typing import Final, NamedTuple

END: Final = 2**63 - 1
"""The end of a range that covers a file however much it grows."""

TEST_COMMANDS: Final = frozenset({F_GETLK, F_OFD_GETLK})
WAITING_COMMANDS: Final = {F_SETLKW: F_SETLK, F_OFD_SETLKW: F_OFD_SETLK}
LOCK_COMMANDS: Final = frozenset({*WAITING_COMMANDS, *WAITING_COMMANDS.values()})

_RECORD: Final = struct.Struct("hhqqi4x")
"""``struct flock``: the type, the base of the start, the start, the length and a process."""


class LockMode(IntEnum):
    """The strength of a lock."""

    NONE = 0
    SHARED = 1
    EXCLUSIVE = 2


FLOCK_OPERATIONS: Final = (LOCK_UN, LOCK_SH, LOCK_EX)
_RECORD_TYPES: Final = (F_UNLCK, F_RDLCK, F_WRLCK)
"""The kernel's values for each ``LockMode``."""


class FileLock(NamedTuple):
    """A record lock on a range of bytes, or else a lock of ``flock``."""

    mode: LockMode
    is_record: bool = False
    start: int = 0
    end: int = END


def record_lock(descriptor: int, mode: LockMode, whence: int, start: int, size: int) -> FileLock:
    """Return the lock for the arguments of ``lockf``; raises OSError."""
    if whence == os.SEEK_CUR:
        start += os.lseek(descriptor, 0, os.SEEK_CUR)
    elif whence == os.SEEK_END:
        start += os.fstat(descriptor).st_size
    first, last = sorted((start, start + size if size else END))
    return FileLock(mode, is_record=True, start=first, end=min(last, END))


def unpack_lock(descriptor: int, record: bytes) -> FileLock:
    """Return the lock in an argument of ``fcntl``; raises OSError, and ValueError for its type."""
    kind, whence, start, size, _ = _RECORD.unpack_from(record.ljust(_RECORD.size, b"\0"))
    return record_lock(descriptor, LockMode(_RECORD_TYPES.index(kind)), whence, start, size)


def pack_lock(lock: FileLock) -> bytes:
    """Return the argument of ``fcntl`` for a record lock."""
    size = 0 if lock.end == END else lock.end - lock.start
    return _RECORD.pack(_RECORD_TYPES[lock.mode], os.SEEK_SET, lock.start, size, 0)


def set_lock(descriptor: int, lock: FileLock, command: int = F_OFD_SETLK) -> None:
    """Take or release a lock without waiting; raises BlockingIOError and other OSErrors."""
    if lock.is_record:
        fcntl(descriptor, command, pack_lock(lock))
    else:
        flock(descriptor, FLOCK_OPERATIONS[lock.mode] | LOCK_NB)


def held_mode(descriptor: int, lock: FileLock) -> LockMode:
    """Return the strongest mode in which other owners hold any part of a lock."""
    for tried, held in (LockMode.SHARED, LockMode.EXCLUSIVE), (LockMode.EXCLUSIVE, LockMode.SHARED):
        if lock.is_record:
            found = fcntl(descriptor, F_OFD_GETLK, pack_lock(lock._replace(mode=tried)))
            if unpack_lock(descriptor, found).mode:
                return held
            continue
        try:
            set_lock(descriptor, FileLock(tried))  # flock has no test
        except BlockingIOError:
            return held
        set_lock(descriptor, FileLock(LockMode.NONE))
    return LockMode.NONE


def segments(locks: Sequence[FileLock], within: Iterable[FileLock]) -> list[FileLock]:
    """Cut the ranges ``within`` into parts, and give each the strongest mode of ``locks`` there."""
    parts: list[FileLock] = []
    for outer in within:
        alike = [one for one in locks if one.is_record == outer.is_record]
        inner = (n for one in alike for n in (one.start, one.end) if outer.start < n < outer.end)
        for start, end in pairwise(sorted({outer.start, outer.end, *inner})):
            modes = (one.mode for one in alike if one.start <= start < one.end)
            parts.append(FileLock(max(modes, default=LockMode.NONE), outer.is_record, start, end))
    return parts
