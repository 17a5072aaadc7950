"""The version, the distributions and the modules of a Python environment."""

import importlib.util
import os
import platform
import site
import sys
import sysconfig
from functools import cached_property
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Final, Self

from greedw_p2p.compute.shipping.distributions import Inventory
from greedw_p2p.compute.shipping.file_access import is_library_path


class Interpreter:
    """An interpreter with its import path. ``sites`` are the directories that installers use."""

    def __init__(
        self, python: str, version: str, prefix: str, stdlib: str, path: list[str], sites: list[str]
    ) -> None:
        self.python: Final = python
        self.version: Final = version
        self.prefix: Final = Path(prefix)
        self.path: Final = path
        self.sites: Final = sites
        self._stdlib = os.path.join(stdlib, "")
        self._locations: dict[str, list[str]] = {}

    @classmethod
    def current(cls) -> Self:
        """Describe this process."""
        own = [*site.getsitepackages(), site.getusersitepackages()]
        sites = [one for one in sys.path if one in own]
        version = platform.python_version().removesuffix("+")
        return cls(
            sys.executable, version, sys.prefix, sysconfig.get_path("stdlib"), sys.path, sites
        )

    @property
    def release(self) -> str:
        """The version without its last part, such as ``3.12``."""
        return ".".join(self.version.split(".")[:2])

    @cached_property
    def inventory(self) -> Inventory:
        """The installed distributions."""
        return Inventory(self.path, self.version)

    def locate(self, module: str) -> list[str]:
        """Return the file or the directories of a top-level module; empty if it is missing."""
        if module not in self._locations:
            self._locations[module] = self._locate(module)
        return self._locations[module]

    def is_standard(self, path: str) -> bool:
        """Return whether a path belongs to the standard library."""
        return path.startswith(self._stdlib) and "-packages/" not in path

    def is_library(self, path: str) -> bool:
        """Return whether a top-level module's path is installed, and not the user's source."""
        if is_library_path(path) or self.is_standard(path):
            return True
        directory = os.path.dirname(path)  # the target of an installer, on the path by a .pth file
        return directory in self.path and any(Path(directory).glob("*.dist-info/RECORD"))

    def _locate(self, module: str) -> list[str]:
        try:
            return places_of(importlib.util.find_spec(module))
        except (ValueError, ImportError):
            return []


def places_of(spec: ModuleSpec | None) -> list[str]:
    """Return the file or the directories of a module that a finder has returned."""
    if spec is None:
        return []
    # Once it is imported, transformers may have a ``Path`` there.
    return list(map(os.fspath, spec.submodule_search_locations or [spec.origin or ""]))
