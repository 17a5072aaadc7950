"""Extends the locks that a rank's processes hold on its mirror to the origin.

A process first takes the kernel's lock on the mirror's file. The kernel therefore handles forks,
duplicated descriptors, closing and exits. The origin's lock lasts until a probe finds that the
local one has ended, and the rank's changes have been delivered.
"""

import os
from dataclasses import dataclass, field

from greedw_cli.scripts.member_supervisor.mirror import Mirror
from greedw_cli.scripts.rank_files import process_records, records
from greedw_cli.scripts.rank_files.transfers import Origin
from greedw_daemon.system.file_locks import FileLock, LockMode, held_mode
from greedw_daemon.system.proc_files import descriptor_path


@dataclass(slots=True)
class _LockedFile:
    probe: int
    """This process's descriptor of the local file."""

    owners: dict[tuple[int, FileLock], LockMode] = field(
        default_factory=dict[tuple[int, FileLock], LockMode]
    )
    """The mode of each range, by the process and the range as a lock without a mode."""

    def locks(self, process: int | None = None) -> tuple[FileLock, ...]:
        found = (r._replace(mode=m) for (p, r), m in self.owners.items() if process in {None, p})
        return tuple(dict.fromkeys(found))


class MirrorLocks:
    """The locks of one rank. Methods raise OSError and DaemonError."""

    def __init__(self, mirror: Mirror, origin: Origin) -> None:
        self._mirror, self._origin = mirror, origin
        self._files: dict[tuple[str, int], _LockedFile] = {}

    def acquire(
        self, path: str, request: process_records.AcquireLock
    ) -> tuple[FileLock, ...] | None:
        """Take a lock at the origin. If it is busy, return the process's remaining locks."""
        local = descriptor_path(request.descriptor, request.process)
        if (key := (path, os.stat(local).st_ino)) not in self._files:
            self._files[key] = _LockedFile(os.open(local, os.O_RDONLY | os.O_NONBLOCK))
        file, lock = self._files[key], request.lock
        self._mirror.deliver()  # the lock does not order the earlier writes
        try:
            self._send(key, (*file.locks(), lock), is_acquisition=True)
        except BlockingIOError:
            return file.locks(request.process)
        file.owners[request.process, lock._replace(mode=LockMode.NONE)] = lock.mode
        self._mirror.acquire(path, request.process)
        return None

    def settle(self) -> None:
        """Release the origin's locks whose local ones have ended, including removed lock files."""
        if self._mirror.has_removed_claim():
            self._mirror.deliver()
        for key, file in tuple(self._files.items()):
            modes = {one: min(m, held_mode(file.probe, one[1])) for one, m in file.owners.items()}
            if modes != file.owners:
                self._mirror.deliver()
                file.owners = {one: mode for one, mode in modes.items() if mode}
                self._send(key, file.locks())
            if not file.owners:
                os.close(self._files.pop(key).probe)

    def release_all(self) -> None:
        """Release the locks of a command that has ended, even if its files were not delivered."""
        for key in self._files:
            self._send(key, ())

    def _send(
        self, key: tuple[str, int], locks: tuple[FileLock, ...], *, is_acquisition: bool = False
    ) -> None:
        ended = self._mirror.collectives.ended
        ctime_ns = os.fstat(self._files[key].probe).st_ctime_ns
        self._origin.call(
            records.SetLocks(os.fsencode(key[0]), key[1], ctime_ns, locks, is_acquisition, ended)
        )
