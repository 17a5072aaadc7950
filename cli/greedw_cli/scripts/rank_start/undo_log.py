"""The log of a first start's changes to files, and the check that no other process shares them.

The log has the *version* of each path before and after the first start's changes. Another version,
or an unknown entry in a directory that the first start has created, is another process's write.
The version is unknown while a file is open, except for appending, and after a change by another
program, a database or a raw descriptor. Such a file counts as the first start's own, unless it
extends its earlier content, as a common log does.
"""

import io
import json
import os
import posix
import shutil
import stat
from collections.abc import Iterator
from contextlib import suppress
from enum import StrEnum, auto
from pathlib import Path
from typing import Final, NamedTuple

from greedw_p2p.compute.interception.libraries import SHARED_MEMORY_FILES
from greedw_p2p.compute.interception.overlay import starts_with
from greedw_p2p.compute.shipping.file_layout import is_within

_MISSING_SIZE: Final = -1
DIRECTORY_SIZE: Final = -2
_UNOBSERVED: Final = ("/__pycache__", "-journal", "-wal", *SHARED_MEMORY_FILES)
"""The name endings of the files that imports and databases create in native code."""


class UndoError(Exception):
    """The files cannot be restored. The text is the reason."""


class LoggedChange(StrEnum):
    """The kind of a line of the log."""

    CREATED = auto()
    SAVED = auto()
    """``other`` is the copy of the earlier file, which had this ``inode``. A hard link in place of
    a copy must still have this time."""

    RENAMED = auto()
    """``other`` is the new name of an entry with this version."""

    MOVING = auto()
    """A program may move the entry with this ``inode`` and version to or into ``other``."""

    DISCARDED = auto()
    """A file with this time is about to be removed or overwritten, and has no copy."""

    UNRECORDED = auto()
    """A file with this version may change, and has no copy."""

    BEGUN = auto()
    """A change begins at this version."""

    ENDED = auto()
    """A change has resulted in this version."""

    OPENED = auto()
    """The file had this version when it was opened for appending."""

    APPENDED = auto()
    """``size`` bytes have been appended."""

    PASSED = auto()
    """A program gets a file with this version, and may change it without a record."""

    NAMED = auto()
    """A program's command has this name, so the program may create a file or a tree with it."""


class PathVersion(NamedTuple):
    """The size of a file, or a negative constant. A time of 0 matches any."""

    size: int
    time_ns: int = 0

    @classmethod
    def of(cls, path: str) -> "PathVersion":
        """Return the current version of a path."""
        try:
            status = posix.lstat(path)
        except OSError:
            return cls(_MISSING_SIZE)
        if stat.S_ISDIR(status.st_mode):
            return cls(DIRECTORY_SIZE)
        return cls(status.st_size, status.st_mtime_ns)


class UndoEntry(NamedTuple):
    """A line of the log."""

    change: LoggedChange
    path: str
    other: str = ""
    inode: int = 0
    size: int = 0
    time_ns: int = 0

    def append_to(self, log: Path) -> None:
        """Write the line. The log's directory is gone if the process has outlived the run."""
        with suppress(FileNotFoundError), io.FileIO(log, "a") as file:
            file.write(json.dumps(self).encode() + b"\n")


def read_checked(log: Path) -> list[UndoEntry]:
    """Return the changes to undo, oldest first.

    Raises:
        UndoError: a change was not recorded, or its undo would touch another process's write.
    """
    lines = log.read_bytes().split(b"\n")[:-1] if log.exists() else []
    entries = [UndoEntry(LoggedChange(kind), *rest) for kind, *rest in map(json.loads, lines)]
    entries = list(_with_actual_moves(entries))
    expected = _ExpectedFiles()
    for entry in entries:
        expected.apply(entry)
    expected.compare_with_disk()
    undone = LoggedChange.CREATED, LoggedChange.SAVED, LoggedChange.DISCARDED, LoggedChange.RENAMED
    return [entry for entry in entries if entry.change in undone]


def _with_actual_moves(entries: list[UndoEntry]) -> Iterator[UndoEntry]:
    """Replace each announced move by its result, or omit it if it has not happened."""
    for entry in entries:
        if entry.change is not LoggedChange.MOVING:
            yield entry
        elif not _is_at(entry, entry.path):
            places = entry.other, os.path.join(entry.other, os.path.basename(entry.path))
            place = next((one for one in places if _is_at(entry, one)), None)
            if place is None:
                raise UndoError(f"greedw has no copy of the earlier {entry.path}")
            yield entry._replace(change=LoggedChange.RENAMED, other=place)


def _is_at(entry: UndoEntry, path: str) -> bool:
    is_unchanged = PathVersion.of(path) == (entry.size, entry.time_ns)
    return is_unchanged and posix.lstat(path).st_ino == entry.inode


