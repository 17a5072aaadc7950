"""Callbacks for optional packages, which run when a program imports the package."""

import importlib.machinery
import importlib.util
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


def after_import(name: str, callback: Callable[[Any], object]) -> None:
    """Call a function with a module once it has been imported, or at once if it already is."""
    if name in sys.modules:
        callback(sys.modules[name])
    elif not any(isinstance(one, _Hook) and one.key == (name, callback) for one in sys.meta_path):
        sys.meta_path.insert(0, _Hook(name, callback))


class _Hook:
    """A finder that returns a module's normal spec, with a loader that calls the callback."""

    def __init__(self, name: str, callback: Callable[[Any], object]) -> None:
        self.key = name, callback
        self._is_searching = False

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        del path, target
        name, callback = self.key
        if fullname != name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            self._is_searching = False
        loader: Any = None if spec is None else spec.loader
        if loader is not None:
            execute = loader.exec_module

            def execute_and_call(module: ModuleType) -> None:
                del loader.exec_module  # an archive's loader is shared with other modules
                execute(module)
                callback(module)

            loader.exec_module = execute_and_call
        return spec
