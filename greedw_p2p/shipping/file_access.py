"""Recording of the paths that a process reads, lists and writes.

An audit hook reports opened files and listed directories. ``os.stat`` and ``os.readlink`` raise no
audit event, so they are wrapped while a watcher is active. Neither covers native code, such as
Arrow and safetensors, or other processes.
"""

import inspect
import os
import stat
import sys
import time
import traceback
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache
from pathlib import Path
from typing import Any, Final, Self

GREEDW_MODULES: Final = frozenset({"greedw", "greedw_cli", "greedw_daemon", "greedw_p2p"})
REPOSITORIES: Final = (".git", ".hg")

_STANDARD_LIBRARY: Final = os.path.join(os.path.dirname(inspect.__file__), "")
_IMPORTERS: Final = ("importlib", "_frozen_importlib", "pkg_resources", "pkgutil")
_STAT: Final = os.stat


class PathUse(Enum):
    """An operation on a path."""

    READ = auto()
    TEST = auto()
    """A call of ``os.stat``, as in ``os.path.exists``."""

    LIST = auto()
    WRITE = auto()
    RESOLVE = auto()
    """A call of ``os.readlink``, as in ``os.path.realpath``."""


class PathUser(Enum):
    """The code that causes an operation on a path."""

    PROGRAM = auto()
    IMPORTER = auto()
    """An import or a package metadata lookup, which lists every directory in ``sys.path``."""

    OTHER = auto()


Watcher = Callable[[str, PathUse], None]

_watchers: Final[list[Watcher]] = []
_unwatched: Final[dict[str, Any]] = {}
"""The functions of ``os`` that the watched ones replace."""


@dataclass(frozen=True, slots=True)
class FileAccesses:
    """The paths below a program's directory that a run of the program used.

    A path is absolute if the program gave it in that form, and otherwise relative to the directory.
    """

    read: frozenset[str] = frozenset()
    """Files that were opened for reading or imported, before the run changed them."""

    listed: frozenset[str] = frozenset()
    written: frozenset[str] = frozenset()
    """Files that were opened for writing, and directories that were passed to ``mkdir``."""

    tested: frozenset[str] = frozenset()
    """Files whose existence was checked. Libraries often do that before a native read."""

    sampled: frozenset[str] = frozenset()
    """The files that were read or looked for while a data set produced samples."""

    started_ns: int | None = None
    """Wall-clock start of the run. A file that changed later is an output of the run."""

    resolved: frozenset[str] = frozenset()
    """Symbolic links whose targets were looked up."""

    probed: frozenset[str] = frozenset()
    """Paths that were tested or opened, and were directories or missing."""

    def is_changed_by_run(self, status: os.stat_result) -> bool:
        """Return whether a file has changed since the run started, also through native code."""
        return self.started_ns is not None and _has_changed_since(status, self.started_ns)


class FileRecorder:
    """Records the paths below a directory that the threads of this process use.

    Use it as a context manager, or call ``start`` and ``stop``.
    """

    def __init__(self, directory: Path) -> None:
        """``directory`` is the directory of the program's main file."""
        self._directory = os.path.join(os.path.abspath(directory), "")
        self._prefixes = self._directory, os.path.join(os.path.realpath(directory), "")
        self._paths: dict[PathUse, set[str]] = {use: set() for use in PathUse}
        self._sampled: set[str] = set()
        self._probed: set[str] = set()
        self._is_sampling = False
        self._started_ns = time.time_ns()
        self._earlier_modules = set(sys.modules)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start or continue recording."""
        add_watcher(self._record)

    def stop(self) -> None:
        """Stop recording, if it is in progress."""
        remove_watcher(self._record)

    @contextmanager
    def reading_samples(self) -> Generator[None]:
        """Attribute the files that are read in the block to a data set's samples.

        Read some evenly spaced samples of each data set in the block. The directory that holds
        their files is then sent, including the files of all other samples.
        """
        self._is_sampling = True
        try:
            yield
        finally:
            self._is_sampling = False

    @property
    def accesses(self) -> FileAccesses:
        """The paths recorded so far."""
        paths = {use: frozenset(names) for use, names in self._paths.items()}
        return FileAccesses(
            read=paths[PathUse.READ] | self._imported_files(),
            listed=paths[PathUse.LIST],
            written=paths[PathUse.WRITE],
            tested=paths[PathUse.TEST],
            sampled=frozenset(self._sampled),
            started_ns=self._started_ns,
            resolved=paths[PathUse.RESOLVE],
            probed=frozenset(self._probed),
        )

    @property
    def modules(self) -> set[str]:
        """The names of the modules that were loaded after the recorder's creation."""
        return set(sys.modules) - self._earlier_modules

    def _record(self, given: str, use: PathUse) -> None:
        with suppress(OSError, ValueError):  # the program's own call fails in the same way
            path = os.path.abspath(given)
            prefix = next((p for p in self._prefixes if f"{path}{os.sep}".startswith(p)), None)
            if prefix is None or is_library_path(path + os.sep):
                return
            if path_user(self._prefixes) is PathUser.IMPORTER:
                return
            name = path[len(prefix) :] or os.curdir
            if os.path.isabs(given):
                name = os.path.normpath(self._directory + name)
            if use in {PathUse.READ, PathUse.TEST}:
                is_missing = not os.access(path, os.F_OK)
                if is_missing or stat.S_ISDIR(_STAT(path).st_mode):
                    self._probed.add(name)
                if is_missing and self._is_sampling:  # other samples may have this optional file
                    self._sampled.add(name)
                status = _STAT(path)
                if os.path.basename(path) in REPOSITORIES:
                    self._paths[PathUse.TEST].add(name)
                if not stat.S_ISREG(status.st_mode) or name in self._paths[PathUse.WRITE]:
                    return
                if _has_changed_since(status, self._started_ns):
                    return
                if self._is_sampling:
                    self._sampled.add(name)
            self._paths[use].add(name)

    def _imported_files(self) -> set[str]:
        """Return the directory's modules that the run imported, also by a computed name."""
        files: set[str] = set()
        for name in self.modules:
            stem = name.replace(".", os.sep)
            if not name.startswith("greedw"):
                candidates = f"{stem}.py", os.path.join(stem, "__init__.py")
                files.update(file for file in candidates if os.path.isfile(self._directory + file))
        return files


