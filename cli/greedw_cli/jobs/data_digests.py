"""Hashes a program's data files, except those that have not changed since an earlier run.

A stale digest would make the other machines train on old data. Besides the rules of ``FileCache``:

- Only file systems with reliable status change times use the cache.
- A file is flushed before it is read. A write to a memory map changes the file's timestamps only if
  the page was clean.
"""

import os
import time
from collections import Counter
from collections.abc import Callable
from typing import Final

from greedw_daemon.system.file_systems import ChangeTimes, change_times_at, sync_file_system
from greedw_p2p.compute.shipping.file_cache import DIGESTS, SETTLED_NS, FileCache
from greedw_p2p.compute.shipping.manifest import FileContent, hash_file

_SINGLE_FLUSHES_MAX: Final = 64
"""After this many files, their whole file system is flushed once."""

_AWAITED_BYTES_MIN: Final = 10**9
"""Reading such a file again in the next run would take longer than the wait."""


class DataDigests:
    """The digests of one project's files. Call ``close`` to save them."""

    def __init__(self, project: str, on_progress: Callable[[int], None]) -> None:
        """``on_progress`` receives the number of bytes that were read or skipped."""
        self._project: Final = project
        self._cache = FileCache(DIGESTS, project)
        self._has_waited = False
        self._on_progress: Final = on_progress
        self._change_times: Final[dict[int, ChangeTimes]] = {}
        self._flushes: Final = Counter[int]()
        """Both are keyed by the device."""

    def content_of(self, path: str) -> FileContent:
        """Return a file's digest and size; raises OSError."""
        status = self._reliable_status(path)
        if status is None:
            return hash_file(path, self._on_progress)
        if digest := self._cache.get(path, status):
            self._on_progress(status.st_size)
            return FileContent(digest, status.st_size)
        if status.st_size >= _AWAITED_BYTES_MIN and not self._cache.accepts(status):
            self._wait_until_settled()
        is_cacheable = self._cache.accepts(status) and self._flush(path, status.st_dev)
        with open(path, "rb", buffering=0) as file:
            # A link or a parent directory may have been replaced in the meantime.
            is_same = os.path.samestat(status, os.fstat(file.fileno()))
            content = FileContent.read(file, self._on_progress)
        if is_cacheable and is_same and content.nbytes == status.st_size:
            self._cache.put(path, status, content.digest)
        return content

    def close(self) -> None:
        """Save the new digests."""
        self._cache.close()

    def _wait_until_settled(self) -> None:
        """Let the cache accept a file that has just been written, such as a run's result."""
        if not self._has_waited:
            self._has_waited = True
            self._cache.close()
            time.sleep(SETTLED_NS / 1e9)
            self._cache = FileCache(DIGESTS, self._project)
            self._flushes.clear()

    def _reliable_status(self, path: str) -> os.stat_result | None:
        status = os.stat(path)
        if status.st_dev not in self._change_times:
            self._change_times[status.st_dev] = change_times_at(path)
        match self._change_times[status.st_dev]:
            case ChangeTimes.CURRENT:
                return status
            case ChangeTimes.CURRENT_WHEN_OPENED:
                with open(path, "rb", buffering=0) as file:
                    return os.fstat(file.fileno())
            case ChangeTimes.UNRELIABLE:
                return None

    def _flush(self, path: str, device: int) -> bool:
        """Return whether the changes from before the opening of the cache are on disk."""
        if self._flushes[device] > _SINGLE_FLUSHES_MAX:
            return True
        flush = os.fsync if self._flushes[device] < _SINGLE_FLUSHES_MAX else sync_file_system
        try:
            with open(path, "rb", buffering=0) as file:
                flush(file.fileno())
        except OSError:
            return False
        self._flushes[device] += 1
        return True
