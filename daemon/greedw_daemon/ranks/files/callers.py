"""Identifies the code that has called a file function, from the stack."""

import sys
import traceback
from typing import Final

from greedw_p2p.shipping.file_access import GREEDW_MODULES, is_library_path

_PREPARING: Final = frozenset({"makedirs", "mkdir", "realpath", "resolve"})
"""The functions of the standard library whose tests of a path do not reach their caller."""


def is_in_importlib() -> bool:
    """Return whether the caller searches for the metadata of packages."""
    names = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    return any(name.endswith(("metadata", "pkg_resources", "pkgutil")) for name in names)


def is_called_by_script() -> bool:
    """Return whether the result goes to the script's own code, and not to an installed package."""
    for frame, _ in traceback.walk_stack(None):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in GREEDW_MODULES and package not in sys.stdlib_module_names:
            return not is_library_path(frame.f_code.co_filename)
        if frame.f_code.co_name in _PREPARING:
            break
    return False
