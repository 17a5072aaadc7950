"""Records the changes to files by a Python process of a command, until the command's first order.

Unknown programs and native libraries are not observed, but the change of a file that a program's
command names prevents a second start. A large file needs no copy if the process removes or
overwrites it unread, because a second start does that too. One that is opened for an update gets
none either, because most memory maps only read. Its change prevents a second start.
"""

# ruff: noqa: ANN401

import glob
import inspect
import io
import os
import posix
import stat
import sys
import traceback
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from greedw_cli.scripts.rank_files.homes import hidden_entry
from greedw_cli.scripts.rank_start.orders import LaunchFiles
from greedw_cli.scripts.rank_start.undo_log import (
    DIRECTORY_SIZE,
    LoggedChange,
    PathVersion,
    UndoEntry,
    copy_entry,
    is_directory,
    is_file,
    mode_of,
)
from greedw_daemon.system.proc_files import descriptor_path, resolved_path
from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.interception.functions import ALL_FUNCTIONS, IMPORT
from greedw_p2p.compute.interception.policy import (
    FilePolicy,
    Operand,
    PathArgument,
    PolicyStage,
    Use,
)
from greedw_p2p.compute.shipping.file_access import is_library_path
from greedw_p2p.compute.shipping.file_layout import is_below
from greedw_p2p.disk_limit import require_room
from greedw_p2p.limits import KIB, MIB

_COPIED_BYTES_MAX: Final = 256 * MIB
"""Per process, for the copies that may be unnecessary. Most commands never start again."""

_FILE_WRAPPERS: Final = (
    __name__,
    "greedw_cli.scripts.rank_process.files.mirror_policy",
    "greedw_p2p.compute.interception.",
    "torch.serialization",
)
"""The modules that only pass a script's file operations on."""

_TORCH_WRITER: Final = "torch.serialization._open_zipfile_writer"
_DATABASES: Final = ("lmdb.", "sqlite3.")
"""Another program may be using an existing database, which an earlier copy would corrupt."""


