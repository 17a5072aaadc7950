"""Gives listings and change times the order of the origin, in each Python of a whole run.

Scripts often number their classes by a listing, whose order depends on the file system. Entries
that the origin lacks come last, sorted. Scripts also find their newest checkpoint by ``st_ctime``,
which cannot be copied. A copy that the run has not changed therefore reports its ``st_mtime``.

This module runs in any Python from 3.7, without greedw.

The file that ``_GREEDW_LISTINGS`` names has fields separated by NUL: the root of the project's
copy, and then each directory of the origin, followed by its entries joined with slashes. It is
written when the copy is complete.
"""

from __future__ import annotations

import os
import posix  # the other hooks must not see this one's calls
import sys
from importlib import import_module

TYPE_CHECKING = False  # importing typing would delay each process
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any, Self

_VARIABLE = "_GREEDW_LISTINGS"
_FILE = os.environ.get(_VARIABLE, "")
_DIRECTORY = os.path.dirname(__file__)
_PATH_BYTES_MAX = 4096
_root = b""
_copied_ns = 0
_listings: dict[bytes, bytes] = {}
"""The entries of each directory, once a listing has needed them."""


def _ordered(entries: Iterable[Any], path: Any) -> list[Any] | None:  # noqa: ANN401
    """Sort names or ``DirEntry`` objects. Return None for a directory outside the copy."""
    if not _listings:
        with open(_FILE, "rb") as file:
            fields = [b"", *file.read().split(b"\0")]
        _listings.update({fields[n]: fields[n + 1] for n in range(0, len(fields), 2)})
    listed = f"/dev/fd/{path}" if isinstance(path, int) else path or os.curdir
    real = os.path.realpath(os.fsencode(listed))
    if not real.startswith(_root + b"/"):
        return None
    known = _listings.get(real[len(_root) :], b"").split(b"/")
    ranks = {name: rank for rank, name in enumerate(known)}

    def key(entry: Any) -> tuple[int, bytes]:  # noqa: ANN401
        name = os.fsencode(getattr(entry, "name", entry))
        return ranks.get(name, len(ranks)), name

    return sorted(entries, key=key)


def _serves_greedw() -> bool:
    """A shared training recognizes an unchanged file by its real change time."""
    return "greedw_p2p" in sys.modules and sys.modules["greedw_use_log"].serves_greedw()


def _with_change_time(status: os.stat_result, path: Any, dir_fd: int | None = None) -> Any:  # noqa: ANN401
    if status.st_ctime_ns > _copied_ns or status.st_ctime_ns == status.st_mtime_ns:
        return status
    descriptor = path if isinstance(path, int) else dir_fd
    relative: Any = path
    try:
        name: str | bytes = (
            os.path.abspath(relative)
            if descriptor is None
            else posix.readlink(f"/dev/fd/{descriptor}")
        )
    except OSError:  # the working directory is gone
        return status
    if not os.fsencode(name).startswith(_root + b"/") or _serves_greedw():
        return status
    pickled: Any = status.__reduce__()
    fields = pickled[1][1]
    fields.update(st_ctime=status.st_mtime, st_ctime_ns=status.st_mtime_ns)
    return os.stat_result((*status[:9], status[8]), fields)


class _Entry:
    """Replaces ``os.DirEntry``, which has no subclasses."""

    __class__: Any = os.DirEntry

    def __init__(self, entry: os.DirEntry[Any], directory: object) -> None:
        self._entry, self._dir_fd = entry, directory if isinstance(directory, int) else None
        self.name, self.path = entry.name, entry.path

    def __fspath__(self) -> object:
        return self.path

    def __repr__(self) -> str:
        return repr(self._entry)

    def __getattr__(self, name: str) -> object:
        return getattr(self._entry, name)

    def stat(self, *, follow_symlinks: bool = True) -> object:
        status = self._entry.stat(follow_symlinks=follow_symlinks)
        return _with_change_time(status, self.path, self._dir_fd)


