"""Callbacks for optional packages, which run when a program imports the package."""

import importlib.machinery
import importlib.util
import sys
from collections.abc import Callable, Container
from types import ModuleType
from typing import Any

from greedw_p2p.compute import patches


def after_import(name: str, callback: Callable[[Any], object]) -> None:
    """Call a function with a module once it has been imported, or at once if it already is.

    The callbacks of one module run in the order of their registration.
    """
    if name in sys.modules:
        callback(sys.modules[name])
    elif callback not in (hook := _hook_of(name)).after:
        hook.after.append(callback)


def before_import(name: str, callback: Callable[[], object]) -> None:
    """Call a function before a module's code runs, unless it has been imported already."""
    if name not in sys.modules:
        _hook_of(name).before.append(callback)


def remove_hooks_of(sources: Container[str]) -> None:
    """Restore the patches that some modules have made, and cancel their callbacks."""

    def stays(callback: object) -> bool:
        return getattr(callback, "func", callback).__module__ not in sources

    for patch in reversed(patches.active()):
        if patch.source in sources:
            patch.restore()
    for hook in [one for one in sys.meta_path if isinstance(one, _Hook)]:
        hook.before = list(filter(stays, hook.before))
        hook.after = list(filter(stays, hook.after))
        if not (hook.before or hook.after):
            sys.meta_path.remove(hook)


def _hook_of(name: str) -> "_Hook":
    for finder in sys.meta_path:
        if isinstance(finder, _Hook) and finder.name == name:
            return finder
    sys.meta_path.insert(0, hook := _Hook(name))
    return hook


class _Hook:
    """A finder that returns a module's normal spec, with a loader that calls the callbacks."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.before: list[Callable[[], object]] = []
        self.after: list[Callable[[Any], object]] = []
        self._is_searching = False

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        del path, target
        if fullname != self.name or self._is_searching:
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
                for prepare in self.before:
                    prepare()
                execute(module)
                for callback in self.after:
                    callback(module)

            loader.exec_module = execute_and_call
        return spec
