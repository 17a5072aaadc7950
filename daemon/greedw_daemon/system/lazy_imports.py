"""Lazy imports (PEP 810) for the processes around a run. Before Python 3.15, all are eager.

Each of these processes uses less than half of the modules that it imports. An upgrade may replace
greedw's files during a long run, so the process keeps their source for its later imports.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, spec_from_file_location
from types import CodeType
from typing import Final

_PACKAGES: Final = "greedw_cli", "greedw_daemon", "greedw_p2p"
_EAGER: Final = frozenset({"greedw_daemon.runs.termination", "greedw_daemon.system.parent_death"})
"""Signal handlers and forked children use these modules, and could find them half imported."""


class _KeptSource(SourceFileLoader):
    """Loads a module as it was when this object was created."""

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._source = self._read()

    def get_code(self, fullname: str) -> CodeType | None:
        with suppress(OSError, SyntaxError):
            code = super().get_code(fullname)
            if self._read() == self._source:
                return code
        return self.source_to_code(self._source, self.path)

    def _read(self) -> bytes:
        with open(self.path, "rb", buffering=0) as file:
            return file.read()


class _KeptModules:
    """Finds greedw's modules as they were when this object was created."""

    def __init__(self) -> None:
        self._loaders: dict[str, _KeptSource] = {}
        for package in _PACKAGES:
            spec = find_spec(package)
            for directory in (spec and spec.submodule_search_locations) or ():
                with suppress(OSError):  # an ordinary import finds the rest, or reports the error
                    self._loaders.update((one.name, one) for one in _read_all(package, directory))

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        if (loader := self._loaders.get(name)) is None:
            return None
        if path is not None and not loader.path.startswith(tuple(one + os.sep for one in path)):
            return None  # its package has been redirected
        spec = spec_from_file_location(name, loader.path)
        assert spec is not None, "it is a source file"
        spec.loader = loader
        return spec


def defer_imports() -> None:
    """Let greedw's modules import each name at its first use. Call it before importing them."""
    if sys.version_info >= (3, 15):
        sys.meta_path.insert(0, _KeptModules())
        sys.set_lazy_imports_filter(_may_defer)
        sys.set_lazy_imports("all")


def _may_defer(importer: str | None, imported: str, _names: object) -> bool:
    is_own = importer is not None and importer.startswith((*_PACKAGES, "__main__"))
    return is_own and _EAGER.isdisjoint((importer, imported))


def _read_all(package: str, directory: str) -> Iterator[_KeptSource]:
    for entry in list(os.scandir(directory)):
        if entry.name == "__init__.py":
            yield _KeptSource(package, entry.path)
        elif entry.name.endswith(".py"):
            yield _KeptSource(f"{package}.{entry.name.removesuffix('.py')}", entry.path)
        elif entry.name != "__pycache__" and entry.is_dir(follow_symlinks=False):
            yield from _read_all(f"{package}.{entry.name}", entry.path)
