"""The directory in which a host runs one project, and which keeps its files from run to run.

::

    hosted/projects/<key>/files/    the origin's absolute paths, below one root
                          index     the files that greedw has put there; the store's entry
                          in-use    the index, from an attempt's start until its results have left

Only a file that still has its version in the index may be reused or deleted. Any other one is a
*stray*: a run on another device has written it, through a path that one of its inputs remembers.

A *name* is a path below the root, with its leading slash. All functions and methods block.
"""

import fcntl
import os
import stat
from collections.abc import Callable, Container, Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.cluster.state_files import write_file
from greedw_p2p.compute.shipping.manifest import FileContent
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.limits import PATH_BYTES_MAX, PATH_DEPTH_MAX
from greedw_p2p.record import Record, pack, unpack

Version = tuple[int, ...]

_TIME_NS_MAX: Final = 2**63 - 1


class CopiedFile(Record, frozen=True, gc=False):
    """A file or a link. ``content`` is None unless the file has exactly its submitted bytes."""

    version: Version
    content: FileContent | None = None
    remembered: bytes = b""
    """A path in the file that does not lead to this copy."""


class CopyIndex(Record, frozen=True):
    """The files by name, and the places for which they were translated and searched."""

    files: dict[bytes, CopiedFile] = msgspec.field(default_factory=dict[bytes, CopiedFile])
    translated_for: tuple[bytes, ...] = ()
    searched_for: tuple[bytes, ...] = ()

    def unchanged(self, name: bytes, status: os.stat_result) -> CopiedFile | None:
        """Return a file's entry; None for a stray."""
        file = self.files.get(name)
        return file if file is not None and file.version == version_of(status) else None


class ProjectCopy:
    """One project's directory. Its methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self.files: Final = path / "files"
        self.root: Final = bytes(self.files)
        self.index: Final = path / "index"
        self._used_index: Final = path / "in-use"

    @property
    def is_in_use(self) -> bool:
        """Whether an attempt has the directory."""
        return self._used_index.exists()

    def read_index(self) -> CopyIndex:
        """Return the index. Without a readable one, all files are strays."""
        for path in (self.index, self._used_index):
            with suppress(FileNotFoundError, MalformedMessageError):
                return unpack(path.read_bytes(), CopyIndex)
        return CopyIndex()

    def begin_use(self) -> None:
        """End the store's entry, since an evicted file would look like one that a run removed."""
        self.files.mkdir(parents=True, exist_ok=True)
        with self._locked(), suppress(FileNotFoundError):
            self.index.rename(self._used_index)

    def write_index(self, index: CopyIndex) -> None:
        """Replace the index of a directory in use; raises StateDirError."""
        write_file(self._used_index, pack(index))

    def end_use(self) -> None:
        """Make the directory an entry of the store."""
        with suppress(FileNotFoundError):
            os.utime(self._used_index)
            self._used_index.rename(self.index)

    def strays(self) -> list[bytes]:
        """Return the names of the files that may have no other copy."""
        index = self.read_index()
        skipped: dict[bytes, str] = {}
        found = scan(self.root, skipped.setdefault)
        files = [one for one in found if stat.S_ISREG(one[1].st_mode)]
        return [*(name for name, one in files if index.unchanged(name, one) is None), *skipped]

    def evict(self) -> None:
        """Delete all but the strays, unless an attempt has taken the directory."""
        with self._locked():
            if self.index.exists():
                self.remove_unchanged()
                self.index.unlink()
                remove_empty_directories(self.root)

    def remove_unchanged(self, kept: Container[bytes] = ()) -> None:
        """Delete the files that have their version in the index, unless they are ``kept``."""
        index = self.read_index()
        for name, status in scan(self.root):
            if index.unchanged(name, status) is not None and name not in kept:
                os.unlink(self.root + name)

    @contextmanager
    def _locked(self) -> Generator[None]:
        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)


def version_of(status: os.stat_result) -> Version:
    """Return the values that each change of a file or a link alters. A directory has none."""
    if stat.S_ISDIR(status.st_mode):
        return ()
    return status.st_size, recordable_time(status.st_mtime_ns), status.st_ctime_ns, status.st_ino


def recordable_time(time_ns: int) -> int:
    """Return the nearest time that a record can hold, which is between the years 1677 and 2262."""
    return max(min(time_ns, _TIME_NS_MAX), -_TIME_NS_MAX)


def excess_in(name: bytes) -> str:
    """Return the limit of a project's paths that a name exceeds; may be empty."""
    if len(name) > PATH_BYTES_MAX:
        return f"its path has over {PATH_BYTES_MAX:,} bytes"
    return f"its path has over {PATH_DEPTH_MAX} levels" if name.count(b"/") > PATH_DEPTH_MAX else ""


def scan(
    root: bytes, on_skip: Callable[[bytes, str], object] = lambda _name, _reason: None
) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the names below a root, each directory before its entries, and make them readable.

    ``on_skip`` gets each name that exceeds a limit, and each directory that cannot be read.
    """
    pending = [b""] if os.path.isdir(root) else []
    while pending:
        parent = pending.pop()
        try:
            entries = _entries_of(root + parent)
        except FileNotFoundError:
            continue
        except OSError as error:
            on_skip(parent, f"it cannot be read there ({error.strerror})")
            continue
        for entry, status in entries:
            name = b"%b/%b" % (parent, entry)
            if excess := excess_in(name):
                on_skip(name, excess)
                continue
            yield name, status
            if stat.S_ISDIR(status.st_mode):
                pending.append(name)


def remove_empty_directories(top: bytes) -> None:
    """Remove the directories at and below a path that have no file."""
    directories = [name for name, status in scan(top) if stat.S_ISDIR(status.st_mode)]
    for name in (*reversed(directories), b""):
        with suppress(OSError):
            os.rmdir(top + name)


def _entries_of(path: bytes) -> list[tuple[bytes, os.stat_result]]:
    entries: list[tuple[bytes, os.stat_result]] = []
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for entry in map(os.fsencode, os.listdir(directory)):
            try:
                status = os.lstat(entry, dir_fd=directory)
            except FileNotFoundError:  # a run on another device may be writing here
                continue
            needed = stat.S_IRWXU if stat.S_ISDIR(status.st_mode) else stat.S_IRUSR
            if status.st_mode & needed != needed:
                with suppress(OSError):  # it may belong to another user, as after docker run
                    os.chmod(entry, status.st_mode | needed, dir_fd=directory)
            entries.append((entry, status))
    finally:
        os.close(directory)
    return entries