class _Entries:
    """The result of ``os.scandir``."""

    def __init__(self, entries: list[Any]) -> None:
        self._rest = entries[::-1]

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> object:
        if not self._rest:
            raise StopIteration
        return self._rest.pop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._rest = []


def _listdir(path: Any = None) -> object:  # noqa: ANN401
    listdir: Any = posix.listdir
    names: list[Any] = listdir(path)
    return _ordered(names, path) or names


def _scandir(path: Any = None) -> object:  # noqa: ANN401
    entries = posix.scandir(path)
    ordered = _ordered(entries, path)
    return entries if ordered is None else _Entries([_Entry(one, path) for one in ordered])


def _stat(path: Any, **options: Any) -> object:  # noqa: ANN401
    return _with_change_time(posix.stat(path, **options), path, options.get("dir_fd"))


def _lstat(path: Any, **options: Any) -> object:  # noqa: ANN401
    return _with_change_time(posix.lstat(path, **options), path, options.get("dir_fd"))


def _fstat(fd: int) -> object:
    return _with_change_time(posix.fstat(fd), fd)


class _Replacement:
    """Replaces a built-in function. Like that, it can be pickled and never becomes a method."""

    def __init__(self, original: Callable[..., Any], function: Callable[..., object]) -> None:
        self.__wrapped__, self._function = original, function
        self.__name__ = self.__qualname__ = original.__name__
        self.__module__ = "os"
        for capable in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in capable:
                capable.add(self)

    def __call__(self, *args: object, **options: object) -> object:
        return self._function(*args, **options)

    def __reduce__(self) -> str:
        return self.__name__


def _pass_to_child(event: str, arguments: tuple[Any, ...]) -> None:
    """Keep this module for a program that gets another ``PYTHONPATH`` or its own variables."""
    if event != "subprocess.Popen":
        return
    variables: Any = os.environ if arguments[3] is None else arguments[3]
    is_text_mapping = variables.__class__ is dict and b"PATH" not in variables
    if is_text_mapping or variables is os.environ:
        path = os.fsdecode(variables.get("PYTHONPATH", ""))
        if _DIRECTORY not in path.split(os.pathsep):
            variables["PYTHONPATH"] = os.pathsep.join(filter(None, [_DIRECTORY, path]))
        variables.setdefault(_VARIABLE, _FILE)


def _install() -> None:
    global _root, _copied_ns
    with open(_FILE, "rb") as file:
        _root, _copied_ns = (
            file.read(_PATH_BYTES_MAX).partition(b"\0")[0],
            os.stat(_FILE).st_mtime_ns,
        )
    # A .pth file may have imported modules whose classes hold the original functions.
    holders = ("pathlib", "_NormalAccessor"), ("glob", "_StringGlobber")
    classes = [getattr(sys.modules.get(module), name, None) for module, name in holders]
    for function in (_listdir, _scandir, _stat, _lstat, _fstat):
        original = getattr(os, function.__name__[1:])
        replacement = _Replacement(original, function)
        for owner in (os, *classes):
            if getattr(owner, replacement.__name__, None) is original:
                setattr(owner, replacement.__name__, replacement)
    if hasattr(sys, "addaudithook"):
        sys.addaudithook(_pass_to_child)


def _start() -> None:
    if os.path.isfile(_FILE):
        _install()  # the use log wraps these functions, and must see their callers
    if hasattr(sys, "addaudithook"):
        use_log = import_module("greedw_use_log")
        if "_GREEDW_USE_LOG" in os.environ:
            use_log.install()
    if "_GREEDW_WRITE_LOG" in os.environ and hasattr(sys, "addaudithook"):
        import_module("greedw_write_log").install()
    if "_GREEDW_GPU_SLOT" in os.environ and hasattr(sys, "addaudithook"):
        import_module("greedw_gpu_slot").install()
    sys.path[:] = [entry for entry in sys.path if entry != _DIRECTORY]
    own = sys.modules.pop(__name__)
    try:
        import_module(__name__)  # the module that this one hides
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    _start()