class _ExpectedFiles:
    """The files that the logged changes alone would leave. Methods raise UndoError."""

    def __init__(self) -> None:
        self._versions: dict[str, PathVersion] = {}
        self._changed: dict[str, LoggedChange] = {}
        self._copies: dict[str, str] = {}
        self._names: set[str] = set()
        self._passed: dict[str, PathVersion] = {}

    def apply(self, entry: UndoEntry) -> None:
        path = entry.path
        version = PathVersion(entry.size, entry.time_ns)
        if entry.change in {LoggedChange.BEGUN, LoggedChange.OPENED}:
            self._compare_passed(path, version)
        match entry.change:
            case LoggedChange.UNRECORDED | LoggedChange.MOVING:
                if not _is_at(entry, path):
                    raise UndoError(f"greedw has no copy of the earlier {path}")
            case LoggedChange.SAVED if entry.time_ns not in {
                0,
                PathVersion.of(entry.other).time_ns,
            }:
                raise UndoError(f"greedw has no copy of the earlier {path}")
            case LoggedChange.CREATED | LoggedChange.SAVED | LoggedChange.DISCARDED:
                self._changed[path] = entry.change
                self._copies[path] = entry.other
            case LoggedChange.RENAMED:
                self._rename(path, entry.other, is_tree=entry.size == DIRECTORY_SIZE)
            case LoggedChange.BEGUN:
                self._compare(path, version)
                self._versions.pop(path, None)
            case LoggedChange.ENDED:
                self._versions[path] = version
            case LoggedChange.OPENED:
                self._versions.setdefault(path, version)
            case LoggedChange.APPENDED:
                if earlier := self._versions.get(path):
                    self._versions[path] = PathVersion(max(earlier.size, 0) + entry.size)
            case LoggedChange.PASSED:
                if path not in self._changed:
                    self._passed.setdefault(path, version)
            case LoggedChange.NAMED:
                self._names.add(path)

    def compare_with_disk(self) -> None:
        for path in tuple(self._passed):
            self._compare_passed(path, PathVersion.of(path))
        for path in self._versions:
            self._compare(path, PathVersion.of(path))
        for path, copy in self._copies.items():
            if path not in self._versions and _extends(path, copy):
                raise UndoError(f"another process may have changed {path}")
        for path, change in self._changed.items():
            if os.path.realpath(parent := os.path.dirname(path)) != parent:
                continue  # the first start has replaced that directory by a link
            is_from_program = path not in self._versions and os.path.basename(path) in self._names
            if change is not LoggedChange.RENAMED and is_directory(path) and not is_from_program:
                self._compare_entries(path)

    def _compare_passed(self, path: str, found: PathVersion) -> None:
        if self._passed.pop(path, found) != found:
            raise UndoError(f"a program that it has started may have changed {path}")

    def _compare_entries(self, directory: str) -> None:
        for name in sorted(set(posix.listdir(directory)) - self._names):
            path = os.path.join(directory, name)
            if path not in self._changed and not path.endswith(_UNOBSERVED):
                raise UndoError(f"another process may have written {path}")

    def _compare(self, path: str, found: PathVersion) -> None:
        expected = self._versions.get(path, found)
        is_equal = expected.size == found.size and expected.time_ns in {0, found.time_ns}
        parent = os.path.dirname(path)
        if not is_equal and path in self._changed and os.path.realpath(parent) == parent:
            raise UndoError(f"another process may have changed {path}")

    def _rename(self, old: str, new: str, *, is_tree: bool) -> None:
        for path in [one for one in self._passed if is_within(one, old)]:
            self._passed[new + path.removeprefix(old)] = self._passed.pop(path)
        self._changed.setdefault(old, LoggedChange.RENAMED)
        paths = [one for one in self._changed if is_within(one, old)] if is_tree else [old]
        for path in paths:
            moved = new + path.removeprefix(old)
            self._changed[moved] = self._changed.pop(path)
            if path in self._versions:
                self._versions[moved] = self._versions.pop(path)
        self._changed.setdefault(old, LoggedChange.CREATED)  # the undo clears that place


def _extends(path: str, copy: str) -> bool:
    if not (is_file(path) and is_file(copy)) or os.path.getsize(path) <= os.path.getsize(copy):
        return False
    return starts_with(path, copy)


def copy_entry(source: str, target: str) -> None:
    """Copy a file, a link or a directory without its content."""
    if is_directory(source):
        os.mkdir(target, stat.S_IMODE(posix.lstat(source).st_mode))
    elif is_file(source):
        # An intercepted read would share the file with the other ranks.
        with open(posix.open(source, os.O_RDONLY), "rb") as old, open(target, "wb") as new:
            status = os.fstat(old.fileno())
            with suppress(PermissionError):  # the target has another owner
                os.fchmod(new.fileno(), stat.S_IMODE(status.st_mode))
            shutil.copyfileobj(old, new)
        with suppress(PermissionError):
            os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
    else:
        os.symlink(posix.readlink(source), target)


def mode_of(path: str) -> int:
    """Return the type and permissions of an entry, or 0 if there is none."""
    try:
        return posix.lstat(path).st_mode
    except OSError:
        return 0


def is_directory(path: str) -> bool:
    """Return whether an entry is a directory, and no link to one."""
    return stat.S_ISDIR(mode_of(path))


def is_file(path: str) -> bool:
    """Return whether an entry is a regular file, and no link to one."""
    return stat.S_ISREG(mode_of(path))
