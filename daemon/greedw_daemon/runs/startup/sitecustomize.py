"""Runs at the start of each Python process of a run's command, in any version of Python 3."""

import os
import sys
from importlib import import_module
from importlib.util import find_spec


def _has_this_greedw(directory: str) -> bool:
    spec = find_spec("greedw_daemon")
    if spec is None or spec.origin is None or find_spec("msgspec") is None:
        return False
    package = os.path.dirname(os.path.realpath(spec.origin))
    return os.path.realpath(directory).startswith(package + os.sep)


def _start() -> None:
    directory = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != directory]
    own = sys.modules.pop(__name__)
    try:
        if "_GREEDW_HOOK" in os.environ and _has_this_greedw(directory):
            import_module("greedw_p2p.shipping.start_variables").fix_hash_seed()
            import_module(os.environ["_GREEDW_HOOK"]).install()
        if find_spec(__name__) is not None:  # the module that this one hides
            import_module(__name__)
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    _start()
