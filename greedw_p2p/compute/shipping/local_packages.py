"""The packages of a script that were installed from a path or URL, and are sent as files.

Members cannot install them: a job names no URL, and an index may have another package of the same
name. Only pure Python packages are sent, because compiled code may not suit other machines. A
package that may hold a credential is not sent either.
"""

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_p2p.compute.shipping.bundle import is_valid_name
from greedw_p2p.compute.shipping.credentials import is_credential, is_secret_module
from greedw_p2p.compute.shipping.distributions import GREEDW, PYTORCH, Inventory
from greedw_p2p.compute.shipping.file_layout import METADATA_DIRECTORY
from greedw_p2p.limits import MIB

_PACKAGE_BYTES_MAX: Final = 128 * MIB


@dataclass(frozen=True, slots=True)
class LocalPackage:
    """An installed distribution. Its files' paths are relative to ``directory``."""

    distribution: str
    directory: Path
    sizes: Mapping[str, int]

    @property
    def modules(self) -> set[str]:
        """The names of the top-level modules."""
        return {_top_module(name) for name in self.sizes if name.endswith(".py")}


def find_local_packages(inventory: Inventory, modules: Collection[str]) -> Iterator[LocalPackage]:
    """Yield the packages that provide one of some modules and that can be sent."""
    excluded = {*inventory.closure({GREEDW, *PYTORCH}), *inventory.editable_sources().values()}
    for name in sorted(filter(inventory.is_local, inventory.versions.keys() - excluded)):
        distribution = inventory.distributions[name]
        directory = Path(os.path.abspath(str(distribution.locate_file(""))))
        recorded = filter(is_valid_name, map(str, distribution.files or ()))
        files = [one for one in recorded if ".dist-info/" not in one and not one.endswith(".pyc")]
        loaded = {_top_module(one) for one in files if one.endswith(".py")}.intersection(modules)
        is_pure = not any(".so" in Path(one).suffixes for one in files)
        if is_pure and any(not module.startswith("_") for module in loaded):
            with suppress(OSError):  # the members then need their own installation
                sizes = {one: (directory / one).stat().st_size for one in files}
                is_small = sum(sizes.values()) <= _PACKAGE_BYTES_MAX
                if is_small and not any(_is_private(directory, *file) for file in sizes.items()):
                    yield LocalPackage(name, directory, sizes)


def metadata_files(inventory: Inventory, distributions: Collection[str]) -> dict[str, bytes]:
    """Return the files from which ``importlib.metadata`` reads versions and entry points."""
    files: dict[str, bytes] = {}
    for name in distributions:
        entry_points = inventory.distributions[name].read_text("entry_points.txt") or ""
        files |= metadata_of(name, str(inventory.versions[name]), entry_points)
    return files


def metadata_of(name: str, version: str, entry_points: str = "") -> dict[str, bytes]:
    """Like ``metadata_files``, for one distribution."""
    directory = f"{METADATA_DIRECTORY}/{name.replace('-', '_')}-{version}.dist-info"
    files = {f"{directory}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"}
    if entry_points:
        files[f"{directory}/entry_points.txt"] = entry_points
    return {path: text.encode() for path, text in files.items()}


def _top_module(name: str) -> str:
    return name.partition(os.sep)[0].removesuffix(".py")


def _is_private(directory: Path, name: str, nbytes: int) -> bool:
    if name.endswith(".py"):
        return is_secret_module(name, (directory / name).read_bytes())
    return is_credential(str(directory / name), name, nbytes)
