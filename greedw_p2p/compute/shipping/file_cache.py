"""Results of reading a project's files, which are kept between runs in the user's cache directory.

A result belongs to a file's name, device, inode, size, modification time and status change time.
No program can set the last one, so ``cp -p`` and ``touch`` cannot hide a change. A file that has
just changed gets no entry, because its next change may have the same timestamps.

A cache that is damaged or cannot be written only costs time.
"""

import hashlib
import os
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from greedw_p2p.atomic_files import replacing
from greedw_p2p.limits import DATA_FILES_MAX
from greedw_p2p.record import DIGEST_BYTES

SETTLED_NS: Final = 2_000_000_000
"""The coarsest resolution of timestamps."""

DIGESTS: Final = "digests"
"""The kind of cache with the digest of each file's content."""

_KEPT_S: Final = 90 * 24 * 3600
_SAVE_INTERVAL_S_MIN: Final = 2.0
_SAVE_INTERVAL_S_MAX: Final = 120.0
"""A script may end before its data has been read, so results are saved at doubling intervals."""


class FileCache:
    """One kind of result for the files of one project. Call ``close`` to save it."""

    def __init__(self, kind: str, project: str) -> None:
        self._path: Final = _path_of(kind, project)
        self._results: Final = self._load()
        """Ordered by their last use."""

        self._settled_before_ns: Final = time.time_ns() - SETTLED_NS
        self._unsaved = 0
        self._interval_s = _SAVE_INTERVAL_S_MIN
        self._saved_s = time.monotonic()

    def get(self, name: str, status: os.stat_result) -> bytes | None:
        """Return the result for this version of a file, if it is known."""
        key = _key_of(name, status)
        if (result := self._results.pop(key, None)) is not None:
            self._results[key] = result
        return result

    def accepts(self, status: os.stat_result) -> bool:
        """Return whether a file's last change was well before this cache was opened."""
        return status.st_ctime_ns < self._settled_before_ns

    def put(self, name: str, status: os.stat_result, result: bytes) -> None:
        """Add a result. ``status`` precedes the read, so a change during the read voids it."""
        if self.accepts(status):
            self._add(name, status, result)

    def put_backdated(self, name: str, status: os.stat_result, result: bytes) -> None:
        """Add the result for a file that the caller has just created with an earlier time.

        Even a write with the same status change time would give it another modification time.
        """
        if status.st_mtime_ns < status.st_ctime_ns - SETTLED_NS:
            self._add(name, status, result)

    def close(self) -> None:
        """Save the new results."""
        if self._unsaved:
            excess = max(len(self._results) - DATA_FILES_MAX, 0)
            for key in list(islice(self._results, excess)):
                del self._results[key]
            self._save()
        self._results.clear()

    def _add(self, name: str, status: os.stat_result, result: bytes) -> None:
        self._results[_key_of(name, status)] = result
        self._unsaved += 1
        if time.monotonic() - self._saved_s > self._interval_s:
            self._interval_s = min(2 * self._interval_s, _SAVE_INTERVAL_S_MAX)
            self._save()

    def _load(self) -> dict[bytes, bytes]:
        if self._path is not None:
            with suppress(OSError, msgspec.DecodeError):
                stored = memoryview(self._path.read_bytes())
                if xxhash.xxh3_128_digest(stored[DIGEST_BYTES:]) == bytes(stored[:DIGEST_BYTES]):
                    os.utime(self._path)
                    return msgspec.msgpack.decode(stored[DIGEST_BYTES:], type=dict[bytes, bytes])
        return {}

    def _save(self) -> None:
        if self._path is not None:
            with suppress(OSError):
                _write(self._path, msgspec.msgpack.encode(self._results))
                _remove_unused(self._path.parent)
        self._unsaved = 0
        self._saved_s = time.monotonic()


def _key_of(name: str, status: os.stat_result) -> bytes:
    version = status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    encoded = name.encode(errors="surrogateescape")  # faster than os.fsencode
    return xxhash.xxh3_128_digest(b"%d %d %d %d %d " % version + encoded)


def _path_of(kind: str, project: str) -> Path | None:
    """Return a cache's file; None if its directory is another user's, as under ``sudo``."""
    caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    # Machines that share a home directory have unrelated device numbers.
    identity = os.fsencode(f"{kind}\0{os.uname().nodename}\0{project}")
    path = Path(caches, "greedw", "files", hashlib.sha256(identity).hexdigest()[:32])
    for parent in path.parents if path.is_absolute() else ():
        with suppress(OSError):
            return path if parent.stat().st_uid == os.geteuid() else None
    return None


def _write(path: Path, content: bytes) -> None:
    for directory in (path.parent.parent, path.parent):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with replacing(path) as draft, draft.open("xb") as file:
        file.write(xxhash.xxh3_128_digest(content))
        file.write(content)


def _remove_unused(directory: Path) -> None:
    for path in directory.iterdir():
        if time.time() - path.stat().st_mtime > _KEPT_S:
            path.unlink()
