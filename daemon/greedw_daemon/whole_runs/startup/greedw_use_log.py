"""Logs the paths of a run's copy that a Python process uses, in Python 3.8 and later.

An entry of the log is a letter of ``run_inputs.PathUse``, a path and a null byte. All processes of
a command share the log, and each entry is written once. Imports are not logged.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import update_wrapper
from itertools import islice

TYPE_CHECKING = False  # importing typing would slow the start of each process
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import Any

_OWN_PACKAGES = frozenset({"greedw_cli", "greedw_daemon", "greedw_p2p"})
_INTERCEPTOR = "greedw_p2p.compute.interception.interceptor"
_HELPERS = frozenset(getattr(sys, "stdlib_module_names", ())) | {__name__, "sitecustomize"}
"""The modules that use a path only for their caller. greedw itself needs Python 3.11."""

_SCANNERS = frozenset(
    {"importlib", "importlib_metadata", "mlflow", "pkg_resources", "pkgutil", "wandb"}
)
"""The packages that list directories only to find modules, or their own run."""

_PATTERN_FUNCTIONS = frozenset({"_iterate_directories", "_select_from"})
_COPY_FUNCTIONS = frozenset({"_samefile", "_stat", "copy", "copy2", "copyfile", "move"})
"""The functions of ``shutil`` that examine a target only to write it."""

_CALLERS_MAX = 5


class _PathLog:
    def __init__(self, path: str, root: str) -> None:
        self._path = path
        self._prefix = os.fsencode(os.path.join(root, ""))
        self._known: set[bytes] = set()
        self._offset = 0

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            self.add(_use_of(arguments[2]), arguments[0])
        elif event in {"os.listdir", "os.scandir"}:
            if _depends_on_listing():
                self.add(b"L", os.curdir if arguments[0] is None else arguments[0])
        elif event == "glob.glob/2":
            self.add(b"P", arguments[2] or os.curdir, arguments[0])
        elif event == "glob.glob" and sys.version_info[:2] < (3, 10):
            self.add(b"P", arguments[0])
        elif event == "pathlib.Path.glob":
            self.add(b"P", *arguments)
        elif event == "pathlib.Path.rglob":
            self.add(b"P", arguments[0], "**", arguments[1])
        elif event == "sqlite3.connect" and arguments[0] != ":memory:":
            self.add(b"R", arguments[0])
        elif event == "os.rename":
            self.add(b"R", arguments[0])
            self.add(b"W", arguments[1])

    def add(self, use: bytes, *parts: Any) -> None:  # noqa: ANN401 - a script may pass anything
        # A descriptor is no path, and the script's own call reports any other problem.
        with suppress(OSError, TypeError, ValueError):
            path = os.path.abspath(os.path.join(*map(os.fsencode, parts)))
            is_watched = path.startswith(self._prefix) and b"\0" not in path
            is_new = is_watched and use + path not in self._known
            if is_new and (use in b"AW" or not serves_greedw()):
                self._write(use + path)

    def _write(self, entry: bytes) -> None:
        descriptor = os.open(self._path, os.O_RDWR | os.O_APPEND)
        try:
            # The workers of a data loader start again in each epoch, and read the same files.
            offset = self._offset
            nbytes = os.fstat(descriptor).st_size - offset
            *entries, _ = os.pread(descriptor, nbytes, offset).split(b"\0")
            self._known.update(entries)
            self._offset = offset + sum(map(len, entries)) + len(entries)
            if entry not in self._known:
                self._known.add(entry)
                os.write(descriptor, entry + b"\0")
        finally:
            os.close(descriptor)


class _LoggedFunction:
    """A function without an audit event. Like a built-in one, it does not bind as a method."""

    def __init__(self, function: Callable[..., Any], log: _PathLog) -> None:
        update_wrapper(self, function)
        self.__module__ = "os"
        self._function = function
        self._log = log
        for capable in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if function in capable:
                capable.add(self)

    def __call__(self, path: object, *args: object, **kwargs: object) -> Any:  # noqa: ANN401
        if kwargs.get("dir_fd") is None and not _serves_copy():
            self._log.add(b"E", path)
        return self._function(path, *args, **kwargs)

    def __reduce__(self) -> str:
        return self._function.__name__


def _use_of(flags: int) -> bytes:
    if flags & (os.O_TRUNC | os.O_EXCL):
        return b"W"
    if flags & os.O_APPEND:
        return b"A"
    return b"E" if flags & os.O_WRONLY else b"R"


def _callers() -> Iterator[tuple[FrameType, str]]:
    """Yield the frames above this module's, each with the name of its module."""
    frame = sys._getframe().f_back  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    while frame is not None:
        if (module := str(frame.f_globals.get("__name__"))) != __name__:
            yield frame, module
        frame = frame.f_back


def _foreign_callers() -> Iterator[tuple[FrameType, str]]:
    """Yield the callers with their packages, without greedw's wrappers of the file functions."""
    packages = ((frame, module.partition(".")[0]) for frame, module in _callers())
    return (one for one in packages if one[1] not in _OWN_PACKAGES)


def serves_greedw() -> bool:
    """Return whether greedw looks for the files of a shared training, and not its script."""
    outermost = _INTERCEPTOR
    for _, module in _callers():
        package = module.partition(".")[0]
        if package in _OWN_PACKAGES:
            outermost = module
        elif package not in _HELPERS:
            break
    return outermost != _INTERCEPTOR


def _serves_copy() -> bool:
    for frame, package in _foreign_callers():
        if frame.f_code.co_name == "ensure_different_files":  # in Path.copy and Path.move
            return True
        if package not in {"genericpath", "pathlib", "posixpath"}:
            return package == "shutil" and frame.f_code.co_name in _COPY_FUNCTIONS
    return False


def _depends_on_listing() -> bool:
    """Return False for a scanner's listing, and for one that only serves a logged pattern."""
    for frame, package in islice(_foreign_callers(), _CALLERS_MAX):
        if frame.f_code.co_name == "<module>":  # its caller only imports it
            break
        if package in _SCANNERS or package == "glob" or frame.f_code.co_name in _PATTERN_FUNCTIONS:
            return False
    return True


def install() -> None:
    """Begin to log, given the variables of ``input_watch``."""
    log = _PathLog(os.environ["_GREEDW_USE_LOG"], os.environ["_GREEDW_USE_ROOT"])
    sys.addaudithook(log.on_event)
    for name in ("access", "lstat", "stat", "statx"):
        if hasattr(os, name):
            setattr(os, name, _LoggedFunction(getattr(os, name), log))
