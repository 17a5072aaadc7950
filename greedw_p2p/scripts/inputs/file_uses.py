"""Reports the file operations of the training's thread before they happen.

Audit events cover Python's own functions. The interceptor covers the tests for a file's existence,
and the native functions of its table.
"""

import os
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import cache, partial
from typing import Any, Final

from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.audit_events import on_audit_event
from greedw_p2p.compute.interception.functions import TABLE
from greedw_p2p.compute.interception.policy import FilePolicy, PathArgument, PolicyStage, Use

NATIVE_FUNCTIONS: Final = frozenset(
    one.name for one in TABLE if not one.is_builtin and one.module != "subprocess"
)
TEST_FUNCTIONS: Final = frozenset({"os.access", "os.lstat", "os.stat", "os.statx"})


class FileUse(Enum):
    """An operation on a path."""

    TEST = auto()
    LIST = auto()
    READ = auto()
    OPEN_WRITABLE = auto()
    """Opens a file for reading and writing, which is the default of many readers."""

    WRITE = auto()
    """Creates, truncates or extends a file."""

    UNLINK = auto()
    """Removes, renames or replaces a directory entry."""


_EVENTS: Final[dict[str, tuple[FileUse | None, tuple[int, ...]]]] = {
    "open": (None, (0,)),
    "os.listdir": (FileUse.LIST, (0,)),
    "os.scandir": (FileUse.LIST, (0,)),
    "os.truncate": (FileUse.WRITE, (0,)),
    "os.link": (FileUse.WRITE, (1,)),
    "os.symlink": (FileUse.WRITE, (1,)),
    "os.remove": (FileUse.UNLINK, (0,)),
    "os.rename": (FileUse.UNLINK, (0, 1)),
    "shutil.rmtree": (FileUse.UNLINK, (0,)),
}
"""The use in each audit event, unless its flags decide, and the positions of its paths."""


class _Reporter(FilePolicy):
    stage = PolicyStage.RECORDING

    def __init__(
        self, report: Callable[[str, FileUse], None], functions: frozenset[str], *, in_forks: bool
    ) -> None:
        self.functions = functions
        self._report: Final = report
        self._process: Final = None if in_forks else os.getpid()
        self._is_reporting: Final = ContextVar("is_reporting", default=False)
        """False in other threads, and for the operations of ``report`` itself."""

        self._activation: Final = self._is_reporting.set(True)

    def close(self) -> None:
        """Remove the variable from the context, which would keep it for the life of the thread."""
        with suppress(ValueError):  # another thread closes it
            self._is_reporting.reset(self._activation)

    def locate(self, argument: PathArgument) -> str:
        if argument.flags is not None:
            self.note(argument.path, _use_of(argument.flags))
        else:
            self.note(argument.path, FileUse.TEST if argument.use is Use.TEST else FileUse.WRITE)
        return argument.path

    def note(self, path: str, use: FileUse) -> None:
        if self._is_reporting.get() and self._process in {None, os.getpid()}:
            self._is_reporting.set(False)
            try:
                self._report(path, use)
            finally:
                self._is_reporting.set(True)


@contextmanager
def reporting_file_uses(
    report: Callable[[str, FileUse], None], functions: frozenset[str], *, in_forks: bool = False
) -> Generator[None]:
    """Return a context that reports the audit events, and the calls of some further functions."""
    _add_audit_hook()
    interceptor.add(reporter := _Reporter(report, functions, in_forks=in_forks))
    try:
        yield
    finally:
        interceptor.remove(reporter)
        reporter.close()


@cache
def _add_audit_hook() -> None:
    for event in _EVENTS:
        on_audit_event(event, partial(_on_event, event))


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    use, positions = _EVENTS[event]
    for reporter in (one for one in interceptor.policies() if isinstance(one, _Reporter)):
        for position in positions:
            path: Any = os.curdir if arguments[position] is None else arguments[position]
            if not isinstance(path, int):
                reporter.note(os.fsdecode(path), use or _use_of(arguments[2]))


def _use_of(flags: int) -> FileUse:
    if flags & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND | os.O_EXCL):
        return FileUse.WRITE
    return FileUse.OPEN_WRITABLE if flags & os.O_RDWR else FileUse.READ
