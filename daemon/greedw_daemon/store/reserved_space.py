"""Disk space that is allocated ahead of a write, so that no other program can take it."""

import errno
import os
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path

from greedw_daemon.store.local import LocalStore
from greedw_daemon.system import system_calls
from greedw_daemon.worker.snapshot_files import RESERVED_PREFIX
from greedw_p2p.errors import DataSetError


class ReservedSpace:
    """A file without content in the state directory. All methods block.

    If the disk fails, or cannot allocate ahead as with compression, the free space is only checked.
    """

    def __init__(self, store: LocalStore, *, is_shared: bool) -> None:
        """A file that ``is_shared`` has a name, so that a worker's snapshot can take its space."""
        self._store, self._descriptor, path = store, -1, None
        with suppress(OSError):
            self._descriptor, name = tempfile.mkstemp(prefix=RESERVED_PREFIX, dir=store.state_dir)
            path = Path(name)
            if not is_shared:
                path.unlink()
        self._finalizer = weakref.finalize(self, _delete, self._descriptor, path)

    @property
    def nbytes(self) -> int:
        """The allocated size."""
        try:
            status = os.fstat(self._descriptor)
        except OSError:
            return 0
        return min(status.st_size, status.st_blocks * 512)

    def resize(self, nbytes: int, headroom: int = 0) -> int:
        """Resize if ``headroom`` more bytes would fit too; otherwise return the missing bytes."""
        growth = nbytes - self.nbytes
        if growth > 0:
            with suppress(DataSetError):
                if missing := self._store.evict_for(growth + headroom):
                    return missing
        return 0 if self.allocate(nbytes) else max(growth, 0)

    def allocate(self, nbytes: int) -> bool:
        """Resize regardless of the owner's limit; return False if the disk is full."""
        try:
            size = os.fstat(self._descriptor).st_size
            if nbytes > size:
                system_calls.allocate(self._descriptor, size, nbytes - size)
            elif nbytes < size:
                os.ftruncate(self._descriptor, nbytes)
        except OSError as error:
            return error.errno not in {errno.ENOSPC, errno.EDQUOT}
        return True

    def close(self) -> None:
        """Free the space."""
        self._descriptor = -1
        self._finalizer()


def _delete(descriptor: int, path: Path | None) -> None:
    if path is not None:
        with suppress(OSError):
            os.close(descriptor)
            path.unlink()
