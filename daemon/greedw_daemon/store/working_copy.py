"""The working copy of a program's data: ordinary files in the program's working directory.

A file is a hard link into a split pack, or a copy. A copy is verified while it is written and then
renamed into place. A file's modification time is derived from its digest, which reveals a later
change without reading the file.

All functions and methods block.
"""

import os
import secrets
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_p2p.compute.shipping.manifest import DataManifest, FileContent, new_hash
from greedw_p2p.record import DIGEST_BYTES

_INCOMING: Final = "incoming-"
"""Name prefix of an unfinished file, which is a sibling of the working directory."""

_EARLIEST_MTIME_S: Final = 1_000_000_000
_NS_PER_S: Final = 1_000_000_000


class WorkingCopy:
    """Writes data files into a directory, one at a time."""

    def __init__(self, directory: Path) -> None:
        self._prefix = os.path.join(os.fsencode(directory), b"")
        self._incoming = os.fsencode(directory.with_name(f"{_INCOMING}{secrets.token_hex(8)}"))
        self._hash = new_hash()
        self.position = 0
        """Number of bytes of the unfinished file."""

    def make_directories(self, manifest: DataManifest) -> None:
        """Create all directories of a manifest; raises OSError."""
        parents = {file.path.rpartition(b"/")[0] for file in manifest.files}
        for path in sorted(parents.union(manifest.directories)):
            os.makedirs(self._prefix + path, exist_ok=True)

    def is_intact(self, path: bytes, content: FileContent) -> bool:
        """Return whether a file has been written and has not changed since."""
        return is_intact(self._prefix + path, content)

    def link(self, source: bytes, paths: Sequence[bytes]) -> None:
        """Put a verified file at all ``paths``; raises OSError.

        Only the first is a link, so that a write to one path never shows at another.
        """
        target = self._prefix + paths[0]
        try:
            os.link(source, target)
        except FileExistsError:
            if not (os.path.exists(target) and os.path.samefile(source, target)):
                os.unlink(target)
                self.link(source, paths[:1])
        except OSError:  # the file system has no hard links
            self._copy(source, paths[:1])
        self._copy(source, paths[1:])

    def append(self, content: FileContent, paths: Sequence[bytes], part: memoryview) -> bool:
        """Write the next part of a content. After its last part, put it at all ``paths``.

        Returns:
            False if the content is complete but has another digest. It is then discarded.

        Raises:
            OSError: a file cannot be written.
        """
        # A later part must not recreate the file, which may have been removed.
        mode = os.O_APPEND if self.position else os.O_CREAT | os.O_TRUNC
        descriptor = os.open(self._incoming, os.O_WRONLY | os.O_CLOEXEC | mode, 0o600)
        try:
            self._hash.update(part)
            self.position += len(part)
            while part:
                part = part[os.write(descriptor, part) :]
            if self.position < content.nbytes:
                return True
            mark_intact(descriptor, content)
        finally:
            os.close(descriptor)
        if self._hash.digest()[:DIGEST_BYTES] != content.digest:
            self.discard()
            return False
        self._hash, self.position = new_hash(), 0
        os.rename(self._incoming, self._prefix + paths[0])
        self._copy(self._prefix + paths[0], paths[1:])
        return True

    def _copy(self, source: bytes, paths: Sequence[bytes]) -> None:
        for path in paths:
            shutil.copy2(os.fsdecode(source), os.fsdecode(self._incoming))
            os.rename(self._incoming, self._prefix + path)

    def discard(self) -> None:
        """Delete the unfinished file."""
        self._hash, self.position = new_hash(), 0
        _unlink_all((self._incoming,))


class ContentVerifier(WorkingCopy):
    """Verifies contents without writing them."""

    def append(self, content: FileContent, paths: Sequence[bytes], part: memoryview) -> bool:
        """Return False if the part completes a content that has another digest."""
        del paths
        self._hash.update(part)
        self.position += len(part)
        if self.position < content.nbytes:
            return True
        found, self._hash, self.position = self._hash.digest(), new_hash(), 0
        return found[:DIGEST_BYTES] == content.digest


def mark_intact(file: bytes | int, content: FileContent) -> None:
    """Give a file, by its path or descriptor, the modification time of its content."""
    os.utime(file, ns=(_mtime_ns(content), _mtime_ns(content)))


def is_intact(path: bytes, content: FileContent) -> bool:
    """Return whether a file has not changed since ``mark_intact``."""
    try:
        status = os.stat(path)
    except OSError:
        return False
    return (status.st_size, status.st_mtime_ns) == (content.nbytes, _mtime_ns(content))


def remove_unfinished_files(directory: Path) -> None:
    """Delete the files that interrupted writers of a working copy have left."""
    _unlink_all(map(os.fsencode, directory.parent.glob(f"{_INCOMING}*")))


def remove_working_copy(directory: Path, manifest: DataManifest) -> None:
    """Delete a manifest's files from a directory. The program's outputs stay."""
    remove_unfinished_files(directory)
    prefix = os.path.join(os.fsencode(directory), b"")
    _unlink_all(prefix + file.path for file in manifest.files)


def _unlink_all(paths: Iterable[bytes]) -> None:
    for path in paths:
        with suppress(OSError):
            os.unlink(path)


def _mtime_ns(content: FileContent) -> int:
    """Return a time from 2001 to 2003, in even seconds, which every file system can store."""
    return (_EARLIEST_MTIME_S + 2 * int.from_bytes(content.digest[:3])) * _NS_PER_S
