"""What is installed on this machine, which need not be what this process runs.

A package manager replaces the files below a running daemon. What the daemon has loaded goes on, but
what it loads later, a worker above all, would be of another version and fail in strange ways. So it
remembers the digest of its own code, and looks again before it begins anything.
"""

import contextlib
import hashlib
import os
import time
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.node.status import Concern

DISTRIBUTION: Final = "greedw-p2p"

RESTART_HINT: Final = (
    "restart greedwd on this machine; or let all machines restart together: greedw upgrade"
)

_PACKAGES: Final = ("greedw_p2p", "greedw_daemon")
_DIGEST_BYTES: Final = 4

_FRESH_S: Final = 2.0
"""People are told by a look of up to this age: who follows a job asks four times a second."""


class Installation:
    """The code that this process was started from, and what has become of it on the disk."""

    def __init__(self) -> None:
        """Note what is installed now: right after the start that is what runs."""
        self._folders = _folders()
        self._stamp = _stamp(self._folders)
        self._is_changed = False
        self._fresh_until_s = 0.0
        self.running: Final = installed_build()
        """The build that this process runs."""

    def has_changed(self) -> bool:
        """Tell whether other code is installed than this process runs; it costs milliseconds."""
        self._fresh_until_s = time.monotonic() + _FRESH_S
        try:
            stamp = _stamp(self._folders)
            if stamp != self._stamp:
                self._is_changed = installed_build() != self.running
                self._stamp = stamp
        except OSError:
            pass  # no descriptor is left, say: whoever needs one will tell
        return self._is_changed

    def check(self) -> None:
        """Let nothing begin that would load other code than this process runs.

        Raises:
            DaemonError: greedw was replaced since this daemon started.
        """
        if self.has_changed():
            raise DaemonError(self.refusal(), hint=RESTART_HINT, exit_code=Exit.INCOMPATIBLE)

    def refusal(self) -> str:
        """Say why no job can begin here now."""
        return (
            f"greedw was replaced on this machine since its daemon started: {installed_build()} is "
            f"installed, {self.running} runs; restart greedwd there"
        )

    def concerns(self) -> tuple[Concern, ...]:
        """Return what people should know of it."""
        is_fresh = time.monotonic() < self._fresh_until_s
        if not (self._is_changed if is_fresh else self.has_changed()):
            return ()
        text = f"greedw {installed_build()} is installed here, the daemon still runs {self.running}"
        return (Concern("restart", text, RESTART_HINT),)


@cache
def installation_of_process() -> Installation:
    """Return what this process was started from; the daemon asks for it first of all."""
    return Installation()


def installed_build() -> str:
    """Return version and digest of the code that is installed now."""
    return f"{_version()} ({_digest(_folders())})"


def _folders() -> tuple[Path, ...]:
    return tuple(filter(None, map(_folder_of, _PACKAGES)))


def _version() -> str:
    try:
        return version(DISTRIBUTION)
    except PackageNotFoundError:  # between the removal of the old one and the new one
        return "none"


def _folder_of(package: str) -> Path | None:
    spec = find_spec(package)
    return None if spec is None or spec.origin is None else Path(spec.origin).parent


def _files(folders: tuple[Path, ...]) -> list[tuple[str, os.DirEntry[str]]]:
    """Return the files of the code, by their names below the packages' folder, in their order."""
    found: list[tuple[str, os.DirEntry[str]]] = []
    waiting = [(folder.name, str(folder)) for folder in folders]
    while waiting:
        name, folder = waiting.pop()
        try:
            entries = list(os.scandir(folder))
        except FileNotFoundError:  # it is being replaced just now
            continue
        for entry in entries:
            if entry.name.endswith(".py"):
                found.append((f"{name}/{entry.name}", entry))
            elif entry.is_dir() and entry.name != "__pycache__":
                waiting.append((f"{name}/{entry.name}", entry.path))
    return sorted(found, key=lambda item: item[0])


def _stamp(folders: tuple[Path, ...]) -> int:
    """Return a number that changes when a file is replaced, without reading any."""
    seen = hashlib.blake2b(digest_size=8)
    for name, entry in _files(folders):
        with contextlib.suppress(OSError):
            found = entry.stat()
            seen.update(f"{name} {found.st_mtime_ns} {found.st_size} {found.st_ino}\n".encode())
    return int.from_bytes(seen.digest())


def _digest(folders: tuple[Path, ...]) -> str:
    """Return a digest of the code, the same on every machine that has the same."""
    seen = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for name, entry in _files(folders):
        with contextlib.suppress(OSError):
            code = Path(entry).read_bytes()
            seen.update(f"{name} {len(code)}\n".encode())
            seen.update(code)
    return seen.hexdigest()
