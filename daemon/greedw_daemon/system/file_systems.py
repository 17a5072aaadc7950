"""Properties and operations of whole file systems."""

import ctypes
import errno
import os
from collections.abc import Callable, Collection
from enum import Enum, auto
from pathlib import Path
from typing import BinaryIO, Final

from greedw_daemon.system.proc_files import boot_id
from greedw_p2p.limits import KIB


class ChangeTimes(Enum):
    """How reliably ``st_ctime`` shows each change of a file."""

    CURRENT = auto()
    CURRENT_WHEN_OPENED = auto()
    """A network file system may answer ``stat`` from a cache, which opening the file renews."""

    UNRELIABLE = auto()
    """FAT and many FUSE file systems have no such time, and tmpfs misses writes to memory maps."""


_SINGLE_SYNCS_MAX: Final = 64
_WRITE_BACK_BYTES_MIN: Final = 64 * KIB
"""Smaller files reach the disk sooner in one sync, which merges their writes."""

_CHANGE_TIMES: Final = {
    0xEF53: ChangeTimes.CURRENT,  # ext2, ext3 and ext4
    0x58465342: ChangeTimes.CURRENT,  # XFS
    0x9123683E: ChangeTimes.CURRENT,  # Btrfs
    0xF2F52010: ChangeTimes.CURRENT,  # F2FS
    0x2FC12FC1: ChangeTimes.CURRENT,  # ZFS
    0x794C7630: ChangeTimes.CURRENT,  # overlayfs
    0x6969: ChangeTimes.CURRENT_WHEN_OPENED,  # NFS
    0x00C36400: ChangeTimes.CURRENT_WHEN_OPENED,  # CephFS
    0x0BD00BD0: ChangeTimes.CURRENT_WHEN_OPENED,  # Lustre
    0x47504653: ChangeTimes.CURRENT_WHEN_OPENED,  # GPFS
}

_AT_FDCWD: Final = -100
_RENAME_NOREPLACE: Final = 1

_STATFS_WORDS: Final = 32
"""More than the size of ``struct statfs``, whose first word is the type."""


def change_times_at(path: str) -> ChangeTimes:
    """Return the reliability for the file system that holds a path."""
    status = (ctypes.c_ulong * _STATFS_WORDS)()
    if ctypes.CDLL(None).statfs(os.fsencode(path), status):
        return ChangeTimes.UNRELIABLE
    return _CHANGE_TIMES.get(status[0], ChangeTimes.UNRELIABLE)


def directory_identity(path: str) -> bytes | None:
    """Return a value that is equal wherever a path leads to one directory; None if it is missing.

    On a local disk, it lasts until the next reboot.
    """
    try:
        status = os.stat(path)
        is_remote = change_times_at(path) is ChangeTimes.CURRENT_WHEN_OPENED
        disk = "network" if is_remote else f"{boot_id()} {status.st_dev}"
    except OSError:
        return None
    return f"{disk} {status.st_ino}".encode()


def has_identity(path: str, identity: bytes) -> bool:
    """Return whether a path, or one of its directories, has a ``directory_identity``."""
    return identity in map(directory_identity, (path, *map(str, Path(path).parents)))


def read_unnoticed(path: bytes, offset: int, nbytes: int) -> bytes:
    """Return a range of an own file, and keep its access time; raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOATIME | os.O_CLOEXEC)
    try:
        content = os.pread(descriptor, nbytes, offset)
    finally:
        os.close(descriptor)
    if len(content) < nbytes:
        raise OSError(errno.ENODATA, "it has become shorter", path)
    return content


def write_before_sync(file: BinaryIO, part: bytes | memoryview) -> None:
    """Write to a file and start its write-back, which shortens a later sync; raises OSError."""
    file.write(part)
    if len(part) >= _WRITE_BACK_BYTES_MIN:
        file.flush()
        # Linux starts to write dirty pages at this advice, and drops only clean ones.
        os.posix_fadvise(file.fileno(), file.tell() - len(part), len(part), os.POSIX_FADV_DONTNEED)


def sync_file_system(descriptor: int) -> None:
    """Write all changes on the file system of an open file to its disk; raises OSError."""
    if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def sync_paths(paths: Collection[str], top: Path) -> None:
    """Make files and directories durable, with their parents up to ``top``; raises OSError."""
    if len(paths) > _SINGLE_SYNCS_MAX:
        _sync(top, sync_file_system)
        return
    chains = ((Path(path), *Path(path).parents) for path in paths)
    for path in {one for chain in chains for one in chain if one.is_relative_to(top)}:
        if not path.is_symlink() and (path.is_file() or path.is_dir()):
            _sync(path, os.fsync)


def rename_without_replacing(source: str, target: str) -> None:
    """Rename a file, or raise FileExistsError if the target exists; raises OSError.

    On a file system without the atomic call, such as NFS, a test precedes an ordinary rename.
    """
    paths = _AT_FDCWD, os.fsencode(source), _AT_FDCWD, os.fsencode(target)
    rename = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    if rename is not None and rename(*paths, _RENAME_NOREPLACE) == 0:
        return
    code = errno.ENOSYS if rename is None else ctypes.get_errno()
    if code in {errno.ENOSYS, errno.EINVAL}:
        if not os.path.lexists(target):
            os.rename(source, target)
            return
        code = errno.EEXIST
    raise OSError(code, os.strerror(code), source, None, target)


def _sync(path: Path, sync: Callable[[int], None]) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)
