"""Directories of the kernel cache. This module does not import numba."""

import errno
import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

import platformdirs

from greedw_p2p.atomic_files import replacing
from greedw_p2p.disk_limit import require_room

SUFFIX: Final = ".nbc"

_FALLBACK_DIR_VARIABLE: Final = "GREEDW_KERNEL_DIR"
"""Internal environment variable that passes the fallback directory to child processes."""

_IN_SITE_PACKAGES: Final = Path("__pycache__", "greedw-kernels")
_PACKAGE_DIR: Final = Path(__file__).parent
_TRUSTED_OWNERS: Final = frozenset({os.geteuid(), 0, _PACKAGE_DIR.stat().st_uid})
"""Users whose cached code this process may run: the current user, root, and the user who installed
greedw. The owner is checked because root may read the directory of a service that runs as another
user."""

_PROBE_BYTES: Final = 64 * 1024
"""Size of the write probe. It matches a small kernel, so the probe fails on a nearly full disk."""


def set_fallback_directory(directory: Path) -> None:
    """Set the fallback cache directory for this process and its children.

    The fallback is written only if no other cache directory is writable.
    """
    os.environ[_FALLBACK_DIR_VARIABLE] = str(directory)


def clear_fallback_directory() -> None:
    """Undo ``set_fallback_directory`` before this process is replaced by another program."""
    os.environ.pop(_FALLBACK_DIR_VARIABLE, None)


def cache_directories() -> list[Path]:
    """Return the cache directories in search order; new files go to the first writable one."""
    configured, fallback = os.environ.get("NUMBA_CACHE_DIR"), os.environ.get(_FALLBACK_DIR_VARIABLE)
    usual = (
        [Path(configured)] if configured else [_installation_directory(), *user_cache_directory()]
    )
    return [*usual, Path(fallback)] if fallback else usual


def writable_directory() -> Path | None:
    """Return the first cache directory that accepts a probe file, or None."""
    for directory in cache_directories():
        probe = directory / f"trial{SUFFIX}"
        with suppress(OSError):
            write(probe, bytes(_PROBE_BYTES))
            probe.unlink(missing_ok=True)  # a concurrent probe may have removed it
            return directory
    return None


def open_trusted(path: Path) -> BinaryIO:
    """Open a cache file if its owner is trusted to supply executable code.

    Raises:
        OSError: the file does not exist, or belongs to an untrusted user.
    """
    file = path.open("rb")
    if os.fstat(file.fileno()).st_uid in _TRUSTED_OWNERS:
        return file
    file.close()
    raise PermissionError(errno.EPERM, "the file belongs to another user", str(path))


def write(path: Path, content: bytes) -> None:
    """Replace a file atomically, so that no other process reads partial content.

    Raises:
        OSError: the file cannot be written; no temporary file is left behind.
    """
    require_room(path, len(content))
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as draft:
        draft.touch(mode=0o644)  # not writable by other users, even with a umask of 0
        draft.write_bytes(content)


def share_with(site_packages: Path) -> None:
    """Let a copy of this installation use its kernels."""
    link = site_packages / _IN_SITE_PACKAGES
    link.parent.mkdir()
    link.symlink_to(_installation_directory())


def _installation_directory() -> Path:
    """Return the cache that belongs to this installation or source tree.

    pip would leave a cache inside the package behind. Python would then import that directory as
    a namespace package, in place of a later editable installation.
    """
    root = _PACKAGE_DIR.parents[1]
    if root.name in {"site-packages", "dist-packages"}:
        return root / _IN_SITE_PACKAGES
    return _PACKAGE_DIR / "__pycache__"


def user_cache_directory() -> list[Path]:
    """Return the user's cache directory in a list, which is empty if there is no home."""
    with suppress(RuntimeError):  # raised for a user with no passwd entry and no HOME
        found = platformdirs.user_cache_path("greedw")
        return [found] if found.is_absolute() else []
    return []
