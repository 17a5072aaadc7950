"""An unnamed file that unrelated processes share. It ends with the last one, even in a crash."""

import os
import posix
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.system.proc_files import descriptor_path

_LIST_BYTES_MAX: Final = 2**16


def open_shared_file(users: Path) -> int | None:
    """Return a descriptor of the file whose users are listed at a path; None on an error.

    If no user can be reached, the file is a new one in the same directory. Landlock hides the
    descriptors of other processes, so a worker must call this before ``limit_writes``.
    """
    # The functions of ``posix`` bypass the hooks that record a script's files.
    with suppress(OSError):
        listing = posix.open(users, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            return _join(listing, users.resolve())
        finally:
            os.close(listing)
    return None


def _join(listing: int, users: Path) -> int:
    listed = os.fsdecode(os.pread(listing, _LIST_BYTES_MAX, 0)).split()
    links = [link for link in listed if _is_shared_file(link, users)]
    descriptor = _open_any(links, users)
    if descriptor is None:
        descriptor, name = tempfile.mkstemp(prefix=f"{users.name}-", dir=users.parent)
        posix.unlink(name)
    links.append(str(descriptor_path(descriptor, os.getpid())))
    with suppress(OSError):  # on a full disk, later processes find only the earlier users
        size = os.pwrite(listing, os.fsencode("\n".join(links)), 0)
        os.ftruncate(listing, size)
    return descriptor


def _open_any(links: list[str], users: Path) -> int | None:
    for link in links:
        with suppress(OSError):
            descriptor = posix.open(link, os.O_RDWR)
            if _is_shared_file(str(descriptor_path(descriptor)), users):
                return descriptor
            os.close(descriptor)  # the link has changed since its check
    return None


def _is_shared_file(link: str, users: Path) -> bool:
    """Check a listed descriptor, because the ids of ended processes are reused."""
    try:
        return posix.readlink(link).startswith(f"{users}-")
    except (OSError, ValueError):
        return False
