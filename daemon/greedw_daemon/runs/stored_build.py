"""Stores a copy of the installed build, from which the processes of a run import greedw.

A run imports modules late, such as a framework's adapter. After an installation they would be of
another version, and would not fit those that it has loaded.

All runs of one build share a copy in the user's cache directory. A supervisor holds a shared lock
on it. The next run removes the copies that are neither locked nor installed.
"""

import fcntl
import hashlib
import os
import platform
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.runs.startup.sitecustomize import ORIGIN, PACKAGES, import_from
from greedw_daemon.upgrading.installation import package_dirs, stamp_of
from greedw_p2p.kernels import cache_dirs

_ROOT: Final = "site-packages"
"""The directory of a copy's packages. By this name, a script's analysis knows them as libraries."""

_LOCK: Final = "lock"


def use_stored_build() -> None:
    """Import greedw from a copy from now on, here and in the processes that get the hook.

    Without a writable cache directory, the run imports from the installation.
    """
    for cache in cache_dirs.user_cache_directory():
        with suppress(OSError):
            # Machines may share a home directory, but not its locks.
            copy, _ = hold_copy(package_dirs(PACKAGES), cache / "builds" / platform.node())
            import_from(str(copy / _ROOT))


def hold_copy(packages: Sequence[Path], directory: Path) -> tuple[Path, int]:
    """Return a copy of the packages, and the descriptor that locks it; raises OSError."""
    origin = packages[0]
    if (origin.parents[1] / ORIGIN).is_symlink():  # the script of another run has started this one
        return origin.parents[1], _lock(origin.parents[1], fcntl.LOCK_SH)
    copy = directory / _name_of(packages)
    if not copy.exists():
        _create(copy, packages)
    if copy.stat().st_uid != os.geteuid():  # root may have kept a user's HOME
        raise PermissionError(f"{copy} belongs to another user")
    lock = _lock(copy, fcntl.LOCK_SH)
    for other in set(directory.iterdir()) - {copy}:
        with suppress(OSError):  # it is in use
            _remove_if_replaced(other, origin)
    return copy, lock


def _name_of(packages: Sequence[Path]) -> str:
    # The files of two environments have the same stamp if uv has linked them from its cache.
    place = hashlib.blake2b(bytes(packages[0]), digest_size=8).hexdigest()
    return f"{place}-{stamp_of(packages):016x}"


def _create(copy: Path, packages: Sequence[Path]) -> None:
    copy.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=copy.parent, ignore_cleanup_errors=True) as name:
        draft = Path(name)
        with (draft / _LOCK).open("w+b") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            (draft / ORIGIN).symlink_to(packages[0])
            # The copies keep their times, so their bytecode stays valid.
            kernels = shutil.ignore_patterns(f"*{cache_dirs.SUFFIX}*")
            for package in packages:
                shutil.copytree(package, draft / _ROOT / package.name, ignore=kernels)
            cache_dirs.share_with(draft / _ROOT)
            if _name_of(packages) != copy.name:
                raise OSError("greedw is being installed")
            with suppress(OSError):  # another run has stored the same build meanwhile
                draft.rename(copy)


def _remove_if_replaced(copy: Path, origin: Path) -> None:
    link = copy / ORIGIN
    if link.exists() and link.readlink() != origin:
        return  # it belongs to another environment
    lock = _lock(copy, fcntl.LOCK_EX)
    try:
        # No run may find a partly removed copy under its name.
        shutil.rmtree(copy.rename(tempfile.mkdtemp(dir=copy.parent)))
    finally:
        os.close(lock)


def _lock(copy: Path, mode: int) -> int:
    lock = os.open(copy / _LOCK, os.O_RDWR)
    try:
        fcntl.flock(lock, mode | fcntl.LOCK_NB)
        (copy / _LOCK).stat()  # the copy may have been removed before the lock was granted
    except OSError:
        os.close(lock)
        raise
    return lock
