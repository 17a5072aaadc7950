"""The list of a program's third-party packages, and its check on a member.

The submitting machine writes the list (``package_listing.py``). It holds only names and versions,
whose patterns exclude options, paths and URLs, because members pass them to an installer.
"""

import importlib.util
import sys
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path
from typing import Annotated, Final

import msgspec

from greedw_p2p.compute.program_errors import format_names, install_command
from greedw_p2p.errors import Cause, DataSetError, MalformedMessageError
from greedw_p2p.limits import PACKAGES_MAX
from greedw_p2p.record import Record, unpack

PACKAGE_LIST_FILE: Final = ".packages"
"""Name of the package list within a bundle. It is hidden, so it cannot clash with user files."""

_INSTALL_HINT: Final = "install it there: "
"""Text that precedes the install command in the hint for missing packages."""

_Module = Annotated[str, msgspec.Meta(pattern=r"^[^\W\d]\w*\Z")]
_Name = Annotated[str, msgspec.Meta(pattern=r"^([A-Za-z0-9][A-Za-z0-9._-]*)?\Z")]
_Version = Annotated[str, msgspec.Meta(pattern=r"^([0-9][A-Za-z0-9.!_-]*)?\Z")]
_Requirement = Annotated[
    str,
    msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]*(\[[\w.,-]*\])?([<>=!~][\w.*+,<>=!~-]*)?\Z"),
]


class Package(Record, frozen=True):
    """A module that a program imports, and its distribution name (empty if unknown).

    ``version`` omits the local build tag, so CPU and GPU builds compare equal. ``is_local`` means
    that the package was installed from a path or URL. An index may have an unrelated package of the
    same name, so members never install it by name. A whole run may name a distribution without a
    version, if the submitting machine lacks it.
    """

    module: _Module
    distribution: _Name
    version: _Version
    is_local: bool = False

    @property
    def is_installable(self) -> bool:
        """Whether a member can install the package from an index."""
        return bool(self.distribution) and not self.is_local

    def __str__(self) -> str:
        """Return the package as a pip requirement."""
        name = self.distribution or self.module
        return f"{name}=={self.version}" if self.version else name


class Pin(Record, frozen=True):
    """A distribution and its version on the submitting machine."""

    distribution: Annotated[_Name, msgspec.Meta(min_length=1)]
    version: Annotated[_Version, msgspec.Meta(min_length=1)]

    def __str__(self) -> str:
        """Return the pin as a pip requirement."""
        return f"{self.distribution}=={self.version}"


_Pins = Annotated[tuple[Pin, ...], msgspec.Meta(max_length=PACKAGES_MAX)]


class PackageList(Record, frozen=True):
    """The packages of a program on the submitting machine."""

    imported: Annotated[tuple[Package, ...], msgspec.Meta(max_length=PACKAGES_MAX)] = ()
    """The packages that the program's own files import. Every member needs them."""

    indirect: _Pins = ()
    """The packages that the program declares, or that its libraries have loaded, such as accelerate
    for ``transformers.Trainer``. Libraries also load packages that they can do without, so a member
    that lacks one still tries to run the program."""

    dependencies: _Pins = ()
    """The dependencies of all these packages. They only constrain versions, because another
    platform may need other dependencies."""

    local: _Pins = ()
    """The indirect packages that come from a path or URL, and are not sent. They are only named."""

    declared: Annotated[tuple[_Requirement, ...], msgspec.Meta(max_length=PACKAGES_MAX)] = ()
    """The declared requirements of a whole run. This field and the later ones serve only those."""

    optional: _Pins = ()
    """The other packages of the project's environment."""

    overrides: _Pins = ()
    """The pins that another package of that environment excludes, which pip tolerates."""

    unindexed: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=PACKAGES_MAX)] = ()
    """The packages from a path or URL, which no other package may get from an index either."""

    unknown: Annotated[tuple[_Module, ...], msgspec.Meta(max_length=PACKAGES_MAX)] = ()
    """The imports for which the submitting machine knows no package. A host may have one."""

    python: Annotated[str, msgspec.Meta(pattern=r"^([<>=!~][\w.*,<>=!~]*)?\Z")] = ""
    """The specifier of the project's versions of Python; empty for any."""

    has_uv_fallback: bool = False
    """Whether the command began with ``uv run``, which installs the packages if greedw may not."""

    contradicted: Annotated[tuple[_Name, ...], msgspec.Meta(max_length=PACKAGES_MAX)] = ()
    """The ``declared`` packages whose version is that of the user's environment instead. Any other
    declared version is a pin, without which the run does not start."""


