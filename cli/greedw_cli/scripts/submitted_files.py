"""Shows a restarted script its files as they were submitted, without touching the user's edits.

The script keeps its real directory and paths, so it saves where it did before. Imports of changed
modules get the submitted source. Until the training begins, so does ``open`` for the small files of
the bundle, such as configurations. Later, the script may read files that it has written itself.

The repeated set-up also cannot remove or truncate the files that the script has written before.
"""

import builtins
import io
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Any, Final

from greedw_cli.console import print_stderr
from greedw_p2p.adapters import overlay_hooks
from greedw_p2p.program_errors import format_names
from greedw_p2p.record import unpack
from greedw_p2p.shipping.bundle import Bundle
from greedw_p2p.shipping.file_layout import LAYOUT_FILE, METADATA_DIRECTORY, FileLayout
from greedw_p2p.shipping.file_selection import RESERVED_NAMES
from greedw_p2p.shipping.launch import LAUNCH_FILE, LaunchSettings
from greedw_p2p.shipping.overlay import RestartOverlay

_OPEN: Final[Any] = io.open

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
    writable = str(execution.parent), *overlay_hooks.cache_directories()
    overlay = RestartOverlay(str(execution / "overlay"), writable)
    if not overlay.has_ended:
        overlay_hooks.activate(overlay)


def release_earlier_files() -> None:
    """End the protection, if there is one, and name the files that have needed it."""
    if kept := overlay_hooks.end_restart():
        print_stderr(
            "note: the repeated set-up has not removed or overwritten files from before the "
            f"restart: {format_names(kept)}"
        )


class SubmittedFiles:
    """Redirects the imports and reads of changed files in this process."""

    def __init__(self, changed: Mapping[str, bytes]) -> None:
        self._changed = dict(changed)

    def install(self) -> None:
        """Start redirecting."""
        if self._changed:
            finders: Any = sys.meta_path
            finders.insert(finders.index(PathFinder), self)
            for module in (builtins, io):
                vars(module)["open"] = self._open

    def end_setup(self) -> None:
        """Redirect only Python source from now on, for late imports and for tracebacks."""
        self._changed = {p: content for p, content in self._changed.items() if p.endswith(".py")}

    def content_of(self, path: str | Path) -> bytes | None:
        """Return the submitted content of a file if it has changed."""
        return self._changed.get(os.path.realpath(path))

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None
    ) -> ModuleSpec | None:
        """Return the spec of a module that has changed or is gone; see ``sys.meta_path``."""
        stem = name.rpartition(".")[2]
        for directory in map(str, sys.path if path is None else path):
            for file in (Path(directory, stem, "__init__.py"), Path(directory, f"{stem}.py")):
                if (source := self.content_of(file)) is not None:
                    return spec_from_file_location(name, file, loader=_Loader(name, file, source))
                if os.path.exists(file):
                    return None
        # An editable installation can have its own finder instead of an entry of sys.path.
        finders: Any = sys.meta_path
        for finder in finders[finders.index(PathFinder) + 1 :]:
            spec = finder.find_spec(name, path) if hasattr(finder, "find_spec") else None
            if spec and spec.origin and (source := self.content_of(spec.origin)) is not None:
                loader = _Loader(name, Path(spec.origin), source)
                return spec_from_file_location(name, spec.origin, loader=loader)
        return None

    def _open(self, file: Any, mode: str = "r", *args: object, **options: object) -> Any:  # noqa: ANN401
        path = "" if isinstance(file, int) else os.path.realpath(os.fsdecode(file))
        if not set(mode) <= set("rbt"):
            self._changed.pop(path, None)
        if path not in self._changed:
            return _OPEN(file, mode, *args, **options)
        with tempfile.NamedTemporaryFile(buffering=0) as copy:
            copy.write(self._changed[path])
            redirected = options | {"opener": partial(_open_instead, copy.name)}
            return _OPEN(file, mode, *args, **redirected)


def _open_instead(copy: str, _path: object, flags: int) -> int:
    return os.open(copy, flags)


class _Loader(SourceFileLoader):
    """Loads a given source, and bypasses the bytecode cache of the edited file."""

    def __init__(self, name: str, path: Path, source: bytes) -> None:
        super().__init__(name, str(path))
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        del fullname
        return compile(self._source, self.path, "exec", dont_inherit=True)
