"""The lazy imports of Python 3.15, and imports within functions, which are just as late.

The global variable of a lazy import holds a proxy until its first use.

The guards do not resolve a proxy to look behind it. The import may print, draw random numbers or
fail, and ``lazy from`` binds the value that the name has at that time.
"""

import sys
import types
from collections.abc import Collection
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any, Final

from greedw_p2p.compute.programs.type_guards import attributes_of
from greedw_p2p.scripts.script_code.own_code import is_own_file, is_own_module

_PROXY_TYPE: Final[Any] = getattr(types, "LazyImportType", None)


@dataclass(frozen=True, eq=False)
class InnerImport:
    """Stands for a module that a function may import, and that has not been loaded yet."""

    name: str


def is_lazy_import(value: object) -> bool:
    """Return whether a value is the proxy of a lazy import."""
    return type(value) is _PROXY_TYPE


def is_own_lazy_import(value: object) -> bool:
    """Return whether a value stands for one of the script's modules, or for a name in one."""
    if type(value) is InnerImport:
        package = value.name.rpartition(".")[0]
        # Finding a submodule would import its package, which has an input of its own.
        has_package = not package or "__path__" in attributes_of(sys.modules.get(package))
        return value.name not in sys.modules and has_package and _has_own_files(value.name)
    if not is_lazy_import(value):
        return False
    package = repr(value).split("'")[1].partition(".")[0]  # no attribute has the name
    return is_own_module(package) or _has_own_files(package)


def _has_own_files(module: str) -> bool:
    try:
        spec = find_spec(module)
    except ValueError:  # the script has created the module
        return True
    if spec is None:
        return False
    files = [spec.origin] if spec.has_location else spec.submodule_search_locations
    return any(is_own_file(str(one)) for one in files or ())


def unloaded_modules() -> set[str]:
    """Return the names that lazy imports may still load as modules."""
    names: Collection[str] = getattr(sys, "lazy_modules", ())
    return set(names).difference(sys.modules)
