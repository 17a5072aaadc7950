"""The unnamed files that hold snapshots, in memory or in the state directory.

A snapshot of up to ``SNAPSHOT_IN_MEMORY_BYTES_MAX`` is a memfd. A larger one is a file without a
name, so that no crash leaves it behind, and a checkpoint gives it a name with a hard link. If the
disk fails or has reached ``free-disk``, a large snapshot is a memfd too. Without enough free
memory, it takes the disk space that is reserved for the job's checkpoints.
"""

import errno
import os
import shutil
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.system import system_calls
from greedw_daemon.system.measurements import available_bytes
from greedw_p2p.compute.snapshot import (
    PIECE_BYTES,
    OnPiece,
    Snapshot,
    SnapshotContent,
    no_progress,
    write_at,
    write_snapshot,
)
from greedw_p2p.disk_limit import missing_bytes, require_room
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import StateDigest
from greedw_p2p.limits import MIB, SNAPSHOT_IN_MEMORY_BYTES_MAX

RESERVED_PREFIX: Final = ".tmp-reserved-"
"""Start of the names of the files that hold reserved space. A starting daemon deletes them."""

_open_snapshots: Final = weakref.WeakSet[Snapshot]()


class SnapshotFile:
    """A snapshot's file while it is written. It is closed with its last reference.

    All methods block, and raise CheckpointError if neither the disk nor the memory has room.
    """

    def __init__(self, directory: Path | None, nbytes: int) -> None:
        """Create a file for at least ``nbytes``. Without a directory, it is always in memory."""
        self._directory = directory
        self._nbytes = nbytes
        self._disk_error = ""
        self._is_on_disk = False
        if directory is not None and nbytes > SNAPSHOT_IN_MEMORY_BYTES_MAX:
            try:
                self._own(_create_on_disk(directory, nbytes))
                self._allocate()
            except OSError as error:
                self._disk_error = error.strerror or str(error)
            else:
                self._is_on_disk = True
                return
        self._own(self._create_in_memory())

    def append(self, data: memoryview, position: int) -> None:
        """Write bytes at ``position``, which is the number of bytes written before."""
        while True:
            try:
                write_at(self._descriptor, data, position)
            except OSError as error:
                self._move_to_memory(error, position)
            else:
                return

    def write(self, content: SnapshotContent, state: StateDigest, on_piece: OnPiece) -> None:
        """Write a whole snapshot into the empty file."""
        while True:
            try:
                write_snapshot(self._descriptor, content, state, on_piece)
            except ConnectionError:
                raise  # from ``on_piece``
            except OSError as error:
                self._move_to_memory(error, 0)
            else:
                return

    def finish(self) -> Snapshot:
        """Return the complete file as a snapshot; raises CheckpointError for an invalid header."""
        self._close.detach()
        return open_snapshot(self._descriptor)

    def _own(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._close = weakref.finalize(self, os.close, descriptor)

    def _allocate(self) -> None:
        """Take the admitted space at once, so that no other writer is admitted to it."""
        with suppress(OSError):  # the write then reports the error
            system_calls.allocate(self._descriptor, 0, self._nbytes)

    def _create_in_memory(self) -> int:
        # A large snapshot may take only half of the free memory, as the job needs the rest.
        is_large = self._nbytes > SNAPSHOT_IN_MEMORY_BYTES_MAX
        if is_large and 2 * self._nbytes > (available := available_bytes()):
            raise self._error(f"only {available / MIB:,.0f} MiB of memory are free")
        try:
            return system_calls.memfd_create("greedw-snapshot", system_calls.MFD_CLOEXEC)
        except OSError as error:
            raise self._error(f"in memory: {error.strerror}") from error

    def _move_to_memory(self, error: OSError, written_bytes: int) -> None:
        """Continue in memory after a failed write, with a copy of the bytes that were written."""
        if not self._is_on_disk:
            raise self._error(f"in memory: {error.strerror}") from error
        self._is_on_disk, self._disk_error = False, error.strerror or str(error)
        source, close_source = self._descriptor, self._close
        try:
            self._own(self._create_in_memory())
            for start in range(0, written_bytes, PIECE_BYTES):
                piece = os.pread(source, min(PIECE_BYTES, written_bytes - start), start)
                write_at(self._descriptor, memoryview(piece), start)
        except OSError as copy_error:
            raise self._error(f"in memory: {copy_error.strerror}") from copy_error
        finally:
            close_source()

    def _error(self, memory_error: str) -> CheckpointError:
        problem = f"a snapshot of {self._nbytes / MIB:,.0f} MiB cannot be stored"
        if not self._disk_error:
            return CheckpointError(f"{problem}: {memory_error}", hint="free up memory")
        return CheckpointError(
            f"{problem} in {self._directory}: {self._disk_error}; {memory_error}",
            hint=f"free up space on the file system of {self._directory}",
        )


def store_snapshot(
    directory: Path | None,
    content: SnapshotContent,
    state: StateDigest,
    on_piece: OnPiece = no_progress,
) -> Snapshot:
    """Write a snapshot into a new ``SnapshotFile``; raises CheckpointError."""
    file = SnapshotFile(directory, content.nbytes)
    file.write(content, state, on_piece)
    return file.finish()


def open_snapshot(descriptor: int) -> Snapshot:
    """Take ownership of a snapshot's descriptor; raises CheckpointError."""
    snapshot = Snapshot(descriptor)
    _open_snapshots.add(snapshot)
    return snapshot


def release_inherited_snapshots() -> None:
    """Release the snapshots in a forked process, which would keep their space allocated."""
    # The descriptors stay open, because each ``Snapshot`` closes its own.
    null = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    for snapshot in _open_snapshots:
        os.dup2(null, snapshot.descriptor, inheritable=False)
    os.close(null)


def _take_reserved(directory: Path, nbytes: int) -> bool:
    for path in directory.glob(f"{RESERVED_PREFIX}*"):
        if (size := path.stat().st_size) >= nbytes:
            os.truncate(path, size - nbytes)
            return True
    return False


def _create_on_disk(directory: Path, nbytes: int) -> int:
    is_short = missing_bytes(directory, nbytes) and 2 * nbytes > available_bytes()
    if not (is_short and _take_reserved(directory, nbytes)):
        require_room(directory, nbytes)
    if shutil.disk_usage(directory).free < nbytes:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    try:
        return _open_unnamed(directory)
    except PermissionError:  # the worker of a hosted script may write only to subdirectories
        return _open_unnamed(directory / "programs")


def _open_unnamed(directory: Path) -> int:
    try:
        return system_calls.open_unnamed(directory)
    except OSError:  # some file systems, such as NFS, lack O_TMPFILE
        descriptor, path = tempfile.mkstemp(prefix=".snapshot-", dir=directory)
        Path(path).unlink()
        return descriptor
