"""Passes each path of a process's file operations through a function, which may replace it."""

import errno
import os
import posix
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial, wraps
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any, Final, cast

from greedw_daemon.ranks.files.records import Location, Use
from greedw_daemon.system.proc_files import descriptor_path
from greedw_p2p.adapters.overlay_hooks import hook_file_functions
from greedw_p2p.shipping.file_access import is_library_path
from greedw_p2p.shipping.file_layout import is_within
from greedw_p2p.shipping.relocation import ListedEntries

# ruff: noqa: ANN401

_USES: Final = {
    Use.TEST: ("access", "chdir", "getxattr", "listxattr", "lstat", "readlink", "stat", "statvfs"),
    Use.MOVE: ("chmod", "chown", "setxattr", "utime"),
    Use.UPDATE: ("truncate",),
    Use.REMOVE: ("remove", "rmdir", "unlink"),
}
_SHELL_WORD: Final = re.compile(r"[\w./@+-]+")
_BEFORE_OUTPUT: Final = re.compile(r"""(>|\btee( -a)?|\bcp( \S+)+)[\s"']*\Z""")


class FileHooks:
    """The replacements of the file functions. ``locate`` takes an absolute path."""

    def __init__(self, locate: Callable[[str, Use], Location]) -> None:
        self._locate = locate

    def install(self) -> None:
        """Replace Python's file functions and those of common native libraries."""
        calls: dict[Callable[..., Any], Sequence[str]] = {
            self._open: ("open",),
            self._make_directory: ("mkdir",),
            self._list: ("listdir", "scandir"),
            self._rename: ("link", "rename", "replace"),
            self._link: ("symlink",),
            self._system: ("system",),
        }
        calls |= {partial(self._call, use): names for use, names in _USES.items()}
        hook_file_functions(calls, self._native_path)
        popen: Any = subprocess.Popen
        initialize = popen.__init__

        @wraps(initialize)
        def start(process: object, args: Any, *more: object, **options: Any) -> None:
            if options.get("cwd"):
                options["cwd"] = self._path(options["cwd"], Use.TEST)
            directory = os.fsdecode(options.get("cwd") or "")
            initialize(process, self._command(args, directory), *more, **options)

        popen.__init__ = start
        finders: Any = sys.meta_path
        finders.insert(finders.index(PathFinder), self)

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None
    ) -> ModuleSpec | None:
        """Fetch a module before it is imported, because imports bypass ``os``."""
        stem, given = name.rpartition(".")[2], sys.path if path is None else path
        given = [entry or os.curdir for entry in given if type(entry) is str]
        entries = list(given)
        for index, entry in enumerate(given):
            if is_library_path(f"{entry}/"):
                continue
            # The tests of rank 0 share the modules of a directory that the script has added.
            directory = entries[index] = self._path(entry, Use.TEST)
            package = f"{directory}/{stem}"
            for file in (f"{package}.py", *[f"{package}/__init__.py"] * os.path.isdir(package)):
                if os.path.exists(file) and self._find(file, Use.IMPORT).path:
                    sys.path_importer_cache.pop(directory, None)
        return None if entries == given else PathFinder.find_spec(name, entries)

    def _find(self, given: Any, use: Use, dir_fd: int | None = None) -> Location:
        try:
            text = os.fsdecode(given)
            if text and not text.startswith(os.sep):
                base = os.getcwd() if dir_fd is None else posix.readlink(descriptor_path(dir_fd))
                text = f"{base}/{text}"
        except (TypeError, OSError):  # a descriptor, or an argument that the function rejects
            return Location()
        if not text.startswith(os.sep) or "\0" in text or len(os.fsencode(text)) >= 4096:
            return Location()
        location = self._locate(os.path.normpath(os.sep + text.lstrip(os.sep)), use)
        if location.errno:
            raise OSError(location.errno, os.fsdecode(location.problem), os.fsdecode(given))
        return location

    def _path(self, given: Any, use: Use, dir_fd: int | None = None) -> Any:
        if not (path := self._find(given, use, dir_fd).path):
            return given
        path += b"/" * os.fsencode(given).endswith(b"/")
        return path if isinstance(given, bytes) else os.fsdecode(path)

    def _native_path(self, path: str, flags: int) -> Any:
        use = _use_of(flags)
        return self._path(path, Use.READ_ALL if use is Use.READ and os.path.isdir(path) else use)

    def _call(self, use: Use, function: Any, path: Any, *args: object, **options: Any) -> Any:
        located = self._path(path, use, options.get("dir_fd"))
        try:
            return function(located, *args, **options)
        except OSError as error:
            if located is not path:
                error.filename = os.fspath(path)
            raise

    def _open(self, function: Any, path: Any, flags: int, mode: int = 0o777, **options: Any) -> Any:
        use = Use.MAKE_TEMPORARY if flags & os.O_EXCL and mode == 0o600 else _use_of(flags)
        use = Use.TEST if flags & os.O_DIRECTORY else use
        return self._call(use, function, path, flags, mode, **options)

    def _make_directory(self, function: Any, path: Any, mode: int = 0o777, **options: Any) -> None:
        is_temporary = sys._getframe(2).f_code.co_name == "mkdtemp"  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
        use = Use.MAKE_TEMPORARY if is_temporary else Use.MAKE_DIRECTORY
        self._call(use, function, path, mode, **options)

    def _rename(self, function: Any, src: Any, dst: Any, **options: Any) -> None:
        source = self._path(src, Use.MOVE, options.get("src_dir_fd"))
        is_move = function.__name__ != "link"
        is_replaced = is_move and posix.access(source, os.F_OK, dir_fd=options.get("src_dir_fd"))
        target = self._path(
            dst, Use.REPLACE if is_replaced else Use.UPDATE, options.get("dst_dir_fd")
        )
        try:
            function(source, target, **options)
        except OSError as error:
            # On the user's machine, both paths may be on one file system.
            if error.errno != errno.EXDEV or not is_move or (source is src and target is dst):
                raise
            if os.path.isdir(source):
                shutil.copytree(source, target, dirs_exist_ok=True)
                shutil.rmtree(source)
            else:
                shutil.copy(source, target)
                os.unlink(source)

    def _link(self, function: Any, src: Any, dst: Any, *args: object, **options: Any) -> None:
        function(src, self._path(dst, Use.UPDATE, options.get("dir_fd")), *args, **options)

    def _list(self, function: Any, path: Any = None) -> Any:
        descriptor = path if isinstance(path, int) else None
        named = os.curdir if path is None or descriptor is not None else path
        given = os.fspath(cast("str | bytes", named))
        location = self._find(given, Use.LIST, descriptor)
        if location.names is None:
            try:
                return function(location.path or path)
            except OSError as error:
                error.filename = given
                raise
        decode = os.fsencode if isinstance(given, bytes) else os.fsdecode
        if function.__name__ == "listdir":
            return [decode(name) for name in location.names]
        directory = given if descriptor is None else ""
        return ListedEntries(
            [
                _Entry(decode(name), directory, location.path + b"/" + name, is_directory=kind)
                for name, kind in location.names.items()
            ]
        )

    def _system(self, function: Any, command: Any) -> Any:
        return function(self._command(command, ""))

    def _command(self, command: Any, directory: str) -> Any:
        """Fetch the paths in the command of another program, which has no hooks."""
        if not isinstance(command, str | list | tuple):
            return command
        words: Any = [command] if isinstance(command, str) else command  # pyright: ignore[reportUnknownVariableType]
        texts = list(map(os.fsdecode, words))
        is_python = any("python" in text for text in texts[:1])

        def fetched(match: re.Match[str]) -> str:
            word, before = match[0], match.string[: match.start()]
            with suppress(OSError):
                if is_python and not word.endswith(".py"):
                    return word
                found = os.fsdecode(self._find(os.path.join(directory, word), Use.IMPORT).path)
                if found and os.path.isdir(found) and not is_within(os.getcwd(), found):
                    self._find(found, Use.READ_ALL)
                elif found and (_BEFORE_OUTPUT.search(before) or texts[0] in {"cp", "tee"}):
                    self._find(found, Use.UPDATE)
                is_whole = before[-1:] in " ='\"<>"
                if os.path.isabs(word) and is_whole and _SHELL_WORD.fullmatch(found):
                    return found + os.sep * word.endswith(os.sep)
            return word

        if (changed := [_SHELL_WORD.sub(fetched, text) for text in texts]) == texts:
            return texts[0] if isinstance(command, str) else words
        return changed[0] if isinstance(command, str) else changed


class _Entry:
    """An ``os.DirEntry`` for a file that may not have been fetched."""

    def __init__(self, name: Any, directory: Any, location: bytes, *, is_directory: bool) -> None:
        self.name = name
        self.path: str | bytes = os.path.join(directory, name)
        self._location, self._is_directory = location, is_directory

    def __fspath__(self) -> Any:
        return self.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return self._is_directory and (follow_symlinks or not self.is_symlink())

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return not self._is_directory and (follow_symlinks or not self.is_symlink())

    def is_symlink(self) -> bool:
        with suppress(OSError):
            return bool(posix.readlink(self._location))
        return False

    def is_junction(self) -> bool:
        return False

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._location, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return self.stat(follow_symlinks=False).st_ino


def _use_of(flags: int) -> Use:
    if flags & os.O_TRUNC and not flags & os.O_EXCL:
        return Use.REPLACE
    if flags & os.O_APPEND:
        return Use.APPEND
    return Use.UPDATE if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT) else Use.READ
