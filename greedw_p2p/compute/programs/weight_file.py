"""The file in which all processes of a machine keep their offloaded frozen weights.

Rules:

1. Pieces are addressed by content, so equal weights are stored once, in any format. The page cache
   holds them only while the host has memory to spare.
2. The file only grows. A piece's header is written last, so a crash leaves no partial piece.
3. A process adds at most the size of its frozen weights, because they may change between turns.
4. The caller keeps a piece in its own memory if the file does not take it.
"""

import errno
import fcntl
import os
import struct
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import xxhash

from greedw_p2p.compute.programs.host import print_warning
from greedw_p2p.disk_limit import require_room
from greedw_p2p.errors import CheckpointError
from greedw_p2p.sizes import format_size

USERS_FILE: Final = "frozen-weights"
"""The file in the state directory through which processes find the unnamed file."""

_HEADER: Final = struct.Struct("<16sQ")
_POLL_S: Final = 0.005
_LOCK_ATTEMPTS: Final = 1000
"""Another process holds the lock for one piece, unless it has been suspended."""


class StoredPiece(NamedTuple):
    """The digest of a piece, and its position in the file."""

    digest: bytes
    offset: int


class WeightFile:
    """One process's access to the file. It stores nothing until ``open`` is called."""

    def __init__(self) -> None:
        self._file: int | None = None
        self._directory = Path()
        self._pieces: Final[dict[bytes, StoredPiece]] = {}
        self._end = self._added_bytes = 0
        self._has_failed = False

    @property
    def is_open(self) -> bool:
        """Whether this process has a file."""
        return self._file is not None

    def open(self, descriptor: int | None, directory: Path) -> None:
        """Use a file on the disk of a state directory."""
        self._file, self._directory = descriptor, directory

    def store(self, content: memoryview, total_bytes: int) -> StoredPiece | None:
        """Find or add one piece of a process's ``total_bytes`` of frozen weights."""
        digest = xxhash.xxh3_128_digest(content)
        if self._file is None or self._has_failed or digest in self._pieces:
            return self._pieces.get(digest)
        left_bytes = total_bytes - self._added_bytes
        try:
            with _locked(self._file):
                self._read_headers(self._file)
                if digest not in self._pieces and len(content) <= left_bytes:
                    # The job's snapshots need the disk more, so as much again must stay free.
                    require_room(self._directory, left_bytes + total_bytes)
                    self._append(self._file, digest, content)
        except OSError as error:
            self._has_failed = True
            print_warning(
                f"the script and its worker each need up to {format_size(total_bytes)} of host "
                f"memory for frozen weights, which cannot be stored in {self._directory}: "
                f"{error.strerror}"
            )
        return self._pieces.get(digest)

    def read(self, piece: StoredPiece, target: memoryview) -> None:
        """Fill a buffer of the piece's size; raises CheckpointError."""
        assert self._file is not None
        try:
            os.preadv(self._file, [target], piece.offset)
        except OSError as error:
            raise self._read_error(str(error.strerror)) from error
        if xxhash.xxh3_128_digest(target) != piece.digest:  # a delayed write can fail silently
            raise self._read_error("their content has changed")

    def _read_error(self, reason: str) -> CheckpointError:
        return CheckpointError(
            f"the frozen weights in {self._directory} cannot be read: {reason}",
            hint="check that disk, and continue with greedw resume",
        )

    def _read_headers(self, file: int) -> None:
        while len(header := os.pread(file, _HEADER.size, self._end)) == _HEADER.size:
            digest, size = _HEADER.unpack(header)
            if not size:
                return
            self._pieces[digest] = StoredPiece(digest, self._end + _HEADER.size)
            self._end += _HEADER.size + size

    def _append(self, file: int, digest: bytes, content: memoryview) -> None:
        os.ftruncate(file, self._end)  # a killed process may have left content without a header
        try:
            _write(file, content, self._end + _HEADER.size)
            _write(file, _HEADER.pack(digest, len(content)), self._end)
        except OSError:
            os.ftruncate(file, self._end)
            raise
        self._added_bytes += len(content)
        self._read_headers(file)


def _write(file: int, content: bytes | memoryview, offset: int) -> None:
    if os.pwrite(file, content, offset) < len(content):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@contextmanager
def _locked(file: int) -> Generator[None]:
    for _ in range(_LOCK_ATTEMPTS):
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except (BlockingIOError, PermissionError):
            time.sleep(_POLL_S)
    else:
        raise OSError(errno.EBUSY, "another process keeps the file locked")
    try:
        yield
    finally:
        fcntl.lockf(file, fcntl.LOCK_UN)


WEIGHT_FILE: Final = WeightFile()
