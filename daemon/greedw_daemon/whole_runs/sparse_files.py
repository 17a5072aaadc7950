"""Hashes and copies files without reading their holes. All functions block, and raise OSError."""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import BinaryIO, Final

from greedw_p2p.compute.shipping.manifest import FileContent, Ranges, hash_file, new_hash
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.record import DIGEST_BYTES

Holes = tuple[tuple[int, int], ...]
"""Ascending ranges of zeros, each as its start and size. The last byte of a file is in none, so
writing the other ranges in order gives a file its size."""

_HOLE_BYTES_MIN: Final = 64 * KIB
_READ_BYTES: Final = MIB


def holes_in(path: str) -> Holes:
    """Return the holes that are worth skipping."""
    if (last := os.path.getsize(path) - 1) < _HOLE_BYTES_MIN:
        return ()
    holes: list[tuple[int, int]] = []
    end = 0
    with open(path, "rb", buffering=0) as file, suppress(OSError):  # it may not know its holes
        while end < last and (start := file.seek(end, os.SEEK_HOLE)) < last:
            end = min(max(_next_data(file.fileno(), start, last), start + 1), last)
            if end - start >= _HOLE_BYTES_MIN:
                holes.append((start, end - start))
    return tuple(holes)


def data_ranges(nbytes: int, holes: Holes, first: int = 0) -> Ranges:
    """Return the ranges of a file from an offset on, without its holes."""
    ranges: list[tuple[int, int]] = []
    for start, size in (*holes, (nbytes, 0)):
        if (end := min(start, nbytes)) > first:
            ranges.append((first, end - first))
        first = max(first, start + size)
    return ranges


def excess_of(nbytes: int, holes: Holes) -> int:
    """Return the size by which a file's holes exceed its data."""
    data_bytes = sum(size for _, size in data_ranges(nbytes, holes)) if holes else nbytes
    return max(nbytes - 2 * data_bytes, 0)


def hash_sparse(path: str, holes: Holes, on_read: Callable[[int], None]) -> FileContent:
    """Return the result of ``hash_file``."""
    if not holes:
        return hash_file(path, on_read)
    content_hash, zeros, position = new_hash(), memoryview(bytes(_READ_BYTES)), 0
    with open(path, "rb") as file:
        for start, part in _data_parts(file, holes):
            while position < start:
                size = min(start - position, _READ_BYTES)
                content_hash.update(zeros[:size])
                position += size
                on_read(size)
            content_hash.update(part)
            position += len(part)
            on_read(len(part))
    return FileContent(content_hash.digest()[:DIGEST_BYTES], position)


def copy_sparse(source: str, target: BinaryIO, on_write: Callable[[], None]) -> None:
    """Copy a file to an empty one."""
    with open(source, "rb") as file:
        for start, part in _data_parts(file, holes_in(source)):
            target.seek(start)
            target.write(part)
            on_write()
    target.flush()


def _next_data(descriptor: int, start: int, last: int) -> int:
    try:
        return os.lseek(descriptor, start, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return last


def _data_parts(file: BinaryIO, holes: Holes) -> Iterator[tuple[int, bytes]]:
    for first, nbytes in data_ranges(os.fstat(file.fileno()).st_size, holes):
        for start in range(first, first + nbytes, _READ_BYTES):
            yield start, os.pread(file.fileno(), min(first + nbytes - start, _READ_BYTES), start)
