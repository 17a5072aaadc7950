"""Undoes the changes to files by a command's first start, before it starts again as a rank.

A script may refuse an existing output directory, number its runs, or resume from any checkpoint.
Until the first order, the command's Python processes therefore record each path's earlier state.
The first start's own files move to a hidden directory, so nothing is deleted.

A partial undo could remove the result of an input that is gone. Nothing is undone if a change
could not be recorded. Unknown programs and native libraries are not observed.
"""

import glob
import json
import os
import posix
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import StrEnum, auto
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

from greedw_daemon.rank_process.files.homes import hidden_entry
from greedw_daemon.rank_process.launching.orders import LaunchFiles
from greedw_daemon.system.proc_files import descriptor_path, resolved_path
from greedw_p2p.disk_limit import require_room
from greedw_p2p.interception.functions import ALL_FUNCTIONS, IMPORT
from greedw_p2p.interception.policy import FilePolicy, Operand, PathArgument, PolicyStage, Use
from greedw_p2p.limits import KIB, MIB

_COPIED_BYTES_MAX: Final = 256 * MIB
"""Per process. Most commands launch their ranks, and never need the copies."""

_DATABASES: Final = ("lmdb.", "sqlite3.")
"""Another program may be using an existing database, which an earlier copy would corrupt."""


class _Change(StrEnum):
    CREATED = auto()
    SAVED = auto()
    RENAMED = auto()
    UNRECORDED = auto()


class _Entry(NamedTuple):
    """A line of the log. ``other`` is a new name, or the copy of the file with this ``inode``."""

    change: _Change
    path: str
    other: str
    inode: int


class UndoRecorder(FilePolicy):
    """Records the changes of one process."""

    stage = PolicyStage.RECORDING
    functions = ALL_FUNCTIONS - {IMPORT}

    def __init__(self, files: LaunchFiles, is_shared: Callable[[str], bool]) -> None:
        self._files = files
        self._is_shared = is_shared
        self._recorded: set[str] = set()
        self._free_bytes = _COPIED_BYTES_MAX

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:  # noqa: ANN401
        """Record the path that a function changes."""
        last = arguments[-1]
        if last.use < Use.REMOVE or last.use is Use.MOVE or self._files.orders():
            return proceed(*arguments)
        paths = [_resolved(one.path, one.dir_fd, follows=one.follows) for one in arguments]
        self._before(paths[-1], Use.CREATE if last.function.startswith(_DATABASES) else last.use)
        result = proceed(*arguments)
        if last.function in {"os.rename", "os.replace"}:
            self._record_rename(*paths)
        elif last.function == "os.link":  # a write to the new name changes an earlier file
            self._recorded.discard(paths[-1])
        return result

    def locate_operand(self, operand: Operand) -> None:
        """Record the paths that a program such as ``mkdir`` changes."""
        if operand.is_fragment or operand.use < Use.REMOVE or self._files.orders():
            return
        given = os.path.join(operand.directory, operand.word)
        for name in glob.glob(given) if operand.is_pattern else [given]:
            path = _resolved(name, None, follows=operand.use >= Use.UPDATE)
            if operand.use is Use.MOVE or (operand.use is Use.REMOVE and os.path.isdir(path)):
                self._add(_Change.UNRECORDED, path)
            else:
                self._before(path, operand.use)

    def _concerns(self, path: str) -> bool:
        if not path or path.startswith(str(self._files.undo_log)) or not self._is_shared(path):
            return False
        top = hidden_entry(path)  # a library's settings and downloads are valid for any start
        return not top or top == hidden_entry(_resolved(os.curdir, None, follows=True))

    def _before(self, path: str, use: Use) -> None:
        if not self._concerns(path):
            return
        try:
            status = posix.lstat(path)
        except FileNotFoundError:
            if use is Use.REMOVE:
                return
            # Each creation counts, because a link may take the place of a file or a directory.
            self._before(os.path.dirname(path), Use.MAKE_DIRECTORY)  # as in mkdir -p
            self._recorded.add(path)
            self._add(_Change.CREATED, path)
        except OSError:  # the function fails too
            return
        else:
            if path in self._recorded:
                return
            has_content = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
            is_removed_directory = stat.S_ISDIR(status.st_mode) and use is Use.REMOVE
            if is_removed_directory or (has_content and use < Use.CREATE):
                self._recorded.add(path)
                self._save(path, status)

    def _save(self, path: str, status: os.stat_result) -> None:
        nbytes = status.st_size + 4 * KIB
        copy = f"{self._files.undo_log}-{os.urandom(8).hex()}"
        self._free_bytes -= nbytes
        if self._free_bytes >= 0:
            with suppress(OSError):
                require_room(self._files.undo_log.parent, nbytes)
                _copy_entry(path, copy)
                self._add(_Change.SAVED, path, copy, status.st_ino)
                return
        self._add(_Change.UNRECORDED, path)

    def _record_rename(self, old: str, new: str) -> None:
        if not self._concerns(old) and not self._concerns(new):
            return
        self._add(_Change.RENAMED, old, new)
        self._recorded -= {old, new}
        if os.path.isdir(new):
            self._recorded.clear()

    def _add(self, change: _Change, path: str, other: str = "", inode: int = 0) -> None:
        # The scratch directory is gone if the process has outlived the run.
        with suppress(FileNotFoundError), self._files.undo_log.open("ab", buffering=0) as file:
            file.write(json.dumps(_Entry(change, path, other, inode)).encode() + b"\n")


