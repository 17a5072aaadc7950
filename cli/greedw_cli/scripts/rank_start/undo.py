"""Undoes the changes to files by a command's first start, before it starts again as a rank.

A script may refuse an existing output directory, number its runs, or resume from any checkpoint.
The first start's own files move to a hidden directory, so nothing is deleted.
"""

import os
import posix
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

from greedw_cli.scripts.rank_start.orders import LaunchFiles
from greedw_cli.scripts.rank_start.undo_log import (
    LoggedChange,
    PathVersion,
    UndoEntry,
    UndoError,
    copy_entry,
    is_directory,
    is_file,
    read_checked,
)


def undo_changes(files: LaunchFiles, kept: Path) -> str:
    """Undo the changes of a command that has ended, and move its files to the directory ``kept``.

    Returns:
        A sentence for the user about these files; empty if there are none.

    Raises:
        UndoError: the command must not start again.
    """
    entries = read_checked(files.undo_log)
    try:
        with suppress(OSError):  # empty directories need no place
            kept.mkdir(mode=0o700)
        for entry in reversed(entries):
            _undo(entry, kept)
    except OSError as error:
        raise UndoError(f"only some of its files could move to {kept.name}: {error}") from error
    finally:
        with suppress(OSError):
            kept.rmdir()
    return f"The first start's files have moved to {kept.name}." if kept.exists() else ""


def _undo(entry: UndoEntry, kept: Path) -> None:
    change, path, other, inode, *_ = entry
    if os.path.realpath(parent := os.path.dirname(path)) != parent:
        # An unobserved program has made this link, and the path now names another file.
        raise OSError(f"{parent} has become a link")
    if change is LoggedChange.RENAMED and (path == other or not os.path.lexists(other)):
        return
    if change is LoggedChange.SAVED and is_directory(path) and is_directory(other):
        return
    if change is LoggedChange.DISCARDED and (
        is_directory(path) or PathVersion.of(path).time_ns == entry.time_ns
    ):
        return  # the change has not happened, or the entries have their own records
    name = os.path.relpath(path, kept.parent)
    name = path.lstrip(os.sep) if name.startswith(os.pardir) else name
    is_same_file = all(map(is_file, (path, other))) and posix.lstat(path).st_ino == inode
    if is_same_file and os.path.samefile(path, other):
        return  # the removal has not happened, and a hard link stands in for the copy
    if change is LoggedChange.SAVED and is_same_file and os.access(path, os.W_OK):
        copy_entry(path, _unused(kept, name))  # the file keeps its links and its open descriptors
    else:
        _move_aside(path, kept, name)
    if change is LoggedChange.RENAMED:
        os.makedirs(parent, exist_ok=True)
        os.rename(other, path)
    elif change is LoggedChange.SAVED:
        os.makedirs(parent, exist_ok=True)
        copy_entry(other, path)


def _move_aside(path: str, kept: Path, name: str) -> None:
    if is_directory(path):
        for child in os.listdir(path):
            _move_aside(os.path.join(path, child), kept, os.path.join(name, child))
        os.rmdir(path)
    elif is_file(path) or os.path.islink(path):
        shutil.move(path, _unused(kept, name))
    elif os.path.lexists(path):  # a socket or a pipe
        os.unlink(path)


def _unused(kept: Path, name: str) -> str:
    """Return a free place below ``kept``. A name can have had entries of several kinds."""
    *directories, last = name.split(os.sep)
    parent = str(kept)
    for directory in directories:
        names = _numbered(os.path.join(parent, directory))
        parent = next(one for one in names if is_directory(one) or not os.path.lexists(one))
    os.makedirs(parent, exist_ok=True)
    return next(one for one in _numbered(os.path.join(parent, last)) if not os.path.lexists(one))


def _numbered(path: str) -> Iterator[str]:
    return (f"{path}.{number}" if number else path for number in count())
