"""Runs at the start of each Python process of a run's command, in any version of Python 3."""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec

PACKAGES = ("greedw_daemon", "greedw_p2p", "greedw_cli", "greedw")

ORIGIN = "origin"
"""In a stored copy of the build, a link to the installed ``greedw_daemon``."""


class _CopyFinder:
    def __init__(self, root: str) -> None:
        self._root = root

    def find_spec(self, name: str, path: object, target: object = None) -> "ModuleSpec | None":
        return PathFinder.find_spec(name, [self._root]) if name in PACKAGES else None


def import_from(root: str) -> None:
    """Take the modules of greedw that are not loaded yet from a directory."""
    sys.meta_path.insert(0, _CopyFinder(root))
    for name, module in list(sys.modules.items()):
        parts = name.split(".")
        if parts[0] in PACKAGES and "__path__" in vars(module):
            module.__path__ = [os.path.join(root, *parts)]


def _has_greedw_at(package: str) -> bool:
    spec = find_spec("greedw_daemon")
    if spec is None or spec.origin is None or find_spec("msgspec") is None:
        return False
    return os.path.dirname(os.path.realpath(spec.origin)) == os.path.realpath(package)


def _install_hook(package: str) -> None:
    root = os.path.dirname(package)
    origin = os.path.join(os.path.dirname(root), ORIGIN)
    if os.path.islink(origin) and _has_greedw_at(origin):
        import_from(root)
    elif not _has_greedw_at(package):  # the command has started another environment's Python
        return
    import_module("greedw_p2p.compute.shipping.start_variables").fix_hash_seed()
    import_module(os.environ["_GREEDW_HOOK"]).install()


def _start() -> None:
    directory = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != directory]
    own = sys.modules.pop(__name__)
    try:
        if "_GREEDW_HOOK" in os.environ:
            _install_hook(os.path.dirname(os.path.dirname(directory)))
        if find_spec(__name__) is not None:  # the module that this one hides
            import_module(__name__)
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    _start()
