"""The manifest of a program's data: the path, size and digest of each file outside its bundle.

The manifest is a file of the bundle, so the program's digest covers the data. The data is
transferred as one *stream*: the distinct file contents, concatenated in the manifest's order. A
receiver requests the byte ranges that it lacks, so small files need no round trip each.
"""

import bisect
import errno
import hashlib
import io
import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final, Protocol, Self

import msgspec

from greedw_p2p.compute.program_errors import ProgramError, format_name
from greedw_p2p.compute.shipping.bundle import is_valid_name
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.ids import Counter
from greedw_p2p.limits import DATA_FILES_MAX, MIB
from greedw_p2p.record import DIGEST_BYTES, Record, unpack

MANIFEST_FILE: Final = ".greedw-data"

new_hash: Final = hashlib.sha256
"""The hash of file contents. Most CPUs compute SHA-256 in hardware, twice as fast as BLAKE2b."""

_READ_BYTES: Final = 1 * MIB


class FileContent(Record, frozen=True, gc=False):
    """The identity of a file's content: the first bytes of its hash, and its size."""

    digest: Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]
    nbytes: Counter

    @classmethod
    def read(cls, file: io.FileIO, on_read: Callable[[int], None]) -> Self:
        """Hash an open file; raises OSError. ``on_read`` receives the size of each read."""
        content_hash = new_hash()
        nbytes = 0
        while part := file.read(_READ_BYTES):
            content_hash.update(part)
            nbytes += len(part)
            on_read(len(part))
        return cls(content_hash.digest()[:DIGEST_BYTES], nbytes)


def hash_file(path: str, on_read: Callable[[int], None] = lambda _: None) -> FileContent:
    """Return the identity of a file's content; raises OSError."""
    with open(path, "rb", buffering=0) as file:
        return FileContent.read(file, on_read)


class ManifestFile(Record, frozen=True, gc=False):
    """A file of a program's data. ``path`` is relative to the program's directory."""

    path: bytes
    content: FileContent


class DataManifest(Record, frozen=True):
    """A program's data files, and the directories that must exist even if they are empty."""

    files: Annotated[tuple[ManifestFile, ...], msgspec.Meta(max_length=DATA_FILES_MAX)] = ()
    directories: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=DATA_FILES_MAX)] = ()
    modified: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=DATA_FILES_MAX)] = ()
    """The files that the program has written to. Its workers will probably do the same."""

    @classmethod
    def create(
        cls,
        path_of: Callable[[str], str | Path],
        names: Iterable[str],
        directories: Iterable[str] = (),
        modified: Iterable[str] = (),
        content_of: Callable[[str], FileContent] = hash_file,
    ) -> Self:
        """Hash the named files.

        Raises:
            ProgramError: a file cannot be read.
        """
        files: list[ManifestFile] = []
        for name in sorted(names):
            try:
                files.append(ManifestFile(os.fsencode(name), content_of(str(path_of(name)))))
            except OSError as error:
                raise ProgramError(
                    f"{format_name(name)} cannot be read: {error.strerror}"
                ) from error
        return cls(
            tuple(files),
            tuple(map(os.fsencode, sorted(directories))),
            tuple(map(os.fsencode, sorted(modified))),
        )

    @classmethod
    def decode(cls, packed: bytes) -> Self:
        """Decode and validate a manifest from a peer or from disk.

        Raises:
            MalformedMessageError: the manifest is damaged, or a path escapes the directory.
        """
        manifest = unpack(packed, cls)
        paths = [*(file.path for file in manifest.files), *manifest.directories]
        for name in map(os.fsdecode, paths):
            if not is_valid_name(name):
                raise MalformedMessageError(
                    f"the program's data has an invalid file name {name[:80]!r}"
                )
        if len(set(paths)) < len(paths):
            raise MalformedMessageError("the program's data has a duplicate file name")
        return manifest

    @property
    def nbytes(self) -> int:
        """Total size of the files."""
        return sum(file.content.nbytes for file in self.files)

    def first_paths(self) -> dict[FileContent, bytes]:
        """Return the first path of each distinct content, in the order of the stream."""
        paths: dict[FileContent, bytes] = {}
        for file in self.files:
            paths.setdefault(file.content, file.path)
        return paths


class RangeReader(Protocol):
    """Bytes that are not in a single file."""

    def read(self, start: int, nbytes: int) -> bytes:
        """Return a range; raises OSError."""
        ...


Extent = tuple[bytes | RangeReader, int, int]
"""A range of local bytes: their file's path or their reader, the offset and the size."""


class DataStream:
    """Reads byte ranges of a stream whose parts are in local files."""

    def __init__(self, extents: Iterable[Extent]) -> None:
        """``extents`` are the stream's parts in order. An empty path marks an unavailable part."""
        self._extents: list[Extent] = []
        self._starts: list[int] = []
        self.nbytes = 0
        for path, offset, nbytes in extents:
            last = self._extents[-1] if self._extents else None
            if last is not None and (last[0], last[1] + last[2]) == (path, offset):
                self._extents[-1] = path, last[1], last[2] + nbytes
            elif nbytes:
                self._extents.append((path, offset, nbytes))
                self._starts.append(self.nbytes)
            self.nbytes += nbytes

    def read(self, start: int, nbytes: int) -> bytes:
        """Return a range of the stream, truncated at the stream's end.

        Raises:
            OSError: a file is missing, unreadable or too short.
        """
        parts: list[bytes] = []
        stop, index = min(start + nbytes, self.nbytes), bisect.bisect(self._starts, start) - 1
        while start < stop:
            path, offset, size = self._extents[index]
            skipped = start - self._starts[index]
            read = partial(read_exactly, path) if isinstance(path, bytes) else path.read
            parts.append(read(offset + skipped, min(size - skipped, stop - start)))
            start, index = start + len(parts[-1]), index + 1
        return b"".join(parts)


Ranges = Sequence[tuple[int, int]]
"""Byte ranges of a stream, each as its start and size."""


def read_exactly(path: bytes, offset: int, nbytes: int) -> bytes:
    """Return a range of a file; raises OSError, also if the file is too short."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        content = os.pread(descriptor, nbytes, offset)
    finally:
        os.close(descriptor)
    if len(content) < nbytes:
        raise OSError(errno.ENODATA, "it has become shorter", path)
    return content
