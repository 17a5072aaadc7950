"""Shows a restarted script its files as they were submitted, without touching the user's edits.

The script keeps its real directory and paths, so it saves where it did before. Imports of changed
modules get the submitted source. Until the training begins, so does ``open`` for the small files of
the bundle, such as configurations. Later, the script may read files that it has written itself.

The repeated set-up also cannot remove or truncate any file that it has not created itself.
"""

import os
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Any, Final

from greedw_cli.console import print_stderr
from greedw_daemon.runs.tracer_pipe import end_tracing
from greedw_p2p.compute.interception import interceptor, overlay_policy
from greedw_p2p.compute.interception.functions import IMPORT
from greedw_p2p.compute.interception.overlay import RestartOverlay
from greedw_p2p.compute.interception.policy import FilePolicy, PathArgument, PolicyStage, Use
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.file_layout import LAYOUT_FILE, METADATA_DIRECTORY, FileLayout
from greedw_p2p.compute.shipping.file_selection import RESERVED_NAMES
from greedw_p2p.compute.shipping.launch import LAUNCH_FILE, LaunchSettings
from greedw_p2p.record import unpack

START_PREFIX: Final = ".greedw-start-"
"""Prefix of the temporary file that holds the state of a resumed script."""


def changed_files(bundle: Bundle, script: Path) -> dict[str, bytes]:
    """Return the submitted content of each file that has changed or is gone, by its real path.

    ``script`` is the main file. It matters only for jobs of version 0.3, which have no layout.
    """
    if LAYOUT_FILE in bundle.files:
        layout = unpack(bundle.files[LAYOUT_FILE], FileLayout)
    else:
        origin = unpack(bundle.files[LAUNCH_FILE], LaunchSettings).origin
        layout = FileLayout({os.fsencode(script.parent): b".source", origin: b"."})
    changed: dict[str, bytes] = {}
    for name in bundle.files.keys() - {*RESERVED_NAMES}:
        path = Path(layout.path_of(name))
        if name.startswith(METADATA_DIRECTORY) or path.name.startswith(START_PREFIX):
            continue
        with suppress(OSError):
            if path.read_bytes() == bundle.files[name]:
                continue
        changed[os.path.realpath(path)] = bundle.files[name]
    return changed


def keep_earlier_files(execution: Path) -> None:
    """Protect existing files until ``release_earlier_files`` in any process of an execution."""
    overlay = RestartOverlay.of_execution(execution)
    if not overlay.has_ended:
        overlay_policy.activate(overlay)


def release_earlier_files(execution: Path) -> None:
    """End the protection, if there is one, and name the files that have needed it."""
    end_tracing(execution)
    if kept := overlay_policy.end_restart():
        print_stderr(
            "note: the repeated set-up has not removed or overwritten files from before the "
            f"restart: {format_names(kept)}"
        )


class SubmittedFiles(FilePolicy):
    """Redirects the imports and reads of changed files in this process."""

    stage = PolicyStage.SUBMITTED
    functions = frozenset({IMPORT, "io.open", "os.open"})

    def __init__(self, changed: Mapping[str, bytes]) -> None:
        self._changed = dict(changed)

    def install(self) -> None:
        """Start redirecting."""
        if self._changed:
            interceptor.add(self)

    def end_setup(self) -> None:
        """Redirect only Python source from now on, for late imports and for tracebacks."""
        self._changed = {p: content for p, content in self._changed.items() if p.endswith(".py")}

    def content_of(self, path: str | Path) -> bytes | None:
        """Return the submitted content of a file if it has changed."""
        return self._changed.get(os.path.realpath(path))

    def find_spec(self, name: str, path: Sequence[str] | None) -> ModuleSpec | None:
        """Return the spec of a module that has changed or is gone."""
        stem = name.rpartition(".")[2]
        for directory in map(str, sys.path if path is None else path):
            for file in (Path(directory, stem, "__init__.py"), Path(directory, f"{stem}.py")):
                if (source := self.content_of(file)) is not None:
                    return _spec_of(name, file, source)
                if os.path.exists(file):
                    return None
        # An editable installation can have its own finder instead of an entry of sys.path.
        spec = interceptor.find_real_spec(name, path)
        if spec and spec.origin and (source := self.content_of(spec.origin)) is not None:
            return _spec_of(name, Path(spec.origin), source)
        return None

    def call(self, proceed: Callable[..., Any], *arguments: PathArgument) -> Any:  # noqa: ANN401
        """Open a copy of a changed file's submitted content, until the script writes the file."""
        (argument,) = arguments
        if argument.use is Use.NAME or argument.dir_fd is not None:
            return proceed(argument)
        path = os.path.realpath(argument.path)
        if argument.use >= Use.UPDATE:
            self._changed.pop(path, None)
        if (content := self._changed.get(path)) is None:
            return proceed(argument)
        with tempfile.NamedTemporaryFile(buffering=0) as copy:
            copy.write(content)
            return proceed(argument.at(copy.name))


def _spec_of(name: str, path: Path, source: bytes) -> ModuleSpec | None:
    loader: Any = _Loader(name, path, source)  # the stubs demand a method that Python 3.15 lacks
    return spec_from_file_location(name, path, loader=loader)


class _Loader(SourceFileLoader):
    """Loads a given source, and bypasses the bytecode cache of the edited file."""

    def __init__(self, name: str, path: Path, source: bytes) -> None:
        super().__init__(name, str(path))
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        del fullname
        return compile(self._source, self.path, "exec", dont_inherit=True)
