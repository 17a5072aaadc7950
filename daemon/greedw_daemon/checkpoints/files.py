"""Writing a directory so that it is there whole or not at all, step by step.

Each step asks ``on_step`` first. A test makes it raise, or kills the process there.
"""

import contextlib
import os
import shutil
from collections.abc import Callable, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Final

from greedw_p2p.limits import MIB

WRITE_BYTES: Final = 1 * MIB


class DiskStep(StrEnum):
    """What is about to be done to the disk."""

    CREATE = "create"
    OPEN = "open"
    WRITE = "write"
    SYNC = "sync"
    RENAME = "rename"
    SYNC_PARENT = "sync-parent"
    REMOVE = "remove"


OnStep = Callable[[DiskStep, Path], None]


def no_hook(step: DiskStep, path: Path) -> None:
    """Let a step be done."""


def publish_directory(
    target: Path,
    files: Mapping[str, Sequence[memoryview]],
    *,
    temporary: Path,
    on_step: OnStep = no_hook,
    write_bytes: int = WRITE_BYTES,
) -> None:
    """Make a directory with these files, durably; on return it survives the loss of power.

    Args:
        target: where it is to be; must not exist.
        files: contents by name, each in pieces.
        temporary: where it is built: beside the target, on the same file system.
        on_step: called before each step.
        write_bytes: the most that one write writes.

    Raises:
        OSError: a step failed; what was built so far is removed, unless only the last step failed:
            then the target is there, and may not be after a loss of power.
    """
    try:
        on_step(DiskStep.CREATE, temporary)
        temporary.mkdir(mode=0o700)
        for name, pieces in files.items():
            _write(temporary / name, pieces, on_step, write_bytes)
        sync_directory(temporary, on_step, DiskStep.SYNC)
        on_step(DiskStep.RENAME, target)
        temporary.rename(target)
    except OSError:
        shutil.rmtree(temporary, ignore_errors=True)
        raise
    sync_directory(target.parent, on_step, DiskStep.SYNC_PARENT)


def remove_directory(path: Path, *, aside: Path, on_step: OnStep = no_hook) -> None:
    """Remove a directory; a crash meanwhile never leaves a part of it under its name.

    Raises:
        OSError: it cannot be removed.
    """
    on_step(DiskStep.REMOVE, path)
    path.rename(aside)
    on_step(DiskStep.REMOVE, aside)
    shutil.rmtree(aside)


def sync_directory(
    path: Path, on_step: OnStep = no_hook, step: DiskStep = DiskStep.SYNC_PARENT
) -> None:
    """Make the names in a directory durable."""
    on_step(step, path)
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def make_parents(path: Path) -> None:
    """Make a directory and those above it that are missing, each one durably."""
    if path.is_dir():
        return
    make_parents(path.parent)
    with contextlib.suppress(FileExistsError):
        path.mkdir(mode=0o700)
    sync_directory(path.parent)


def _write(path: Path, pieces: Sequence[memoryview], on_step: OnStep, write_bytes: int) -> None:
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
