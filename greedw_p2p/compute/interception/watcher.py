"""The policy that reports the paths of a process's operations, and changes none.

Audit events report opened files and listed directories, also those of ``io.FileIO`` and imports.
Only ``os.stat``, ``os.readlink`` and the ``DATA_FUNCTIONS``, which raise no event, need
wrappers. Neither covers other native code, such as safetensors, or other processes.
"""

import os
import posix
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.audit_events import on_audit_event
from greedw_p2p.compute.interception.functions import DATA_FUNCTIONS
from greedw_p2p.compute.interception.interceptor import call_after
from greedw_p2p.compute.interception.policy import FilePolicy, PathArgument, PolicyStage, Use

_EVENTS: Final = {
    "open": (0, Use.READ),
    "os.listdir": (0, Use.LIST),
    "os.scandir": (0, Use.LIST),
    "os.mkdir": (0, Use.UPDATE),
    "os.rename": (1, Use.UPDATE),
}
"""The position and the use of the path in each audit event."""

_CREATING_FUNCTIONS: Final = frozenset({"os.mkdir", "os.rename", "os.replace"})


class PathWatcher(FilePolicy):
    """Calls a function before each operation, with the use TEST, LIST, READ or UPDATE."""

    stage = PolicyStage.RECORDING
    functions = frozenset({"os.stat", "os.statx", "os.readlink", *DATA_FUNCTIONS})

    def __init__(self, report: Callable[[PathArgument], None]) -> None:
        self._report = report
        _add_audit_hook()

    def locate(self, argument: PathArgument) -> str:
        """Report an argument."""
        use = argument.use
        if argument.function in DATA_FUNCTIONS and use is not Use.TEST:
            is_directory = call_after(self.stage, posix.access, f"{argument.path}/", os.F_OK)
            # Scripts also open a database with its default, writable mode only to read it.
            exists = call_after(self.stage, posix.access, argument.path, os.F_OK)
            if is_directory:
                use = Use.LIST if use is Use.READ else Use.UPDATE
            elif exists:
                use = Use.READ
        self._report(argument._replace(use=use))
        return argument.path


class OverlaidPathWatcher(PathWatcher):
    """A watcher for a process with an overlay, whose audit events have the private paths."""

    functions = PathWatcher.functions | _CREATING_FUNCTIONS

    def locate(self, argument: PathArgument) -> str:
        """Report an argument, unless it is the old name of an entry."""
        if argument.function not in _CREATING_FUNCTIONS:
            return super().locate(argument)
        if argument.use is not Use.MOVE:
            self._report(argument._replace(use=Use.UPDATE))
        return argument.path


@cache
def _add_audit_hook() -> None:
    for event in _EVENTS:
        on_audit_event(event, partial(_on_event, event))


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    position, use = _EVENTS[event]
    path = arguments[position] or (os.curdir if use is Use.LIST else arguments[position])
    # The mode "r+", which is the default of numpy.memmap, needs an existing file.
    if event == "open" and arguments[2] & (os.O_WRONLY | os.O_CREAT | os.O_TRUNC):
        use = Use.UPDATE
    for policy in interceptor.policies():
        if isinstance(policy, PathWatcher) and isinstance(path, str | bytes | os.PathLike):
            policy.locate(PathArgument(os.fsdecode(path), use, event))  # pyright: ignore[reportUnknownArgumentType]
