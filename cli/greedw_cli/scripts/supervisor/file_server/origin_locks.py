"""Holds the other ranks' file locks on the user's machine.

They are the kernel's locks on the user's files. They therefore exclude rank 0, including its native
code, and they end with the supervisor.
"""

import errno
import os
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import product
from typing import Final

from greedw_daemon.system.file_locks import FileLock, segments, set_lock

_FILES_MAX: Final = 512
"""Each locked file takes a descriptor, of which a process often has only 1024."""


@dataclass(slots=True)
class _LockedFile:
    descriptors: Sequence[int]
    locks: Sequence[FileLock] = ()


class OriginLocks:
    """The locks by rank, path and the inode of the rank's copy."""

    def __init__(self) -> None:
        self._files: dict[tuple[int, str, int], _LockedFile] = {}

    def set(
        self, key: tuple[int, str, int], sources: Sequence[str], locks: Sequence[FileLock]
    ) -> None:
        """Replace a key's locks on all versions of a file; raises BlockingIOError and OSError."""
        if key not in self._files:
            if not locks:
                return
            if len(self._files) >= _FILES_MAX:
                raise OSError(errno.ENOLCK, f"the ranks can lock only {_FILES_MAX} files at once")
            self._files[key] = _LockedFile(_open_all(sources))
        file = self._files[key]
        changed = [*file.locks, *locks]
        try:
            # A failure must not have released anything.
            for descriptor, part in product(file.descriptors, segments(changed, locks)):
                set_lock(descriptor, part)
            file.locks = locks
        finally:
            for descriptor, part in product(file.descriptors, segments(file.locks, changed)):
                with suppress(BlockingIOError):  # a failed conversion of flock drops the lock
                    set_lock(descriptor, part)
            if not file.locks:
                self._close(key)

    def paths_of(self, rank: int | None = None) -> list[str]:
        """Return the files that a rank has locked, or those of all ranks."""
        return [path for owner, path, _ in self._files if rank in {None, owner}]

    def release(self, rank: int | None = None) -> None:
        """Release the locks of a rank, or those of all ranks."""
        for key in [key for key in self._files if rank in {None, key[0]}]:
            self._close(key)

    def _close(self, key: tuple[int, str, int]) -> None:
        for descriptor in self._files.pop(key).descriptors:
            os.close(descriptor)


def _open_all(paths: Sequence[str]) -> list[int]:
    descriptors: list[int] = []
    with ExitStack() as opened:
        for path in paths:
            descriptors.append(_open(path))
            opened.callback(os.close, descriptors[-1])
        opened.pop_all()
    return descriptors


def _open(path: str) -> int:
    try:
        return os.open(path, os.O_RDWR | os.O_NONBLOCK)  # an exclusive record lock needs that
    except OSError:
        return os.open(path, os.O_RDONLY | os.O_NONBLOCK)
