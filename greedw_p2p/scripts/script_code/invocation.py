"""How a Python process was started.

Members never run a launcher. They repeat only the process that makes the training call. Every
Python process of a command imports this module, so it uses only the standard library.
"""

import ast
import os
import site
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path


class EntryPointKind(StrEnum):
    """The source of a process's main module."""

    FILE = "file"
    MODULE = "module"
    CODE = "code"
    INSTALLED = "installed"
    """A file of an installed package, named relative to its entry of ``sys.path``."""


@dataclass(frozen=True, slots=True)
class Invocation:
    """A process's command line and search path, as they were before its main module ran."""

    kind: EntryPointKind
    target: str
    """The absolute path of a file, the name of a module, or the code of ``python -c``."""

    arguments: tuple[str, ...]
    working_directory: Path
    search_path: tuple[Path, ...] = ()
    """The entries of ``sys.path`` that come from the command line and from ``PYTHONPATH``."""

    python_path: str = ""
    variables: Mapping[str, str] = field(default_factory=dict[str, str])
    """The environment variables that a launcher has set for the process."""

    start_variables: Mapping[str, str] = field(default_factory=dict[str, str])
    """The result of ``own_start_variables``."""

    @property
    def name(self) -> str:
        """The name of the script or the module, for messages."""
        return "python -c" if self.kind is EntryPointKind.CODE else os.path.basename(self.target)

    @property
    def file(self) -> Path | None:
        """The main file; None if it is installed, or if there is none."""
        path = self._main_file()
        return None if path is None or is_installed(path) else path

    @property
    def packages(self) -> tuple[str, ...]:
        """The top-level packages that an entry without a ``file`` needs."""
        if self.file is not None:
            return ()
        kind, target = self.portable_entry()
        if kind is not EntryPointKind.CODE:
            return (target.partition(os.sep)[0].partition(".")[0],)
        names: set[str] = set()
        for node in ast.walk(ast.parse(os.fsencode(target))):
            if isinstance(node, ast.Import):
                names.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module:
                names.add(node.module)
        imported = {name.partition(".")[0] for name in names} & sys.modules.keys()
        return tuple(sorted(imported - sys.stdlib_module_names))

    def portable_entry(self) -> tuple[EntryPointKind, str]:
        """Return the kind and the target for a machine whose packages are in another directory."""
        if self.kind is not EntryPointKind.FILE or self.file is not None:
            return self.kind, self.target
        path = Path(self.target).resolve()
        for directory in filter(path.is_relative_to, _package_directories()):
            return EntryPointKind.INSTALLED, str(path.relative_to(directory))
        return EntryPointKind.CODE, os.fsdecode(path.read_bytes())  # a console script

    def _main_file(self) -> Path | None:
        if self.kind is EntryPointKind.MODULE:
            with suppress(AttributeError):  # a package may train while it is being imported
                return Path(str(sys.modules["__main__"].__file__))
        return Path(self.target) if self.kind is EntryPointKind.FILE else None


def is_installed(path: Path) -> bool:
    """Return whether a path belongs to this interpreter's packages or to their console scripts."""
    packages = _package_directories()
    scripts = (prefix / "bin" for directory in packages for prefix in directory.parents[2:3])
    library = Path(os.__file__).resolve().parent
    return any(map(path.resolve().is_relative_to, (*packages, *scripts, library)))


def _package_directories() -> list[Path]:
    """Return the site directories, including those of the base of a job environment."""
    added = (one for one in map(str, sys.path) if one.endswith(("site-packages", "dist-packages")))
    return [Path(one).resolve() for one in (*site.getsitepackages(), *added)]
