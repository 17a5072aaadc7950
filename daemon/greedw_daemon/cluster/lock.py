"""The state directory lock and its holder, which may be a process on another machine.

Several machines can share a home directory over a network file system, and several containers can
share a volume. Each has its own process ids, so a second file records where the holder runs::

    lock         process id
    lock.host    process id
                 host name
                 kernel boot id and PID namespace

``lock.host`` is ignored if its process id differs from the one in ``lock``, because greedw 0.1.0
writes only ``lock``.
"""

import contextlib
import errno
import fcntl
import os
import socket
import time
from pathlib import Path
from typing import Final, NamedTuple, Self

from greedw_daemon.cluster.state_files import chown_to_directory_owner
from greedw_daemon.system import proc_files
from greedw_p2p.errors import StateDirError, StateDirInUseError

LOCK: Final = "lock"
HOST: Final = "lock.host"

_BYTES_MAX: Final = 1024
_REMOTE_CONFIRM_S: Final = 1.0
"""Time for which the lock must stay held before it is attributed to another machine.

A local command takes the lock briefly to test whether it is free, while the file still names the
previous holder.
"""

_POLL_S: Final = 0.02
_NOT_SUPPORTED: Final = frozenset({errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL})
_STATE_DIR_OPTIONS: Final = "--state-dir DIR or GREEDW_STATE_DIR"


class LockHolder(NamedTuple):
    """The process that last acquired a lock."""

    process: str
    host: str
    namespace: str

    @classmethod
    def current(cls) -> Self:
        """Return the holder record of this process."""
        return cls(str(os.getpid()), socket.gethostname(), _namespace_id())

    @classmethod
    def read(cls, descriptor: int, directory: Path) -> Self:
        """Read the holder from the lock files."""
        process = os.fsdecode(os.pread(descriptor, _BYTES_MAX, 0)).strip() or "unknown"
        with contextlib.suppress(OSError):
            lines = os.fsdecode((directory / HOST).read_bytes()).split("\n")
            if len(lines) > 2 and lines[0] == process:
                return cls(process, lines[1], lines[2])
        return cls(process, "", "")

    def write(self, descriptor: int, directory: Path) -> None:
        """Record this process in the lock files. The caller must hold the lock."""
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{self.process}\n".encode(), 0)
        with contextlib.suppress(OSError):  # the disk may be full; the file is diagnostic only
            opened = os.open(directory / HOST, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            with os.fdopen(opened, "wb") as file:
                chown_to_directory_owner(opened, directory)
                file.truncate(0)
                file.write(os.fsencode("\n".join((*self, ""))))

    @property
    def is_remote(self) -> bool:
        """Whether the holder runs on another machine or in another PID namespace."""
        return bool(self.namespace) and self.namespace != _namespace_id()

    def in_use_error(self, directory: Path) -> StateDirError:
        """Return the error for a process that finds the directory locked by this holder."""
        in_use = f"the state directory {directory} is in use by process {self.process}"
        if not self.is_remote:
            return StateDirInUseError(
                in_use,
                hint=(
                    "stop that process first, or give this node its own directory: --state-dir DIR"
                ),
            )
        also = "also called " if self.host == socket.gethostname() else ""
        return StateDirError(
            f"{in_use} on another machine or in another container, {also}{self.host}",
            hint=(
                "both use the same directory, as with home directories on NFS, but each node "
                f"needs its own: {_STATE_DIR_OPTIONS}, preferably on a local disk"
            ),
        )


def take_lock(directory: Path) -> int:
    """Acquire a directory's lock, and return the file descriptor that holds it.

    Raises:
        StateDirInUseError: another process on this machine holds the lock.
        StateDirError: a process on another machine holds the lock, or locking failed.
    """
    path = directory / LOCK
    try:
        # O_CLOEXEC: the worker must not inherit the lock, which must end with this process.
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise StateDirError(
            f"the state directory {directory} is not writable: {error.strerror}",
            hint=f"choose one that you can write to: {_STATE_DIR_OPTIONS}",
        ) from error
    try:
        chown_to_directory_owner(descriptor, directory)
        _acquire(descriptor, directory)
        LockHolder.current().write(descriptor, directory)
    except OSError as error:
        os.close(descriptor)
        hint = (
            (
                "its file system does not support locks; choose a directory on a local disk: "
                f"{_STATE_DIR_OPTIONS}"
            )
            if error.errno in _NOT_SUPPORTED
            else f"check the file system, or choose another directory: {_STATE_DIR_OPTIONS}"
        )
        raise StateDirError(f"cannot lock {path}: {error.strerror}", hint=hint) from error
    except StateDirError:
        os.close(descriptor)
        raise
    return descriptor


def remote_holder_error(directory: Path) -> StateDirError | None:
    """Return an error if a process on another machine holds the lock, else None.

    Confirming a remote holder takes one second.
    """
    try:
        descriptor = os.open(directory / LOCK, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        if LockHolder.read(descriptor, directory).is_remote:
            _acquire(descriptor, directory, fcntl.LOCK_SH)
    except StateDirInUseError:
        return None
    except StateDirError as error:
        return error
    except OSError:
        return None
    finally:
        os.close(descriptor)
    return None


def _acquire(descriptor: int, directory: Path, kind: int = fcntl.LOCK_EX) -> None:
    """Acquire the lock or raise an error that names the holder; retry if the holder is remote."""
    deadline_s = time.monotonic() + _REMOTE_CONFIRM_S
    while True:
        try:
            fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = LockHolder.read(descriptor, directory)
            if not holder.is_remote or time.monotonic() >= deadline_s:
                raise holder.in_use_error(directory) from None
        else:
            return
        time.sleep(_POLL_S)


def _namespace_id() -> str:
    """Return an id of this PID namespace that is unique across machines and containers."""
    try:
        return proc_files.pid_namespace_id()
    except OSError:  # without /proc, fall back to the host name
        return socket.gethostname()
