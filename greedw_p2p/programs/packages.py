"""The third-party packages that a program imports. Missing ones are reported, not installed."""

import ast
import importlib.util
import sys
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from typing import Annotated, Final

import msgspec

from greedw_p2p.errors import DataSetError, MalformedMessageError
from greedw_p2p.programs.bundle import Bundle
from greedw_p2p.programs.errors import install_command
from greedw_p2p.programs.imports import imports_of
from greedw_p2p.record import Record, pack, unpack

PACKAGE_LIST_FILE: Final = ".packages"
"""Name of the package list within a bundle. It is hidden, so it cannot clash with user files."""


PACKAGES_MAX: Final = 1024
"""Maximum packages per program. Every member looks up each one."""


class Package(Record, frozen=True):
    """A module that a program imports, and its distribution name (empty if unknown).

    ``version`` omits the local build tag, so CPU and GPU builds compare equal.
    """

    module: Annotated[str, msgspec.Meta(pattern=r"^[^\W\d]\w*\Z")]
    distribution: str
    version: str

    def __str__(self) -> str:
        """Return the package as a pip requirement."""
        return f"{self.distribution}=={self.version}" if self.distribution else self.module


class _PackageList(Record, frozen=True):
    packages: Annotated[tuple[Package, ...], msgspec.Meta(max_length=PACKAGES_MAX)]


def packages_of(bundle: Bundle) -> tuple[Package, ...]:
    """Return the packages that a program imports and that are installed on this machine.

    greedw is omitted, as every member has it. An optional import that is missing on this machine is
    not required of the others.
    """
    own_modules = {name.split("/")[0].removesuffix(".py") for name in bundle.files}
    imported_modules = {
        imported.parts[0]
        for name, source in bundle.files.items()
        if name.endswith(".py")
        for imported in imports_of(_parsed(source))
        if imported.level == 0
    }
    distributions = metadata.packages_distributions()
    packages: list[Package] = []
    for module in sorted(imported_modules - own_modules - sys.stdlib_module_names - {"greedw_p2p"}):
        if importlib.util.find_spec(module) is not None:
            name = distributions.get(module, [""])[0]
            packages.append(Package(module, name, _version(name) if name else ""))
    return tuple(packages)


def _parsed(source: bytes) -> ast.Module:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError):  # sent by --with, and never imported
        return ast.Module([], [])


def with_packages(bundle: Bundle) -> Bundle:
    """Return the bundle with a list of its packages and their versions on this machine."""
    listed = pack(_PackageList(packages_of(bundle)))
    return Bundle(bundle.main, {**bundle.files, PACKAGE_LIST_FILE: listed})


def check_installed(directory: Path) -> str:
    """Check that this interpreter has the packages that the unpacked program needs.

    Returns:
        A description of the version differences, worded to follow the machine's name; empty if
            there are none.

    Raises:
        DataSetError: a package is missing. The hint gives the command that installs it.
    """
    try:
        listed = (directory / PACKAGE_LIST_FILE).read_bytes()
        required = unpack(listed, _PackageList).packages
    except FileNotFoundError:
        return ""  # the program was started without a package list
    except (OSError, MalformedMessageError) as error:
        raise DataSetError(f"the program's package list cannot be read: {error}") from error
    if lacking := missing_packages(required):
        modules = ", ".join(repr(package.module) for package in lacking)
        raise DataSetError(
            f"no module named {modules} in {sys.executable}, so the data was not checked yet",
            hint=f"install it there: {install_command([str(one) for one in lacking])}",
        )
    differences = [
        f"{package.distribution} {installed} instead of {package.version}"
        for package, installed in version_mismatches(required)
    ]
    return f"has other versions: {', '.join(differences)}" if differences else ""


def missing_packages(required: Iterable[Package]) -> tuple[Package, ...]:
    """Return the packages that this machine lacks."""
    return tuple(one for one in required if importlib.util.find_spec(one.module) is None)


def version_mismatches(required: Iterable[Package]) -> tuple[tuple[Package, str], ...]:
    """Return the packages whose installed version differs, each with that version."""
    mismatches: list[tuple[Package, str]] = []
    for package in required:
        if package.distribution:
            try:
                version = _version(package.distribution)
            except metadata.PackageNotFoundError:
                continue
            if version != package.version:
                mismatches.append((package, version))
    return tuple(mismatches)


def _version(distribution: str) -> str:
    return metadata.version(distribution).partition("+")[0]