def read_package_list(directory: Path) -> PackageList:
    """Return the package list of an unpacked program; raises DataSetError."""
    try:
        return unpack((directory / PACKAGE_LIST_FILE).read_bytes(), PackageList)
    except FileNotFoundError:
        return PackageList()  # the program was started without a package list
    except (OSError, MalformedMessageError) as error:
        raise DataSetError(f"the program's package list cannot be read: {error}") from error


def check_installed(directory: Path) -> str:
    """Check that this interpreter has the packages that the unpacked program imports.

    Returns:
        A description of the version differences, worded to follow the machine's name; empty if
            there are none.

    Raises:
        DataSetError: a package is missing. The hint gives the command that installs it, together
            with the missing indirect packages.
    """
    listed = read_package_list(directory)
    if lacking := missing_packages(listed.imported):
        local = [pin.distribution for pin in _missing_pins(listed.local)]
        others = {pin.distribution: str(pin) for pin in _missing_pins(listed.indirect)}
        raise missing_modules_error(lacking, local, others, sys.executable)
    differences = [
        f"{package.distribution} {installed} instead of {package.version}"
        for package, installed in version_mismatches(listed.imported)
    ]
    return f"has other versions: {', '.join(differences)}" if differences else ""


def missing_modules_error(
    lacking: Sequence[Package], local: Iterable[str], others: Mapping[str, str], python: str
) -> DataSetError:
    """Return the refusal of a program, whose remedy includes other requirements, given by name."""
    modules = ", ".join(repr(package.module) for package in lacking)
    hints: list[str] = []
    if names := [*(package.module for package in lacking if not package.is_installable), *local]:
        hints.append(_local_hint(names))
    installable = {one.distribution: str(one) for one in lacking if one.is_installable}
    if pins := sorted({**installable, **others}.values()):
        hints.append(_INSTALL_HINT + install_command(pins, python))
    return DataSetError(
        f"no module named {modules} in {python}, so the program was not run yet",
        hint="\n".join(hints),
        cause=Cause.MISSING_PACKAGES if pins else Cause.UNSPECIFIED,
    )


def replace_install_commands(hint: str, remedy: str) -> str:
    """Return a hint with one other remedy instead of its commands that install packages."""
    lines = (line.partition(_INSTALL_HINT)[0].removesuffix("; ") for line in hint.splitlines())
    return "\n".join(filter(None, (*lines, remedy)))


@contextmanager
def naming_indirect_packages(directory: Path) -> Generator[None]:
    """Add the packages that this interpreter lacks, or has in other versions, to a hint."""
    try:
        yield
    except DataSetError as error:
        listed, hints = read_package_list(directory), list[str]()
        if local := _missing_pins(listed.local):
            hints.append(_local_hint([pin.distribution for pin in local]))
        if lacking := _missing_pins(listed.indirect):
            names = format_names([pin.distribution for pin in lacking])
            hints.append(
                f"The submitting machine also has {names}, which the program may need; "
                f"{_INSTALL_HINT}{install_command(list(map(str, lacking)))}"
            )
        is_different = error.cause is Cause.NOT_ADMITTED
        if is_different and (others := version_mismatches(listed.imported)):
            names = format_names([f"{one.distribution} {version}" for one, version in others])
            command = install_command([str(one) for one, _ in others])
            hints.append(f"This machine has other versions: {names}; {_INSTALL_HINT}{command}")
        if not (hint := "\n".join(hints)):
            raise
        # The hint for a missing module guesses the distribution's name from the module's.
        other_hint = "" if isinstance(error.__cause__, ImportError) else error.hint
        may_be_the_cause = lacking and not error.cause.leaves_member_out
        cause = Cause.MISSING_PACKAGES if may_be_the_cause else Cause.UNSPECIFIED
        raise DataSetError(str(error), hint=f"{other_hint}\n{hint}".strip(), cause=cause) from error


def missing_packages(required: Iterable[Package]) -> tuple[Package, ...]:
    """Return the packages that this machine lacks."""
    return tuple(one for one in required if importlib.util.find_spec(one.module) is None)


def version_mismatches(required: Iterable[Package]) -> tuple[tuple[Package, str], ...]:
    """Return the packages whose installed version differs, each with that version."""
    versions = ((one, _installed_version(one.distribution)) for one in required if one.version)
    return tuple((one, version) for one, version in versions if version not in {"", one.version})


def _local_hint(names: list[str]) -> str:
    return (
        f"the submitting machine has {format_names(names)} from a path or URL, not from a package "
        "index; install the same source there"
    )


def _missing_pins(pins: Iterable[Pin]) -> list[Pin]:
    return [pin for pin in pins if not _installed_version(pin.distribution)]


def _installed_version(distribution: str) -> str:
    try:
        return metadata.version(distribution).partition("+")[0] if distribution else ""
    except metadata.PackageNotFoundError:
        return ""
