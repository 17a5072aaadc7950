"""Shows a restarted script its files as they were submitted, without touching the user's edits.

The script keeps its real directory and paths, so it saves where it did before. Imports of changed
modules get the submitted source. Until the training begins, so does ``open`` for the small files of
the bundle, such as configurations. Later, the script may read files that it has written itself.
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

from greedw_p2p.programs.bundle import Bundle
from greedw_p2p.programs.file_selection import RESERVED_NAMES
from greedw_p2p.programs.scripts.outline import ScriptLaunch
from greedw_p2p.record import unpack

_OPEN: Final[Any] = io.open


def changed_files(bundle: Bundle, script: Path, working: Path) -> dict[str, bytes]:
    """Return the submitted content of each file that has changed or is gone, by its real path."""
    launch = unpack(bundle.files[bundle.main], ScriptLaunch)
    source = Path(os.fsdecode(launch.path)).parent
    root = (working, *working.parents)[len(Path(os.fsdecode(launch.working_directory)).parts)]
    changed: dict[str, bytes] = {}
    for name in bundle.files.keys() - {*RESERVED_NAMES, os.fsdecode(launch.start_file)}:
        is_beside_script = Path(name).is_relative_to(source)
        path = script.parent / Path(name).relative_to(source) if is_beside_script else root / name
        with suppress(OSError):
            if path.read_bytes() == bundle.files[name]:
                continue
        changed[os.path.realpath(path)] = bundle.files[name]
    return changed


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
