"""Replaces Python's lock functions in a rank's process, so that locks exclude all ranks."""

import errno
import fcntl
import os
import time
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, Final

from greedw_cli.scripts.rank_process.files.disk_client import DiskClient
from greedw_daemon.system import file_locks
from greedw_daemon.system.file_locks import FLOCK_OPERATIONS, FileLock, LockMode, set_lock
from greedw_p2p.compute import patches

# ruff: noqa: ANN401

_POLL_S_MIN: Final = 0.002
_POLL_S_MAX: Final = 0.05
_NOTE_S: Final = 60.0
_WAIT_S: Final = 4 * 3600.0
"""The holder may be preprocessing a large data set."""

_OS_MODES: Final = {
    os.F_ULOCK: LockMode.NONE,
    os.F_LOCK: LockMode.EXCLUSIVE,
    os.F_TLOCK: LockMode.EXCLUSIVE,
    os.F_TEST: LockMode.EXCLUSIVE,
}


class LockFunctions:
    """The replacements. Each passes calls on other files and invalid ones to the original."""

    def __init__(self, disk: DiskClient, rank: int) -> None:
        self._disk, self._rank = disk, rank

    def install(self) -> None:
        """Replace the functions for the rest of the process's life."""
        for module, name, replacement in (
            (fcntl, "flock", self._flock),
            (fcntl, "lockf", self._lockf),
            (fcntl, "fcntl", self._fcntl),
            (os, "lockf", self._os_lockf),
        ):
            patches.replace(module, name, _replacing(getattr(module, name), replacement))

    def _flock(self, original: Callable[..., Any], file: Any, operation: int) -> Any:
        mode = _mode_of(operation)
        if mode is None or not (path := self._path_of(file)):
            return original(file, operation)
        waits = not operation & fcntl.LOCK_NB
        return self._set(path, _descriptor(file), FileLock(mode), fcntl.F_SETLK, waits=waits)

    def _lockf(self, original: Callable[..., Any], file: Any, operation: int, *place: int) -> Any:
        mode = _mode_of(operation)
        if mode is None or len(place) > 3 or not (path := self._path_of(file)):
            return original(file, operation, *place)
        size, start, whence = (*place, 0, 0, 0)[:3]
        lock = file_locks.record_lock(descriptor := _descriptor(file), mode, whence, start, size)
        return self._set(path, descriptor, lock, fcntl.F_SETLK, waits=not operation & fcntl.LOCK_NB)

    def _os_lockf(self, original: Callable[..., Any], file: int, command: int, size: int) -> Any:
        if command not in _OS_MODES or not (path := self._path_of(file)):
            return original(file, command, size)
        lock = file_locks.record_lock(file, _OS_MODES[command], os.SEEK_CUR, 0, size)
        if command != os.F_TEST:
            return self._set(path, file, lock, fcntl.F_SETLK, waits=command == os.F_LOCK)
        original(file, command, size)
        if self._is_busy(path, file, lock):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return None

    def _fcntl(self, original: Callable[..., Any], file: Any, command: int, given: Any = 0) -> Any:
        is_lock = command in file_locks.LOCK_COMMANDS or command in file_locks.TEST_COMMANDS
        if not is_lock or isinstance(given, int | str) or not (path := self._path_of(file)):
            return original(file, command, given)
        try:
            lock = file_locks.unpack_lock(descriptor := _descriptor(file), record := bytes(given))
        except ValueError:
            return original(file, command, given)
        if command in file_locks.LOCK_COMMANDS:
            immediate = file_locks.WAITING_COMMANDS.get(command, command)
            self._set(path, descriptor, lock, immediate, waits=immediate != command)
            return record
        found = original(file, command, given)
        is_free = not file_locks.unpack_lock(descriptor, found).mode
        if is_free and self._is_busy(path, descriptor, lock):
            found = file_locks.pack_lock(lock._replace(mode=LockMode.EXCLUSIVE))
        return found.ljust(len(record), b"\0")[: len(record)]

    def _path_of(self, file: Any) -> str:
        is_file = isinstance(file, int) or hasattr(file, "fileno")
        return self._disk.path_of(_descriptor(file)) if is_file else ""

    def _is_busy(self, path: str, descriptor: int, lock: FileLock) -> bool:
        """Test a lock. Without a local lock, the other ranks' one ends again at once."""
        is_busy = self._disk.extend(path, descriptor, lock) is not None
        self._disk.settle()
        return is_busy

    def _set(
        self, path: str, descriptor: int, lock: FileLock, command: int, *, waits: bool
    ) -> None:
        if not lock.mode:
            set_lock(descriptor, lock, command)
            self._disk.settle()
            return
        started_s, poll_s, has_notified = time.monotonic(), _POLL_S_MIN, False
        while True:
            is_acquired = self._try(path, descriptor, lock, command)
            self._disk.on_attempt(is_acquired=is_acquired)
            if is_acquired:
                return
            if not waits:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
            if (waited_s := time.monotonic() - started_s) > _WAIT_S:
                self._disk.stop(
                    f"the lock on {path} has not become free within {_WAIT_S / 3600:g} hours",
                    "do such long work before the run, and release locks before collectives",
                )
            if waited_s > _NOTE_S and not has_notified:
                has_notified = True
                self._disk.notify(f"Rank {self._rank} is waiting for the lock on {path} ...")
            time.sleep(poll_s)
            poll_s = min(2 * poll_s, _POLL_S_MAX)

    def _try(self, path: str, descriptor: int, lock: FileLock, command: int) -> bool:
        self._disk.settle()
        try:
            set_lock(descriptor, lock, command)
        except BlockingIOError:
            return False
        kept: Sequence[FileLock] | None = ()
        try:
            kept = self._disk.extend(path, descriptor, lock)
        finally:
            # As in the kernel, a failed conversion keeps a record lock, but not that of flock.
            if kept is not None:
                for part in file_locks.segments(kept if lock.is_record else (), [lock]):
                    set_lock(descriptor, part, command)
        return kept is None


def _replacing(original: Callable[..., Any], replacement: Callable[..., Any]) -> Any:
    @wraps(original)
    def call(*arguments: object) -> Any:
        return replacement(original, *arguments)

    return staticmethod(call)  # like a built-in function, it never becomes a method


def _mode_of(operation: int) -> LockMode | None:
    kind = operation & ~fcntl.LOCK_NB
    return LockMode(FLOCK_OPERATIONS.index(kind)) if kind in FLOCK_OPERATIONS else None


def _descriptor(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())