class UndoRecorder(FilePolicy):
    """Records the changes of one process."""

    stage = PolicyStage.RECORDING
    functions = ALL_FUNCTIONS - {IMPORT}

    def __init__(self, files: LaunchFiles, is_shared: Callable[[str], bool]) -> None:
        self._files = files
        self._is_shared = is_shared
        self._recorded: set[str] = set()
        self._free_bytes = _COPIED_BYTES_MAX
        self._read_names: set[str] = set()
        """The last component of each path that the process may have read or moved."""

        self._cached_results: set[str] = set()
        """The paths in caches that the script's own code changes. Libraries' downloads stay."""

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:
        """Record the path that a function changes."""
        last = arguments[-1]
        if last.function == "io.open":
            file = proceed(*arguments)
            self._watch_file(file)
            return file
        if last.use < Use.READ or self._files.has_orders():
            return proceed(*arguments)
        if last.use < Use.REMOVE:
            path = _resolved(last.path, last.dir_fd, follows=True)
            if last.function != "os.open" or not is_directory(path):  # rmtree opens directories
                self._read_names.add(os.path.basename(path))
            return proceed(*arguments)
        paths = [_resolved(one.path, one.dir_fd, follows=one.follows) for one in arguments]
        is_rename = last.function in {"os.rename", "os.replace"}
        changed = paths if is_rename else paths[-1:]
        for path in changed:
            self._note_cached_result(path)
            self._add_version(
                LoggedChange.OPENED if last.use is Use.APPEND else LoggedChange.BEGUN, path
            )
        if last.function.startswith(_DATABASES):
            self._before(paths[-1], Use.CREATE)
        elif last.use is not Use.MOVE:
            self._before(paths[-1], Use.REPLACE if is_rename else last.use)
        try:
            result = proceed(*arguments)
        except OSError:
            self._end(changed)
            raise
        if is_rename:
            self._record_rename(*paths)
        elif last.function == "os.link":  # a write to the new name changes an earlier file
            self._recorded.discard(paths[-1])
        self._after(last, changed, result)
        return result

    def locate_operand(self, operand: Operand) -> None:
        """Record the paths that a program such as ``mkdir`` changes."""
        if self._files.has_orders():
            return
        last = os.path.basename(operand.word.rstrip(os.sep))
        self._add(LoggedChange.NAMED, last)
        if operand.is_fragment:
            return
        given = os.path.join(operand.directory, operand.word)
        if operand.use is Use.MOVE and not mode_of(given) and not glob.has_magic(given):
            # An earlier part of the command may create the source.
            self.locate_operand(Operand(operand.target, Use.REPLACE, ""))
        is_pattern = operand.is_pattern or (operand.use is Use.MOVE and not mode_of(given))
        for name in glob.glob(given) if is_pattern else [given]:
            path = _resolved(name, None, follows=operand.use >= Use.UPDATE)
            if operand.use < Use.REMOVE:
                self._read_names.add(os.path.basename(path))
                if path in self._recorded and not mode_of(path):  # it may be the program's output
                    self._add_version(LoggedChange.BEGUN, path)
                elif is_file(path):  # as with sed -i
                    self._add_version(LoggedChange.PASSED, path)
                continue
            self._note_cached_result(path)
            if operand.use is Use.MOVE:
                self._before_move(path, _resolved(operand.target, None, follows=False))
            elif self._concerns(path):
                self._before_program(path, operand.use)

    def _before_move(self, path: str, target: str) -> None:
        """Record a move by ``mv``. An earlier part of its command may yet change the target."""
        replaced = target
        if os.path.isdir(target):
            target = _resolved(target, None, follows=True)
            replaced = os.path.join(target, os.path.basename(path))
        if not mode_of(path) or not (self._concerns(path) or self._concerns(replaced)):
            return
        self._add_version(LoggedChange.BEGUN, path)
        if mode_of(replaced):
            self._before_program(replaced, Use.REPLACE)
        numbers = PathVersion.of(path)._asdict()
        self._add(LoggedChange.MOVING, path, target, inode=posix.lstat(path).st_ino, **numbers)
        self._read_names.update(map(os.path.basename, (path, target)))
        self._recorded.clear()

    def _before_program(self, path: str, use: Use) -> None:
        if use is Use.APPEND and path not in self._recorded:
            # The program's lines look like those of any other process, so they cannot be removed.
            self._add_version(LoggedChange.PASSED, path)
            return
        if use is Use.REMOVE and is_directory(path):
            with suppress(OSError):  # the program fails too
                for name in posix.listdir(path):
                    self._before_program(os.path.join(path, name), use)
        if use is Use.REMOVE or not is_directory(path):
            self._add_version(LoggedChange.BEGUN, path)
            self._before(path, use)
        if use is Use.MAKE_DIRECTORY:
            self._add(LoggedChange.ENDED, path, size=DIRECTORY_SIZE)

    def _after(self, argument: PathArgument, paths: list[str], result: object) -> None:
        """Record the end of a change, unless the function has only opened the file."""
        if argument.use is Use.APPEND:
            self._add(LoggedChange.APPENDED, paths[-1])  # the file may be new
        elif argument.function == _TORCH_WRITER:
            weakref.finalize(result, self._end, paths)
        elif result is None and not argument.function.endswith(".__init__"):
            self._end(paths)

    def _watch_file(self, file: Any) -> None:
        """Count the bytes that a buffered file appends, or else record its version at its close."""
        raw: Any = getattr(getattr(file, "buffer", file), "raw", None)
        if raw is None or not raw.writable() or self._files.has_orders():
            return
        path = posix.readlink(descriptor_path(raw.fileno()))
        if path not in self._recorded:
            return
        if "a" in raw.mode:
            raw.write = _observed(raw.write, partial(self._count_appended, path))
        elif "+" not in raw.mode or isinstance(file, io.TextIOBase):  # a memory map writes later
            raw.close = _observed(raw.close, lambda _: self._end([path]))

    def _count_appended(self, path: str, nbytes: int) -> None:
        if not self._files.has_orders():
            self._add(LoggedChange.APPENDED, path, size=nbytes)

    def _end(self, paths: list[str]) -> None:
        for path in () if self._files.has_orders() else paths:
            self._add_version(LoggedChange.ENDED, path)

    def _note_cached_result(self, path: str) -> None:
        if not path or self._concerns(path) or not _is_called_by_script():
            return
        if cache_directories([os.curdir]).may_hold_results(path):
            self._cached_results.add(path)

    def _concerns(self, path: str) -> bool:
        if is_below(path, self._cached_results):
            return True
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
            self._add(LoggedChange.CREATED, path)
        except OSError:  # the function fails too
            return
        else:
            if path in self._recorded:
                return
            has_content = stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode)
            is_removed_directory = stat.S_ISDIR(status.st_mode) and use is Use.REMOVE
            if is_removed_directory or (has_content and use < Use.CREATE):
                self._recorded.add(path)
                self._save(path, status, use)

    def _save(self, path: str, status: os.stat_result, use: Use) -> None:
        nbytes = status.st_size + 4 * KIB
        copy = f"{self._files.undo_log}-{os.urandom(8).hex()}"
        is_unread = self._read_names.isdisjoint(path.split(os.sep))
        is_discarded = is_unread and use in {Use.REMOVE, Use.REPLACE}
        is_small = nbytes <= self._free_bytes
        if is_small:
            self._free_bytes -= nbytes
        elif use is Use.REMOVE and not is_discarded:
            with suppress(OSError):  # another file system
                posix.link(path, copy, follow_symlinks=False)
                self._add(
                    LoggedChange.SAVED, path, copy, inode=status.st_ino, time_ns=status.st_mtime_ns
                )
                return
        if is_small or not (is_discarded or use is Use.UPDATE):
            with suppress(OSError):
                require_room(self._files.undo_log.parent, nbytes)
                copy_entry(path, copy)
                self._add(LoggedChange.SAVED, path, copy, inode=status.st_ino)
                return
        self._add(
            LoggedChange.DISCARDED if is_discarded else LoggedChange.UNRECORDED,
            path,
            inode=status.st_ino,
            size=status.st_size,
            time_ns=status.st_mtime_ns,
        )

    def _record_rename(self, old: str, new: str) -> None:
        if not self._concerns(old) and not self._concerns(new):
            return
        self._add(LoggedChange.RENAMED, old, new, size=PathVersion.of(new).size)
        self._read_names.add(os.path.basename(new))
        self._recorded -= {old, new}
        if os.path.isdir(new):
            self._recorded.clear()

    def _add_version(self, change: LoggedChange, path: str) -> None:
        if self._concerns(path):
            version = PathVersion.of(path)
            self._add(change, path, size=version.size, time_ns=version.time_ns)

    def _add(self, change: LoggedChange, path: str, other: str = "", **numbers: int) -> None:
        UndoEntry(change, path, other, **numbers).append_to(self._files.undo_log)


