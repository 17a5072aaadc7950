"""The build installed on this machine, which may differ from the build that is running.

A package manager can replace the files of a running daemon. Code that is already loaded keeps
working, but code loaded later, especially a worker, would be of another version and fail
unpredictably. The daemon therefore records the digest of its own code and checks it before starting
anything.
"""

import contextlib
import hashlib
import os
import time
from collections.abc import Sequence
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.errors import Cause, DaemonError, Exit

DISTRIBUTION: Final = "greedw-p2p"

RESTART_HINT: Final = (
    "restart greedwd on this machine, or restart all machines together: greedw upgrade"
)

_PACKAGES: Final = ("greedw_p2p", "greedw_daemon")
_DIGEST_BYTES: Final = 4

_CACHE_S: Final = 10.0
"""How long health warnings reuse the last check; following a job polls four times a second."""


class Installation:
    """The build that this process runs, and whether the installed files still match it."""

    def __init__(self) -> None:
        """Record the installed build, which right after startup is the running build."""
        self._package_dirs = package_dirs()
        self._stamp = stamp_of(self._package_dirs)
        self._is_changed = False
        self._cached_until_s = 0.0
        self.running: Final = installed_build()
        """The build that this process runs."""

    def has_changed(self) -> bool:
        """Return whether the installed code differs from the running code; takes milliseconds."""
        self._cached_until_s = time.monotonic() + _CACHE_S
        try:
            stamp = stamp_of(self._package_dirs)
            if stamp != self._stamp:
                self._is_changed = installed_build() != self.running
                self._stamp = stamp
        except OSError:
            pass  # out of file descriptors, for example; other code will report that
        return self._is_changed

    def check(self) -> None:
        """Refuse to start anything that would load a different build than the running one.

        Raises:
            DaemonError: greedw was replaced after this daemon started.
        """
        if self.has_changed():
            raise DaemonError(
                self.refusal_message(),
                hint=RESTART_HINT,
                exit_code=Exit.INCOMPATIBLE,
                cause=Cause.NEEDS_RESTART,
            )

    def refusal_message(self) -> str:
        """Return the message that explains why no job can start on this machine."""
        return (
            f"greedw was replaced on this machine since its daemon started: {installed_build()} "
            f"is installed, but {self.running} is running; restart greedwd there"
        )

    def health_warnings(self) -> tuple[HealthWarning, ...]:
        """Return a health warning if the installed build is not the running one."""
        is_cached = time.monotonic() < self._cached_until_s
        if not (self._is_changed if is_cached else self.has_changed()):
            return ()
        text = f"greedw {installed_build()} is installed here, the daemon still runs {self.running}"
        return (HealthWarning("restart", text, RESTART_HINT),)


@cache
def installation_of_process() -> Installation:
    """Return this process's ``Installation``. The daemon must call this early in startup."""
    return Installation()


def installed_build() -> str:
    """Return the version and digest of the currently installed code."""
    return f"{_version()} ({_digest(package_dirs())})"


def package_dirs(packages: Sequence[str] = _PACKAGES) -> tuple[Path, ...]:
    """Return the directories from which packages are imported."""
    return tuple(filter(None, map(_package_dir, packages)))


def _version() -> str:
    try:
        return version(DISTRIBUTION)
    except PackageNotFoundError:  # the old version is removed and the new one is not installed yet
        return "none"


def _package_dir(package: str) -> Path | None:
    spec = find_spec(package)
    return None if spec is None or spec.origin is None else Path(spec.origin).parent


def _files(directories: Sequence[Path]) -> list[tuple[str, os.DirEntry[str]]]:
    """Return the packages' source files with their relative paths, sorted by path."""
    files: list[tuple[str, os.DirEntry[str]]] = []
    pending_directories = [(directory.name, str(directory)) for directory in directories]
    while pending_directories:
        name, directory = pending_directories.pop()
        try:
            entries = list(os.scandir(directory))
        except FileNotFoundError:  # the directory is being replaced
            continue
        for entry in entries:
            if entry.name.endswith(".py"):
                files.append((f"{name}/{entry.name}", entry))
            elif entry.is_dir() and entry.name != "__pycache__":
                pending_directories.append((f"{name}/{entry.name}", entry.path))
    return sorted(files, key=lambda item: item[0])


def stamp_of(directories: Sequence[Path]) -> int:
    """Return a hash of file metadata, which changes when a file is replaced."""
    hasher = hashlib.blake2b(digest_size=8)
    for name, entry in _files(directories):
        with contextlib.suppress(OSError):
            found = entry.stat()
            hasher.update(f"{name} {found.st_mtime_ns} {found.st_size} {found.st_ino}\n".encode())
    return int.from_bytes(hasher.digest())


def _digest(directories: tuple[Path, ...]) -> str:
    """Return a digest of the source code, identical on all machines with the same build."""
    hasher = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for name, entry in _files(directories):
        with contextlib.suppress(OSError):
            code = Path(entry).read_bytes()
            hasher.update(f"{name} {len(code)}\n".encode())
            hasher.update(code)
    return hasher.hexdigest()
