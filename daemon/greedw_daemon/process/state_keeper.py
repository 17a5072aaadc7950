"""Protect the state directory of a running daemon by restoring deleted files.

Cleanup tools delete files that have been unused for days under ``/tmp`` and elsewhere, but not live
sockets. The daemon then looks healthy until a restart turns the machine into a new node without a
cluster. ``systemd-tmpfiles`` skips a locked directory and everything below it (tmpfiles.d(5)), so
the daemon locks its directory. Files deleted by other tools are restored from the daemon's memory.
"""

import asyncio
import contextlib
import fcntl
import os
import time
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, TypeAlias

from greedw_daemon.cluster.lock import HOST
from greedw_daemon.cluster.state_dir import (
    AUTHORITY,
    AUTHORITY_KEY,
    CERTIFICATE,
    CLUSTER,
    EVICTED,
    IDENTITY,
    INCARNATION,
    INVITES,
    LOCK,
    NODE_KEY,
)
from greedw_daemon.cluster.state_files import read_file, write_file
from greedw_daemon.configuration.last_start import ADDRESS
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.system.failures import WARNING_LIFETIME_S
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.errors import StateDirError

CACHED_FILES: Final = (
    NODE_KEY,
    IDENTITY,
    ADDRESS,
    INCARNATION,
    CERTIFICATE,
    AUTHORITY,
    AUTHORITY_KEY,
    CLUSTER,
    EVICTED,
    INVITES,
    HOST,
)
"""Files that rarely change and are cached in memory. The cluster record is written after the files
that it depends on, as in ``StateDir.write_cluster``."""

CHECKPOINTS: Final = "checkpoints"
"""Name of the checkpoint directory. It is not imported from ``checkpoints.store``, because that
module has dependencies that the daemon loads only later in its startup."""

SUBJECT: Final = "state"

Version: TypeAlias = tuple[int, int, int]
"""Inode, modification time and size, which distinguish a file from its replacement."""


class StateKeeper:
    """Monitors one daemon's state directory and restores deleted files."""

    def __init__(
        self, directory: Path, feed: EventFeed, writers: Mapping[str, Callable[[], bool]]
    ) -> None:
        """Lock the directory. ``writers`` restore the frequently changing files, by name.

        Each writer rewrites its file if it knows the content, and returns whether it did.
        """
        self._path = directory
        self._feed = feed
        self._writers = writers
        self._copies: dict[str, tuple[Version, bytes]] = {}
        self._change_lock = asyncio.Lock()
        self._known_to_exist: set[str] = set()
        """Uncached files and directories that are known to have existed. On a full disk, a file may
        never have been created; it is then written as soon as possible and not reported as deleted.
        """

        self._restored_s: dict[str, float] = {}
        """The time at which each deleted file was restored."""

        self._missing_reasons: dict[str, str] = {}
        """The reason why each missing file cannot be restored."""

        self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._lock: int | None = None
        with contextlib.suppress(OSError):  # some network file systems lack flock
            fcntl.flock(self._directory_fd, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def close(self) -> None:
        """Release the directory's locks."""
        for descriptor in (self._directory_fd, self._lock):
            if descriptor is not None:
                os.close(descriptor)

    @contextlib.asynccontextmanager
    async def changing(self) -> AsyncGenerator[None]:
        """Serialize joining or leaving a cluster, and cache the resulting files afterward."""
        async with self._change_lock:
            self.check()
            try:
                yield
            finally:
                self._copies.clear()
                self._known_to_exist.clear()
                self._missing_reasons.clear()
                self._refresh_copies()

    def periodic_check(self) -> None:
        """Run ``check`` unless the files are being changed."""
        if not self._change_lock.locked():
            self.check()

    def check(self) -> None:
        """Restore missing files and refresh the cached copies of changed ones."""
        if not self._is_in_place():
            return  # the whole directory was removed or replaced: do not write to it
        previously_missing, self._missing_reasons = self._missing_reasons, {}
        restored = [name for name in self._missing_names() if self._restore(name)]
        if restored:
            where, files = str(self._path), ", ".join(restored)
            self._feed.record(
                Severity.ERROR, "state files lost, written back", files=files, at=where
            )
            self._restored_s |= dict.fromkeys(restored, time.monotonic())
        for name, reason in self._missing_reasons.items():
            if name not in previously_missing:
                self._feed.record(Severity.ERROR, "state file lost", file=name, reason=reason)
        self._refresh_copies()

    def health_warnings(self) -> Iterator[HealthWarning]:
        """Yield health warnings about lost files or an unwritable directory, with advice."""
        if self._missing_reasons:
            reasons = "; ".join(dict.fromkeys(self._missing_reasons.values()))
            yield HealthWarning(
                SUBJECT,
                f"files are missing from the state directory {self._path}:"
                f" {', '.join(self._missing_reasons)}; they cannot be written back: {reasons}",
                "give greedwd write access there, and do not restart it until then: it would "
                "start as a new node",
            )
        elif not os.access(self._path, os.W_OK | os.X_OK, effective_ids=True):
            yield HealthWarning(
                SUBJECT,
                f"the state directory {self._path} cannot be written any more",
                "make it writable again: this node stops as soon as it has to vote",
            )
        oldest_s = time.monotonic() - WARNING_LIFETIME_S
        if restored := [name for name, when_s in self._restored_s.items() if when_s > oldest_s]:
            yield HealthWarning(
                SUBJECT,
                f"files were removed from the state directory {self._path}, and written back:"
                f" {', '.join(restored)}",
                "keep it where no cleanup tool runs: stop greedwd, move the directory, and give "
                "its new location with --state-dir",
            )

    # -- internals ---------------------------------------------------------------------------------

    def _is_in_place(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._directory_fd), self._path.stat())
        except OSError:
            return False

    def _exists(self, name: str) -> bool:
        return os.path.exists(self._path / name)  # Path.exists() raises without permission

    def _missing_names(self) -> Iterator[str]:
        """Yield the names of the expected files that are missing."""
        for name in (LOCK, *self._copies, *self._writers):
            if not self._exists(name):
                yield name
        if CHECKPOINTS in self._known_to_exist and not self._exists(CHECKPOINTS):
            yield CHECKPOINTS

    def _restore(self, name: str) -> bool:
        try:
            if name == LOCK:
                self._relock()
            elif name == CHECKPOINTS:
                (self._path / name).mkdir(mode=0o700)  # for future checkpoints
            elif name in self._writers:
                return self._writers[name]() and name in self._known_to_exist
            else:
                write_file(self._path / name, self._copies[name][1])
        except (OSError, StateDirError) as error:
            self._missing_reasons[name] = str(error)
        return name not in self._missing_reasons

    def _relock(self) -> None:
        """Recreate and lock the lock file, because the one this process locked was deleted."""
        lock = os.open(self._path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
        except OSError:
            os.close(lock)
            raise
        if self._lock is not None:
            os.close(self._lock)
        self._lock = lock

    def _refresh_copies(self) -> None:
        self._known_to_exist.update(filter(self._exists, (*self._writers, CHECKPOINTS)))
        for name in CACHED_FILES:
            with contextlib.suppress(OSError, StateDirError):  # on error, keep the old copy
                self._copy(name)

    def _copy(self, name: str) -> None:
        found = (self._path / name).stat()
        version = found.st_ino, found.st_mtime_ns, found.st_size
        known = self._copies.get(name)
        if known is None or known[0] != version:
            data = read_file(self._path / name)
            if data is not None:
                self._copies[name] = version, data