def _is_called_by_script() -> bool:
    """Return whether the current file function serves the script, and not a library or greedw."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        is_standard = module.partition(".")[0] in sys.stdlib_module_names
        if is_standard or module.startswith(_FILE_WRAPPERS):
            continue
        return not module.startswith("greedw_") and not is_library_path(frame.f_code.co_filename)
    return False


def _observed(method: Callable[..., Any], report: Callable[[Any], None]) -> Callable[..., Any]:
    """Return a file's method that also reports its result. An error would repeat a write."""
    is_finalizing = sys.is_finalizing  # the module's globals are gone at that time

    def call(*arguments: object) -> Any:
        result = method(*arguments)
        if not is_finalizing():
            with suppress(OSError):
                report(result)
        return result

    return call


def _resolved(path: str, dir_fd: int | None, *, follows: bool) -> str:
    """Return a path without links, or an empty one if it is invalid."""
    try:
        if dir_fd is not None and not os.path.isabs(path):
            path = os.path.join(posix.readlink(descriptor_path(dir_fd)), path)
        found = resolved_path(path, follows=follows)  # realpath would share each directory
    except FileNotFoundError:
        parent, name = os.path.split(path.rstrip(os.sep))
        if follows and stat.S_ISLNK(mode_of(path)):  # a write creates the link's target
            return _resolved(os.path.join(parent, posix.readlink(path)), None, follows=True)
        base = _resolved(parent or os.curdir, None, follows=True) if path != os.curdir else ""
        return base and os.path.normpath(os.path.join(base, name))
    except (OSError, ValueError):
        return ""
    return found if os.path.isabs(found) else ""
