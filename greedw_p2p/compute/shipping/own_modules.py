"""Separates the user's own loaded modules from installed and generated ones."""

import os
import sys
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from pathlib import Path
from types import ModuleType

from greedw_p2p.compute.shipping.distributions import Inventory
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES, FileAccesses, is_library_path


@dataclass(frozen=True, slots=True)
class OwnModule:
    """A top-level module or package of the user."""

    name: str
    path: Path
    """The module's file, or the package's directory."""

    files: tuple[str, ...]
    """The files that have been loaded."""

    distribution: str
    """The editable installation that provides the module, or empty."""


def find_own_modules(
    loaded: Iterable[tuple[str, str]],
    known: Collection[Path],
    accesses: FileAccesses,
    inventory: Inventory,
) -> list[OwnModule]:
    """Return the user's modules among the loaded ones.

    An editable installation with compiled modules counts as installed, because its build may not
    suit other machines, unless the script imports it directly from its directory.

    Args:
        loaded: the name and the file of each module outside the libraries.
        known: directories of the user's source.
        accesses: the record of the script's run.
        inventory: the installed distributions.
    """
    files: dict[tuple[str, Path], list[str]] = {}
    for name, file in loaded:
        if not accesses.is_changed_by_run(os.stat(file)) or _is_visible(Path(file), known):
            levels = name.count(".") + (os.path.basename(file) == "__init__.py")
            path = (Path(file), *Path(file).parents)[: levels + 1][-1]
            files.setdefault((name.partition(".")[0], path), []).append(file)
    sources = sorted(inventory.editable_sources().items(), reverse=True)
    is_installation = cache(_is_installation)
    found: list[OwnModule] = []
    for (name, path), paths in sorted(files.items()):
        distribution = next((one for source, one in sources if path.is_relative_to(source)), "")
        if distribution:
            is_own = path.parent in leading_import_path() or all(f.endswith(".py") for f in paths)
        else:
            # Libraries import downloaded code from hidden directories, such as ~/.cache.
            is_cached = not _is_visible(path, [*known, Path(os.sep)])
            is_named = path.name.partition(".")[0] == name or (
                path.is_file() and _is_visible(path, known)
            )
            is_own = is_named and not is_cached and not is_installation(path.parent)
        if is_own:
            found.append(OwnModule(name, path, tuple(sorted(set(paths))), distribution))
    return found


def leading_import_path() -> list[Path]:
    """Return the entries of ``sys.path`` before the libraries. Those of ``.pth`` files follow."""
    entries = takewhile(lambda entry: not is_library_path(f"{entry}/"), sys.path)
    return [Path(os.path.abspath(entry)) for entry in entries]


def module_files(loaded: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and the file of each module outside the libraries."""
    for key in {*loaded, "__main__"}:
        module = sys.modules.get(key)
        if not issubclass(type(module), ModuleType):
            continue
        # An ordinary attribute lookup would load a lazy module.
        variables = object.__getattribute__(module, "__dict__")
        name, file = getattr(variables.get("__spec__"), "name", ""), variables.get("__file__")
        if name and isinstance(file, str) and name.partition(".")[0] not in GREEDW_MODULES:
            path = os.path.abspath(file)
            if not is_library_path(path) and os.path.isfile(path):
                yield name, path


def _is_visible(path: Path, directories: Iterable[Path]) -> bool:
    """Return whether a path is below one of the directories, without a hidden part in between."""
    below = (path.relative_to(one) for one in directories if path.is_relative_to(one))
    return any(not any(part.startswith(".") for part in rest.parts) for rest in below)


def _is_installation(directory: Path) -> bool:
    """Return whether a directory is the target of an installer, as in ``pip install --target``."""
    return any(directory.glob("*.dist-info/RECORD"))
