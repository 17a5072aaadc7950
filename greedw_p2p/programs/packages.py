"""The installed packages that a program imports. What is missing is said, and never installed."""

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
from greedw_p2p.programs.faults import install_command
from greedw_p2p.programs.imports import imports_of
from greedw_p2p.record import Record, pack, unpack

LIST: Final = ".packages"
"""A file of a program that travels. Users' own are never hidden ones."""


PACKAGES_MAX: Final = 1024
"""Of one program: each is looked for on every member."""


class Package(Record, frozen=True):
    """A module that a program imports, and the distribution that it is of; empty if of none.

    ``version`` is without what tells builds apart: one for a GPU and one without have the same.
    """

    module: Annotated[str, msgspec.Meta(pattern=r"^[^\W\d]\w*\Z")]
    distribution: str
    version: str

    def __str__(self) -> str:
        """Return it as pip takes it."""
        return f"{self.distribution}=={self.version}" if self.distribution else self.module


class _Listed(Record, frozen=True):
    packages: Annotated[tuple[Package, ...], msgspec.Meta(max_length=PACKAGES_MAX)]


def packages_of(bundle: Bundle) -> tuple[Package, ...]:
    """Return the packages that are installed here and imported by a program's files.

    greedw is left out, as every member has it. What a program only tries to import, and can do
    without, is not needed where it is missing.
    """
    own = {name.split("/")[0].removesuffix(".py") for name in bundle.files}
    found = {
        imported.parts[0]
        for name, source in bundle.files.items()
        if name.endswith(".py")
        for imported in imports_of(ast.parse(source))
        if imported.level == 0
    }
    of = metadata.packages_distributions()
    packages: list[Package] = []
    for module in sorted(found - own - sys.stdlib_module_names - {"greedw_p2p"}):
        if importlib.util.find_spec(module) is not None:
            name = of.get(module, [""])[0]
            packages.append(Package(module, name, _version(name) if name else ""))
    return tuple(packages)


def with_packages(bundle: Bundle) -> Bundle:
    """Return a program that tells, wherever it comes, what it was started with."""
    listed = pack(_Listed(packages_of(bundle)))
    return Bundle(bundle.main, {**bundle.files, LIST: listed})


def check_installed(folder: Path) -> str:
    """Refuse a program, unpacked there, that needs what this interpreter has not.

    Returns:
        Which other versions this machine has, to be read after its name; empty if none.

    Raises:
        DataSetError: something is missing; it names the line that installs it.
    """
    try:
        listed = (folder / LIST).read_bytes()
        wanted = unpack(listed, _Listed).packages
    except FileNotFoundError:
        return ""  # it was started without a list
    except (OSError, MalformedMessageError) as error:
        raise DataSetError(f"what the program needs cannot be read: {error}") from error
    if lacking := missing(wanted):
        modules = ", ".join(repr(package.module) for package in lacking)
        raise DataSetError(
            f"no module named {modules} in {sys.executable}, so the data was not checked yet",
            hint=f"install it there: {install_command([str(one) for one in lacking])}",
        )
    found = [f"{of.distribution} {here} instead of {of.version}" for of, here in others(wanted)]
    return f"has other versions: {', '.join(found)}" if found else ""


def missing(wanted: Iterable[Package]) -> tuple[Package, ...]:
    """Return the packages that this machine lacks."""
    return tuple(one for one in wanted if importlib.util.find_spec(one.module) is None)


def others(wanted: Iterable[Package]) -> tuple[tuple[Package, str], ...]:
    """Return the packages of which this machine has another version, and that."""
    found: list[tuple[Package, str]] = []
    for package in wanted:
        if package.distribution:
            try:
                version = _version(package.distribution)
            except metadata.PackageNotFoundError:
                continue
            if version != package.version:
                found.append((package, version))
    return tuple(found)


def _version(distribution: str) -> str:
    return metadata.version(distribution).partition("+")[0]
