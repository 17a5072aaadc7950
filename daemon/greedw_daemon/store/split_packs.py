"""Packs with one file per content, to which working copies can link.

Each file is named after its offset in the pack. A complete file has the modification time of a
working copy's file, which reveals a write through a link.

All methods block.
"""

import bisect
import os
from array import array
from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Final

from greedw_daemon.store.working_copy import mark_intact
from greedw_p2p.compute.shipping.manifest import FileContent, read_exactly

CONTENTS: Final = "contents"


class SplitPack:
    """Reads and writes the files of a pack like one file. Methods raise OSError."""

    def __init__(self, directory: Path, contents: Sequence[FileContent]) -> None:
        self._prefix: Final = os.path.join(os.fsencode(directory / CONTENTS), b"")
        self._starts: Final = array("Q", accumulate((one.nbytes for one in contents), initial=0))

    def path_at(self, offset: int) -> bytes:
        """Return the file of the content that starts at an offset."""
        return b"%b%d" % (self._prefix, offset)

    def stored_bytes(self) -> int:
        """Return the length of the start that an interrupted transfer has left."""
        for number, _, size in self._pieces(0, self._starts[-1]):
            start = self._starts[number]
            try:
                found = os.stat(self.path_at(start)).st_size
            except OSError:
                return start
            if found < size:
                return start + found
        return self._starts[-1]

    def read(self, start: int, nbytes: int) -> bytes:
        """Return a range of the pack."""
        return b"".join(
            read_exactly(self.path_at(self._starts[number]), skipped, size)
            for number, skipped, size in self._pieces(start, nbytes)
        )

    def write(self, start: int, part: memoryview) -> bool:
        """Add the bytes of a range that are missing. Return False if the stored ones differ.

        Nothing is overwritten, because a concurrent upload may have verified those bytes.
        """
        if not start:  # a later part must not recreate a pack that was deleted as damaged
            os.makedirs(self._prefix, 0o700, exist_ok=True)
        for number, skipped, size in self._pieces(start, len(part)):
            if not _extend(self.path_at(self._starts[number]), skipped, part[:size]):
                return False
            part = part[size:]
        return True

    def mark_verified(self, contents: Sequence[FileContent]) -> None:
        """Give the complete files their modification times."""
        for start, content in zip(self._starts, contents, strict=False):
            mark_intact(self.path_at(start), content)

    def _pieces(self, start: int, nbytes: int) -> Iterator[tuple[int, int, int]]:
        """Yield the number of each content in a range, and the range's offset and size in it."""
        stop = start + nbytes
        number = bisect.bisect(self._starts, start) - 1
        while start < stop:
            end = min(stop, self._starts[number + 1])
            yield number, start - self._starts[number], end - start
            start = end
            number += 1


def _extend(path: bytes, offset: int, part: memoryview) -> bool:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        overlap = min(os.lseek(descriptor, 0, os.SEEK_END) - offset, len(part))
        if overlap < 0:
            return False
        if overlap and os.pread(descriptor, overlap, offset) != bytes(part[:overlap]):
            return False
        part = part[overlap:]
        while part:
            part = part[os.write(descriptor, part) :]
    finally:
        os.close(descriptor)
    return True
