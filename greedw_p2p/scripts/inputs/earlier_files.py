"""Lets recomputed steps read the earlier content of files that have changed without notice."""

import os
import tempfile
from collections.abc import Generator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from greedw_p2p.compute.interception import interceptor
from greedw_p2p.compute.interception.policy import FilePolicy, PathArgument, PolicyStage, Use
from greedw_p2p.scripts.inputs.file_uses import (
    NATIVE_FUNCTIONS,
    TEST_FUNCTIONS,
    FileUse,
    reporting_file_uses,
)


class _Redirection(FilePolicy):
    stage = PolicyStage.SUBMITTED
    functions = NATIVE_FUNCTIONS | TEST_FUNCTIONS | {"io.open", "os.open"}

    def __init__(self, copies: Mapping[str, str]) -> None:
        self._copies: Final = copies
        self.unredirected: Final[list[str]] = []
        """The paths that Python has opened, unless ``locate`` has followed."""

    def note(self, given: str, _use: FileUse) -> None:
        if (path := os.path.abspath(given)) in self._copies:
            self.unredirected.append(path)

    def locate(self, argument: PathArgument) -> str:
        path = os.path.abspath(argument.path)
        if argument.use is Use.NAME or path not in self._copies:
            return argument.path
        if argument.function == "os.open" and path in self.unredirected:
            self.unredirected.remove(path)
        return self._copies[path]


@contextmanager
def reading_earlier_files(contents: Mapping[str, bytes | None]) -> Generator[list[str]]:
    """Return a context in which some paths have these contents, or with None are missing.

    Its list has the paths that a function has opened without the interceptor, as ``io.FileIO``
    does. Those reads have got the current content.
    """
    if not contents:
        yield []
        return
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="greedw-"))
        copies = {
            path: os.path.join(directory, f"{number}-{os.path.basename(path)}")
            for number, path in enumerate(contents)
        }
        for path, copy in copies.items():
            if (content := contents[path]) is not None:
                Path(copy).write_bytes(content)
        interceptor.add(redirection := _Redirection(copies))
        stack.callback(interceptor.remove, redirection)
        stack.enter_context(reporting_file_uses(redirection.note, frozenset()))
        yield redirection.unredirected
