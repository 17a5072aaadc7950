"""Lists a program's packages, with their versions, in the process that has run the program."""

import ast
import importlib.util
import sys
from collections.abc import Iterable, Mapping, Sequence

from packaging.requirements import Requirement

from greedw_p2p.compute.shipping.bundle import Bundle
from greedw_p2p.compute.shipping.distributions import GREEDW, PYTORCH, Inventory, name_of
from greedw_p2p.compute.shipping.file_access import GREEDW_MODULES
from greedw_p2p.compute.shipping.imports import PARSE_ERRORS, imports_of
from greedw_p2p.compute.shipping.packages import Package, PackageList, Pin
from greedw_p2p.limits import PACKAGES_MAX


def third_party_imports(bundle: Bundle) -> set[str]:
    """Return the top-level modules that a program imports, except its own, Python's and greedw."""
    own_modules = {
        part.removesuffix(".py") for name in bundle.files for part in _roots(name, bundle)
    }
    imported_modules = {
        imported.parts[0]
        for name, source in bundle.files.items()
        if name.endswith(".py") or name == bundle.main
        for imported in imports_of(_parsed(source))
        if imported.level == 0
    }
    return imported_modules - own_modules - sys.stdlib_module_names - GREEDW_MODULES


def list_packages(
    bundle: Bundle,
    declared: Iterable[Requirement] = (),
    loaded: Iterable[str] = (),
    modules: Iterable[str] | None = None,
    sent: frozenset[str] = frozenset(),
) -> PackageList:
    """Return the packages of a program that are installed on this machine.

    An optional import that is missing on this machine is not required of the others. The
    dependencies of greedw and PyTorch depend on the machine, so they are listed only if the program
    imports them, or declares one of greedw's.

    Args:
        bundle: the program's files.
        declared: the requirements that the program declares.
        loaded: the names of the modules in ``sys.modules`` after the program has run.
        modules: the top-level modules that members need; by default all that the files import.
        sent: the distributions that are sent as files.
    """
    inventory, loaded = Inventory(), set(loaded)
    providers = inventory.providers
    used = _loaded_distributions(loaded, providers, inventory)
    imported: list[Package] = []
    for module in sorted(third_party_imports(bundle) if modules is None else modules):
        if module not in sys.modules and importlib.util.find_spec(module) is None:
            continue
        if names := providers.get(module):
            name = next((name for name in names if name in used), names[0])
            version = inventory.versions[name].public
            imported.append(Package(module, name, version, inventory.is_local(name)))
        else:
            imported.append(Package(module, "", ""))
    direct = {package.distribution for package in imported}
    named = set(map(name_of, inventory.with_extras(declared)))
    everything = inventory.closure(direct | used | named | sent) - sent
    listed = everything - direct - (inventory.closure({GREEDW, *PYTORCH}) - PYTORCH)
    local = set(filter(inventory.is_local, listed))
    listed -= local
    required = {
        name_of(requirement)
        for name in everything
        if not inventory.is_local(name)
        for requirement in inventory.with_extras(inventory.requirements_of(name))
        if name_of(requirement) != name
    }
    # These must not depend on the installation of an optional package that happens to require them.
    offered = {name for one in direct for name in inventory.optional_dependencies_of(one)}
    dependencies = (listed & required) - PYTORCH - ((used & offered) - inventory.closure(direct))
    listed |= (named & inventory.closure({GREEDW})) - {GREEDW}

    def pins(names: set[str]) -> tuple[Pin, ...]:
        return tuple(Pin(n, inventory.versions[n].public) for n in sorted(names)[:PACKAGES_MAX])

    return PackageList(
        tuple(imported), pins(listed - dependencies), pins(dependencies), pins(local)
    )


def _loaded_distributions(
    loaded: set[str], providers: Mapping[str, Sequence[str]], inventory: Inventory
) -> set[str]:
    """Return the distributions of loaded modules, except private ones such as startup hooks."""
    found: set[str] = set()
    for module in (loaded & providers.keys()) - sys.stdlib_module_names:
        if module.startswith("_"):
            continue
        for name in providers[module]:
            # Several distributions can share a namespace package, such as ``google``.
            files = inventory.distributions[name].files if len(providers[module]) > 1 else None
            modules = (
                ".".join(f.parts).removesuffix(".py").removesuffix(".__init__") for f in files or ()
            )
            if files is None or any(one in loaded and one != module for one in modules):
                found.add(name)
    return found


def _roots(name: str, bundle: Bundle) -> tuple[str, str]:
    """Return the first part of a file's path from the bundle's root and from the main file."""
    directory = bundle.main[: bundle.main.rfind("/") + 1]
    return name.split("/", maxsplit=1)[0], name.removeprefix(directory).split("/")[0]


def _parsed(source: bytes) -> ast.Module:
    try:
        return ast.parse(source)
    except PARSE_ERRORS:  # sent by --with, and never imported
        return ast.Module([], [])
