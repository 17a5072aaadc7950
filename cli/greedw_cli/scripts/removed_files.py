"""Saves the earlier files that a restarted command removes, overwrites or moves, and restores them.

A shell's next commands must see its changes, so these are real, and a journal in the run's
directory undoes them later, also after a crash. New files, appended text and updates in place stay.

An earlier file replaces a newer one only if the command has written that one, and no process has
changed it since or is still writing it. Otherwise both versions are kept.
"""

import fcntl
import itertools
import json
import os
import shutil
from collections.abc import Callable, Container, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from greedw_daemon.system.file_tracing import AfterSuccess
from greedw_daemon.system.proc_files import all_processes, open_files
from greedw_p2p.atomic_files import replacing
from greedw_p2p.compute.interception.overlay import may_be_result, starts_with
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.programs.marked_lines import write_message
from greedw_p2p.disk_limit import growth_bytes, require_room

_DIRECTORY: Final = "earlier-files"
_JOURNAL: Final = "journal"
"""Each line has the current place of an earlier entry, and the path to which it must return."""

_Version = tuple[int, int, int]


class ChangeJournal:
    """The ``FileObserver`` of a restarted command. Its methods raise OSError."""

    def __init__(self, run: Path, is_protected: Callable[[str], bool]) -> None:
        self._directory = run / _DIRECTORY
        self._directory.mkdir(exist_ok=True)
        self._file = (self._directory / _JOURNAL).open("ab")
        fcntl.lockf(self._file, fcntl.LOCK_EX)  # a later restart waits for this process
        self._is_protected = is_protected
        self._own: dict[str, _Version | None] = {}
        """The entries that the command has created or rewritten, each as it has left it."""

    def before_write(self, path: str, *, truncates: bool) -> AfterSuccess:
        """Copy a file that is about to lose its content."""
        if os.path.lexists(path) and not truncates:
            if self._own.get(path) not in {None, _version_of(path)}:  # another process shares it
                del self._own[path]
            return None
        self._save(path, _copy)
        return partial(self._own.__setitem__, path, None)

    def before_removal(self, path: str) -> AfterSuccess:
        """Keep an entry that is about to be removed."""
        self._save(path, _link_or_copy)
        return partial(self._own.pop, path, None)

    def before_rename(self, old: str, new: str) -> AfterSuccess:
        """Keep the target of a move."""
        if old == new:
            return None
        self._save(new, _link_or_copy)
        return partial(self._note_rename, old, new, is_earlier=self._is_earlier(old))

    def before_close(self, path: str) -> None:
        """Note the result of the command's writes."""
        if path in self._own:
            self._own[path] = _version_of(path)

    def own_files(self) -> set[str]:
        """Return the files that hold only the command's writes, and that no process is writing."""
        own = {path for path, left in self._own.items() if left and left == _version_of(path)}
        processes = all_processes() if own else []
        opened = (file for one in processes for file in open_files(one.pid, own.__contains__))
        return own - {file.path for file in opened if file.flags & os.O_ACCMODE}

    def _is_earlier(self, path: str) -> bool:
        return path not in self._own and may_be_result(path) and self._is_protected(path)

    def _save(self, path: str, duplicate: Callable[[Path, Path], None]) -> None:
        if not self._is_earlier(path):
            return
        copy = self._directory / os.urandom(8).hex()
        try:
            duplicate(Path(path), copy)
        except OSError as error:
            if not os.path.lexists(path):  # another process has just removed it
                return
            raise OSError(error.errno, error.strerror, path) from error
        self._record(str(copy), path)

    def _note_rename(self, old: str, new: str, *, is_earlier: bool) -> None:
        self._own.pop(new, None)
        if is_earlier:
            self._record(new, old)
        else:
            self._own[new] = self._own.pop(old, None) or _version_of(new)
        if os.path.isdir(new):
            for path in [one for one in self._own if one.startswith(old + os.sep)]:
                self._own[new + path.removeprefix(old)] = self._own.pop(path)

    def _record(self, place: str, path: str) -> None:
        self._file.write(json.dumps([place, path]).encode() + b"\n")
        self._file.flush()


def restore_earlier_files(run: Path, replaceable: Container[str] = ()) -> None:
    """Undo the changes in a run's journal, newest first, and name the restored files."""
    journal = run / _DIRECTORY / _JOURNAL
    if not journal.exists():
        return
    restoration = _Restoration(replaceable)
    with journal.open("r+b") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        lines = file.readlines()
        size = file.tell()
        for line in reversed(lines):
            if line.endswith(b"\n"):  # a full disk can leave a part of a line
                restoration.move_back(*map(Path, json.loads(line)))
            size -= len(line)
            file.truncate(size)  # a move must not be repeated after a crash
    if restoration.restored:
        names = format_names(sorted(restoration.restored))
        write_message(f"note: greedw has restored files from before the restart: {names}")


class _Restoration:
    def __init__(self, replaceable: Container[str]) -> None:
        self._replaceable = replaceable
        self.restored: Final[set[str]] = set()

    def move_back(self, place: Path, path: Path) -> None:
        try:
            if os.path.lexists(place):
                self._merge(place, path)
        except OSError as error:
            write_message(f"warning: {path} cannot be restored from {place}: {error.strerror}")

    def _merge(self, place: Path, path: Path) -> None:
        is_replaceable = str(path) in self._replaceable and str(path) not in self.restored
        if _is_directory(place) and _is_directory(path):
            for entry in list(place.iterdir()):
                self._merge(entry, path / entry.name)
            place.rmdir()
        elif _is_part_of(place, path) and (not is_replaceable or _is_part_of(path, place)):
            place.unlink()
        elif is_replaceable or not os.path.lexists(path):
            _move(place, path)
            self.restored.add(str(path))
        else:
            beside = next(itertools.filterfalse(os.path.lexists, _names_beside(path)))
            _move(place, beside)
            write_message(
                f"warning: the restart has written {path} again. The earlier file is {beside}"
            )


def _names_beside(path: Path) -> Iterator[Path]:
    return (Path(f"{path}.before-restart-{number}") for number in itertools.count(1))


def _is_part_of(earlier: Path, later: Path) -> bool:
    if earlier.is_symlink() and later.is_symlink():
        return earlier.readlink() == later.readlink()
    return starts_with(str(later), str(earlier))


def _version_of(path: str) -> _Version | None:
    """Return a value that changes with a regular file; None for any other entry."""
    if os.path.islink(path) or not os.path.isfile(path):
        return None
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        source.replace(target)
    except OSError:  # another file system
        _copy(source, target)
        source.rmdir() if _is_directory(source) else source.unlink()


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target, follow_symlinks=False)
    except OSError:  # a directory, or another file system
        _copy(source, target)


def _copy(source: Path, target: Path) -> None:
    """Copy a file, a link, or a directory without its entries."""
    if _is_directory(source):
        target.mkdir()
        shutil.copymode(source, target)
        return
    require_room(target, growth_bytes(0, source.lstat().st_size))
    with replacing(target) as draft:
        shutil.copy2(source, draft, follow_symlinks=False)