def start_recording() -> FileRecorder:
    """Start recording all paths of a script, whose projects are known only after its set-up."""
    recorder = FileRecorder(Path(os.sep))
    recorder.start()
    return recorder


def is_library_path(path: str) -> bool:
    """Return whether an absolute path is inside the standard library or the installed packages."""
    is_installed = "/site-packages/" in path or "/dist-packages/" in path
    return is_installed or path.startswith(_STANDARD_LIBRARY)


def add_watcher(watcher: Watcher) -> None:
    """Call ``watcher`` before each operation of this process on a path."""
    _install()
    if not _watchers:
        _unwatched.update(stat=os.stat, readlink=os.readlink)
        os.__dict__.update(stat=_watched_stat, readlink=_watched_readlink)
    if watcher not in _watchers:
        _watchers.append(watcher)


def remove_watcher(watcher: Watcher) -> None:
    """Undo ``add_watcher``."""
    if watcher in _watchers:
        _watchers.remove(watcher)
        if not _watchers:
            os.__dict__.update(_unwatched)


@contextmanager
def without_watchers() -> Generator[None]:
    """Suspend all watchers, so that the block can replace functions of ``os`` permanently."""
    watchers = tuple(_watchers)
    for watcher in watchers:
        remove_watcher(watcher)
    try:
        yield
    finally:
        for watcher in watchers:
            add_watcher(watcher)


def path_user(prefixes: tuple[str, ...]) -> PathUser:
    """Return the innermost program or importer on the call stack.

    The paths of the program's source files start with one of ``prefixes``.
    """
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith("importlib.resources") or frame.f_code.co_name == "get_data":
            continue  # also reads a package's data files
        if module.startswith(_IMPORTERS):
            return PathUser.IMPORTER
        file = frame.f_code.co_filename
        if file.startswith(prefixes) and file != __file__ and not is_library_path(file):
            return PathUser.PROGRAM
    return PathUser.OTHER


def _has_changed_since(status: os.stat_result, started_ns: int) -> bool:
    # The upper bound excludes the files of a server whose clock is ahead.
    return started_ns <= status.st_ctime_ns <= time.time_ns()


@cache
def _install() -> None:
    sys.addaudithook(_audit_hook)  # cannot be removed
    # shutil checks these sets for the features that os.stat supports.
    for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        supported.add(_watched_stat)


def _watched_stat(path: Any, **options: Any) -> Any:  # noqa: ANN401
    _notify(path, PathUse.TEST)
    return _unwatched["stat"](path, **options)


def _watched_readlink(path: Any, **options: Any) -> Any:  # noqa: ANN401
    _notify(path, PathUse.RESOLVE)
    return _unwatched["readlink"](path, **options)


def _audit_hook(event: str, arguments: tuple[Any, ...]) -> None:
    if not _watchers:
        return
    if event == "open":
        # The mode "r+", which is the default of numpy.memmap, needs an existing file.
        is_output = arguments[2] & (os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        _notify(arguments[0], PathUse.WRITE if is_output else PathUse.READ)
    elif event in {"os.listdir", "os.scandir"}:
        _notify(arguments[0] or os.curdir, PathUse.LIST)
    elif event == "os.mkdir":
        _notify(arguments[0], PathUse.WRITE)
    elif event == "os.rename":
        _notify(arguments[1], PathUse.WRITE)


def _notify(path: object, use: PathUse) -> None:
    """Pass a path to all watchers; descriptors are ignored."""
    if isinstance(path, str | bytes | os.PathLike):
        name = os.fsdecode(path)  # pyright: ignore[reportUnknownArgumentType]
        for watcher in tuple(_watchers):
            watcher(name, use)
