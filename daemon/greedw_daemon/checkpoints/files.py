"""Atomic, durable creation and removal of directories.

``on_step`` is called before each disk operation. Tests use it to raise an error or to kill the
process at that point.
"""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final

from greedw_daemon.system import proc_files
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.errors import CheckpointError
from greedw_p2p.limits import MIB, SNAPSHOT_IN_MEMORY_BYTES_MAX

WRITE_BYTES: Final = 1 * MIB


class DiskStep(StrEnum):
    """The disk operation that is about to run."""

    CREATE = "create"
    OPEN = "open"
    WRITE = "write"
    SYNC = "sync"
    RENAME = "rename"
    SYNC_PARENT = "sync-parent"
    REMOVE = "remove"


OnStep = Callable[[DiskStep, Path], None]


def no_hook(step: DiskStep, path: Path) -> None:
    """Do nothing; the default ``on_step`` hook."""


def publish_directory(
    target: Path,
    files: Mapping[str, Sequence[memoryview] | Snapshot],
    *,
    temporary: Path,
    on_step: OnStep = no_hook,
    write_bytes: int = WRITE_BYTES,
) -> None:
    """Atomically create a directory with these files. On return it survives a power loss.

    Args:
        target: the final path; must not exist.
        files: the content of each file by name: a sequence of buffers, or a snapshot. A large
            snapshot on the same file system is hard-linked, and any other is copied.
        temporary: the staging directory, next to the target on the same file system.
        on_step: called before each disk operation.
        write_bytes: maximum size of one write.

    Raises:
        OSError: an operation failed, and the staging directory was removed. If only the final sync
            failed, the target exists but may not survive a power loss.
        CheckpointError: a snapshot cannot be read, and the staging directory was removed.
    """
    try:
        on_step(DiskStep.CREATE, temporary)
        temporary.mkdir(mode=0o700)
        for name, content in files.items():
            if not isinstance(content, Snapshot):
                _write(temporary / name, content, on_step, write_bytes)
            elif not _link(temporary / name, content, on_step):
                _write(temporary / name, content.pieces(), on_step, write_bytes)
        sync_directory(temporary, on_step, DiskStep.SYNC)
        on_step(DiskStep.RENAME, target)
        temporary.rename(target)
    except (OSError, CheckpointError):
        shutil.rmtree(temporary, ignore_errors=True)
        raise
    sync_directory(target.parent, on_step, DiskStep.SYNC_PARENT)


def remove_directory(path: Path, *, temporary: Path, on_step: OnStep = no_hook) -> None:
    """Remove a directory, renaming it first so that a crash leaves nothing partial at ``path``.

    Raises:
        OSError: the directory cannot be removed.
    """
    on_step(DiskStep.REMOVE, path)
    path.rename(temporary)
    on_step(DiskStep.REMOVE, temporary)
    shutil.rmtree(temporary)


def sync_directory(
    path: Path, on_step: OnStep = no_hook, step: DiskStep = DiskStep.SYNC_PARENT
) -> None:
    """Sync a directory's entries to disk."""
    on_step(step, path)
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_parents(path: Path) -> None:
    """Create a directory and its missing parents, syncing each to disk."""
    if path.is_dir():
        return
    make_parents(path.parent)
    with contextlib.suppress(FileExistsError):
        path.mkdir(mode=0o700)
    sync_directory(path.parent)


def _link(path: Path, snapshot: Snapshot, on_step: OnStep) -> bool:
    """Hard-link a large snapshot at ``path`` and sync it; return False if it must be copied.

    A small file is always copied, so that damage to one checkpoint leaves the others intact.
    """
    if snapshot.nbytes <= SNAPSHOT_IN_MEMORY_BYTES_MAX:
        return False
    on_step(DiskStep.OPEN, path)
    try:
        # With a directory descriptor, Python calls linkat, which can follow the link in /proc.
        source = proc_files.descriptor_path(snapshot.descriptor)
        os.link(source, path, src_dir_fd=snapshot.descriptor, follow_symlinks=True)
    except OSError:  # the file is in memory or deleted, or the file system has no hard links
        return False
    on_step(DiskStep.SYNC, path)
    os.fsync(snapshot.descriptor)
    return True


def _write(path: Path, pieces: Iterable[memoryview], on_step: OnStep, write_bytes: int) -> None:
    on_step(DiskStep.OPEN, path)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        for data in pieces:
            for start in range(0, len(data), write_bytes):
                on_step(DiskStep.WRITE, path)
                _write_all(descriptor, data[start : start + write_bytes])
        on_step(DiskStep.SYNC, path)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _write_all(descriptor: int, data: memoryview) -> None:
    while data:
        data = data[os.write(descriptor, data) :]
