"""Finds the code and the packages of a whole run's command, without running any of it.

The search needs the interpreter for programs, so this module also runs as a process.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_p2p.errors import DaemonError, GreedwError
from greedw_p2p.record import Record, pack, unpack
from greedw_p2p.shipping.bundle import Bundle
from greedw_p2p.shipping.command_imports import CommandImports, optional_modules, own_search_path
from greedw_p2p.shipping.declared_requirements import read_declaration
from greedw_p2p.shipping.distributions import Inventory, name_of
from greedw_p2p.shipping.file_access import FileAccesses
from greedw_p2p.shipping.local_packages import find_local_packages, metadata_files
from greedw_p2p.shipping.own_modules import find_own_modules
from greedw_p2p.shipping.package_listing import list_packages
from greedw_p2p.shipping.packages import Package, PackageList

_SAME_NAME: Final = (
    "accelerate", "diffusers", "einops", "gymnasium", "h5py", "jax", "joblib", "keras", "lightgbm",
    "lightning", "matplotlib", "pandas", "peft", "pytorch_lightning", "scipy", "tensorflow", "timm",
    "torch", "torchaudio", "torchmetrics", "torchvision", "tqdm", "transformers", "trl", "xgboost",
)  # fmt: skip
_WELL_KNOWN: Final = {"PIL": "pillow", "sklearn": "scikit-learn", "yaml": "pyyaml"} | {
    module: module.replace("_", "-") for module in _SAME_NAME
}
"""The distributions that a host installs although this machine lacks them, and the project does not
declare them. Any other module's name could belong to an unrelated package."""

_TIMEOUT_S: Final = 300.0


class CommandCode(Record, frozen=True):
    """The findings, with absolute paths.

    Attributes:
        words: those of the command and of its shell scripts.
        scripts: the Python files and shell scripts that are started.
        imported: the user's modules that they import.
        module_paths: the files and packages to send because no index has them.
        metadata: the files that describe those of them that are installed.
        unknown_modules: the missing imports of a project that declares no packages.
    """

    words: tuple[bytes, ...]
    scripts: tuple[bytes, ...]
    imported: tuple[bytes, ...]
    module_paths: tuple[bytes, ...]
    search_path: tuple[bytes, ...]
    console_scripts: dict[bytes, bytes]
    metadata: dict[str, bytes]
    packages: PackageList
    unknown_modules: tuple[str, ...]


def find_code(words: Sequence[str], interpreter: str) -> CommandCode:
    """Search a command in the working directory; raises GreedwError."""
    if interpreter == sys.executable:
        return _find_code(words)
    command = [interpreter, "-P", "-m", __name__, *words]
    try:
        done = subprocess.run(command, capture_output=True, timeout=_TIMEOUT_S, check=False)  # noqa: S603
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DaemonError(f"the python setting {interpreter} cannot be run: {error}") from error
    if done.returncode:
        reason = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise DaemonError(f"{interpreter} cannot list the command's packages: {reason}")
    return unpack(done.stdout, CommandCode)


def _find_code(words: Sequence[str]) -> CommandCode:
    search_path = own_search_path()
    code = CommandImports(words, search_path)
    inventory = Inventory()
    known = [Path.cwd(), *(script.parent for script in code.scripts), *search_path]
    found = ((name, file) for file, name in code.files.items())
    own = find_own_modules(found, known, FileAccesses(), inventory)
    local = list(find_local_packages(inventory, code.modules)) if code.modules else []
    search_path += (m.path.parent for m in own if m.distribution or m.path.parent not in known)
    search_path += (package.directory for package in local)
    paths = [module.path for module in own]
    paths += (package.directory / name for package in local for name in package.sizes)
    sent = frozenset([*(one.distribution for one in own), *(one.distribution for one in local)])
    sent_modules = {module.name for module in own}.union(*(one.modules for one in local))
    packages = _packages(code, inventory, sent_modules, sent - {""})
    return CommandCode(
        tuple(map(os.fsencode, code.words)),
        tuple(map(os.fsencode, code.scripts)),
        tuple(map(os.fsencode, code.files)),
        tuple(map(os.fsencode, paths)),
        tuple(map(os.fsencode, dict.fromkeys(search_path))),
        {os.fsencode(name): source for name, source in code.console_scripts.items()},
        metadata_files(inventory, sent - {""}),
        packages,
        () if packages.declared else tuple(sorted(code.absent - _WELL_KNOWN.keys())),
    )


def _packages(
    code: CommandImports, inventory: Inventory, sent_modules: set[str], sent: frozenset[str]
) -> PackageList:
    """List the installed packages with their versions, and those that this machine lacks."""
    main = next((one for one in code.scripts if one.suffix == ".py"), Path("__main__.py"))
    declared = read_declaration(main).requirements
    listed = PackageList()
    if code.modules or declared:
        possible = (code.modules | optional_modules(code.modules)) - sent_modules
        required = code.required - sent_modules
        listed = list_packages(Bundle("", {}), declared, possible, required, sent)
    lacking = [one for one in declared if name_of(one) not in inventory.versions]
    for requirement in lacking:
        requirement.name = name_of(requirement)
    absent = (Package(m, _WELL_KNOWN[m], "") for m in sorted(code.absent & _WELL_KNOWN.keys()))
    return replace(listed, imported=(*listed.imported, *absent), declared=tuple(map(str, lacking)))


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(pack(_find_code(sys.argv[1:])))
    except GreedwError as failure:
        sys.exit(str(failure))