def undo_changes(files: LaunchFiles, kept: Path) -> str:
    """Undo the changes of a command that has ended, and move its files to the directory ``kept``.

    Returns:
        A sentence for the user about these files; empty if there are none.
    """
    lines = files.undo_log.read_bytes().split(b"\n")[:-1] if files.undo_log.exists() else []
    entries = [_Entry(_Change(kind), *rest) for kind, *rest in map(json.loads, lines)]
    for change, path, *_ in entries:
        if change is _Change.UNRECORDED:
            return f"The first start's files remain, because its change of {path} cannot be undone."
    try:
        with suppress(OSError):  # empty directories need no place
            kept.mkdir(mode=0o700)
        for entry in reversed(entries):
            _undo(entry, kept)
    except OSError as error:
        return f"Only some of the first start's files have moved to {kept.name}: {error}."
    with suppress(OSError):
        kept.rmdir()
    return f"The first start's files have moved to {kept.name}." if kept.exists() else ""


def _undo(entry: _Entry, kept: Path) -> None:
    change, path, other, inode = entry
    if os.path.realpath(parent := os.path.dirname(path)) != parent:
        # An unobserved program has made this link, and the path now names another file.
        raise OSError(f"{parent} has become a link")
    if change is _Change.RENAMED and (path == other or not os.path.lexists(other)):
        return
    if change is _Change.SAVED and _is_directory(path) and _is_directory(other):
        return
    name = os.path.relpath(path, kept.parent)
    name = path.lstrip(os.sep) if name.startswith(os.pardir) else name
    is_same_file = all(map(_is_file, (path, other))) and posix.lstat(path).st_ino == inode
    if change is _Change.SAVED and is_same_file and os.access(path, os.W_OK):
        _copy_entry(path, _unused(kept, name))  # the file keeps its links and its open descriptors
    else:
        _move_aside(path, kept, name)
    if change is _Change.RENAMED:
        os.makedirs(parent, exist_ok=True)
        os.rename(other, path)
    elif change is _Change.SAVED:
        os.makedirs(parent, exist_ok=True)
        _copy_entry(other, path)


def _move_aside(path: str, kept: Path, name: str) -> None:
    if _is_directory(path):
        for child in os.listdir(path):
            _move_aside(os.path.join(path, child), kept, os.path.join(name, child))
        os.rmdir(path)
    elif _is_file(path) or os.path.islink(path):
        shutil.move(path, _unused(kept, name))
    elif os.path.lexists(path):  # a socket or a pipe
        os.unlink(path)


def _unused(kept: Path, name: str) -> str:
    """Return a free place below ``kept``. A name can have had entries of several kinds."""
    *directories, last = name.split(os.sep)
    parent = str(kept)
    for directory in directories:
        names = _numbered(os.path.join(parent, directory))
        parent = next(one for one in names if _is_directory(one) or not os.path.lexists(one))
    os.makedirs(parent, exist_ok=True)
    return next(one for one in _numbered(os.path.join(parent, last)) if not os.path.lexists(one))


def _numbered(path: str) -> Iterator[str]:
    return (f"{path}.{number}" if number else path for number in count())


def _copy_entry(source: str, target: str) -> None:
    """Copy a file, a link or a directory without its content."""
    if _is_directory(source):
        os.mkdir(target, stat.S_IMODE(posix.lstat(source).st_mode))
    elif _is_file(source):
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


def _resolved(path: str, dir_fd: int | None, *, follows: bool) -> str:
    """Return a path without links, or an empty one if it is invalid."""
    try:
        if dir_fd is not None and not os.path.isabs(path):
            path = os.path.join(posix.readlink(descriptor_path(dir_fd)), path)
        found = resolved_path(path, follows=follows)  # realpath would share each directory
    except FileNotFoundError:
        parent, name = os.path.split(path.rstrip(os.sep))
        if follows and stat.S_ISLNK(_mode(path)):  # a write creates the link's target
            return _resolved(os.path.join(parent, posix.readlink(path)), None, follows=True)
        base = _resolved(parent or os.curdir, None, follows=True) if path != os.curdir else ""
        return base and os.path.normpath(os.path.join(base, name))
    except (OSError, ValueError):
        return ""
    return found if os.path.isabs(found) else ""


def _mode(path: str) -> int:
    try:
        return posix.lstat(path).st_mode
    except OSError:
        return 0


def _is_directory(path: str) -> bool:
    return stat.S_ISDIR(_mode(path))


def _is_file(path: str) -> bool:
    return stat.S_ISREG(_mode(path))
