"""Recording of the paths that a process reads, lists and writes."""

import inspect
import os
import posix
import stat
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from pathlib import Path
from typing import Final, Self

from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.policy import PathArgument, PolicyStage, Use
from greedw_p2p.compute.interception.watcher import PathWatcher

GREEDW_MODULES: Final = frozenset({"greedw", "greedw_cli", "greedw_daemon", "greedw_p2p"})
REPOSITORIES: Final = (".git", ".hg")
SYSTEM_DIRECTORIES: Final = tuple(f"/{name}/" for name in ("dev", "proc", "sys"))
"""Libraries read these directories, and a selection never has their files."""

_STANDARD_LIBRARY: Final = os.path.join(os.path.dirname(inspect.__file__), "")
_IMPORTERS: Final = ("importlib", "_frozen_importlib", "pkg_resources", "pkgutil")
_IS_THREAD_IGNORED: Final = ContextVar("is_thread_ignored", default=False)


class PathUser(Enum):
    """The code that causes an operation on a path."""

    PROGRAM = auto()
    IMPORTER = auto()
    """An import or a package metadata lookup, which lists every directory in ``sys.path``."""

    OTHER = auto()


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

    named: frozenset[str] = frozenset()
    """Those of ``listed`` and ``tested`` that are there only because an argument names them."""

    def is_changed_by_run(self, status: os.stat_result) -> bool:
        """Return whether a file has changed since the run started, also through native code."""
        return self.started_ns is not None and _has_changed_since(status, self.started_ns)


class FileRecorder:
    """Records the paths below a directory that the threads of this process use.

    Use it as a context manager, or call ``start`` and ``stop``.
    """

    def __init__(self, directory: Path, watcher: type[PathWatcher] = PathWatcher) -> None:
        """``directory`` is the directory of the program's main file."""
        self._directory = os.path.join(os.path.abspath(directory), "")
        self._prefixes = self._directory, os.path.join(os.path.realpath(directory), "")
        self._paths: dict[Use, set[str]] = {use: set() for use in Use}
        self._resolved: set[str] = set()
        self._sampled: set[str] = set()
        self._probed: set[str] = set()
        self._is_sampling = False
        self._started_ns = time.time_ns()
        self._earlier_modules = set(sys.modules)
        self._watcher = watcher(self._record)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start or continue recording."""
        interceptor.add(self._watcher)

    def stop(self) -> None:
        """Stop recording, if it is in progress."""
        interceptor.remove(self._watcher)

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

    @contextmanager
    def ignoring_thread(self) -> Generator[None]:
        """Leave out the paths that the calling thread uses in the block."""
        token = _IS_THREAD_IGNORED.set(True)
        try:
            yield
        finally:
            _IS_THREAD_IGNORED.reset(token)

    @property
    def accesses(self) -> FileAccesses:
        """The paths recorded so far."""
        paths = {use: frozenset(names) for use, names in self._paths.items()}
        return FileAccesses(
            read=paths[Use.READ] | self._imported_files(),
            listed=paths[Use.LIST],
            written=paths[Use.UPDATE],
            tested=paths[Use.TEST],
            sampled=frozenset(self._sampled),
            started_ns=self._started_ns,
            resolved=frozenset(self._resolved),
            probed=frozenset(self._probed),
        )

    @property
    def modules(self) -> set[str]:
        """The names of the modules that were loaded after the recorder's creation."""
        return set(sys.modules) - self._earlier_modules

    def _record(self, argument: PathArgument) -> None:
        if _IS_THREAD_IGNORED.get():
            return
        given, use = argument.path, argument.use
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
            if argument.function == "os.readlink":
                self._resolved.add(name)
            elif use is Use.READ or use is Use.TEST:
                self._record_input(path, name, use)
            else:
                self._paths[use].add(name)

    def _record_input(self, path: str, name: str, use: Use) -> None:
        try:
            status = _status(path)
        except OSError:
            self._probed.add(name)
            if self._is_sampling:  # other samples may have this optional file
                self._sampled.add(name)
            return
        if stat.S_ISDIR(status.st_mode):
            self._probed.add(name)
        if path.rpartition(os.sep)[2] in REPOSITORIES:
            self._paths[Use.TEST].add(name)
        if not stat.S_ISREG(status.st_mode) or name in self._paths[Use.UPDATE]:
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


def path_user(prefixes: tuple[str, ...]) -> PathUser:
    """Return the innermost program or importer on the call stack.

    The paths of the program's source files start with one of ``prefixes``.
    """
    # A set-up may test each file of a data set, so this loop avoids line numbers and string tests.
    frame = inspect.currentframe()
    while frame is not None:
        code = frame.f_code
        user = _user_of(str(frame.f_globals.get("__name__")), code.co_filename, prefixes)
        if user is not None and code.co_name != "get_data":  # that also reads a package's data
            return user
        frame = frame.f_back
    return PathUser.OTHER


@lru_cache(maxsize=4096)
def _user_of(module: str, file: str, prefixes: tuple[str, ...]) -> PathUser | None:
    if module.startswith("importlib.resources"):  # reads a package's data files
        return None
    if module.startswith(_IMPORTERS):
        return PathUser.IMPORTER
    is_greedw = module.partition(".")[0] in GREEDW_MODULES
    is_program = file.startswith(prefixes) and not is_greedw and not is_library_path(file)
    return PathUser.PROGRAM if is_program else None


def _has_changed_since(status: os.stat_result, started_ns: int) -> bool:
    # The upper bound excludes the files of a server whose clock is ahead.
    return started_ns <= status.st_ctime_ns <= time.time_ns()


def _status(path: str) -> os.stat_result:
    status: os.stat_result = interceptor.call_after(PolicyStage.RECORDING, posix.stat, path)
    return status
