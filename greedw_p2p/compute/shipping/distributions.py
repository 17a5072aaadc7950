"""The distributions that are installed for an interpreter, and the dependencies among them."""

import json
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property
from importlib import metadata
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from packaging.markers import InvalidMarker, Marker, UndefinedComparison, UndefinedEnvironmentName
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from greedw_p2p.compute.shipping.file_access import is_library_path

GREEDW: Final = "greedw-p2p"
PYTORCH: Final = frozenset({"torch", "torchaudio", "torchvision"})
"""The distributions that have a separate build for each kind of accelerator."""

_TOP_MODULE: Final = re.compile(r"(?m)^(\w+)(?:(?:/[^,\n]*)?\.py|\.[^,/\n]*so),")
_PACKAGE_MANAGERS: Final = frozenset({"conda", "debian", "rpm", "spack"})
_CONDA_BUILD: Final = re.compile(
    r'"file://[^"]*/(feedstock_root/|conda-bld/|croot/|rattler-build_)'
)
"""The build directories of conda packages, some of which name pip or uv as their installer."""


def name_of(requirement: Requirement) -> str:
    """Return the normalized name of a requirement's distribution."""
    return canonicalize_name(requirement.name)


def marker_values(python: str) -> dict[str, str]:
    """Return the values with which markers apply to a version of Python; empty for this one."""
    release = ".".join(python.split(".")[:2])
    return {"python_version": release, "python_full_version": python} if python else {}


class Inventory:
    """The distributions on an import path, by normalized name."""

    def __init__(self, path: Sequence[str] = sys.path, python: str = "") -> None:
        """``python`` is the version of the path's interpreter, if that is another one."""
        self._python = python
        self.distributions: Final[dict[str, metadata.Distribution]] = {}
        self.versions: Final[dict[str, Version]] = {}
        self._headers: Final[dict[str, str]] = {}
        self._requirements: Final[dict[tuple[str, str], list[Requirement]]] = {}
        for distribution in metadata.distributions(path=list(path)):
            with suppress(ValueError, KeyError, OSError):  # damaged, or a system's own format
                header = _header_of(distribution)
                given, version = (next(iter(_values(header, n)), "") for n in ("Name", "Version"))
                name = canonicalize_name(given, validate=True)
                self.versions.setdefault(name, Version(version))
                self.distributions.setdefault(name, distribution)
                self._headers.setdefault(name, header)

    @cached_property
    def providers(self) -> dict[str, list[str]]:
        """The sorted distributions of each top-level module."""
        found: dict[str, list[str]] = {}
        for name, distribution in sorted(self.distributions.items()):
            read = distribution.read_text
            modules = (read("top_level.txt") or "").split()
            for module in set(modules or _TOP_MODULE.findall(read("RECORD") or "")):
                found.setdefault(module, []).append(name)
        return found

    def extras_of(self, name: str) -> list[str]:
        """Return the extras of an installed distribution."""
        return _values(self._headers[name], "Provides-Extra")

    def is_local(self, name: str) -> bool:
        """Return whether a distribution other than PyTorch was installed from a path or URL."""
        # A package manager's build leaves the path of its own temporary directory in the package.
        is_managed = self.installer_of(name) in _PACKAGE_MANAGERS
        origin = self.distributions[name].read_text("direct_url.json")
        return not (name in PYTORCH or is_managed or not origin or _CONDA_BUILD.search(origin))

    def installer_of(self, name: str) -> str:
        """Return the program that has installed a distribution; empty if it is unknown."""
        return (self.distributions[name].read_text("INSTALLER") or "").strip().lower()

    def editable_sources(self) -> dict[Path, str]:
        """Return the distributions that are installed in editable mode, by source directory."""
        sources: dict[Path, str] = {}
        for name, distribution in self.distributions.items():
            place = os.path.abspath(str(distribution.locate_file("")))
            # setuptools also leaves an .egg-info beside the source, which may be found first.
            if not is_library_path(f"{place}/") and distribution.read_text("SOURCES.txt"):
                sources[Path(place)] = name
            with suppress(ValueError, KeyError, TypeError):
                origin = json.loads(distribution.read_text("direct_url.json") or "{}")
                if origin["dir_info"]["editable"]:
                    sources[Path(unquote(urlsplit(str(origin["url"])).path))] = name
        return {source: name for source, name in sources.items() if name != GREEDW}

    def requirements_of(self, name: str, extra: str = "") -> list[Requirement]:
        """Return what a distribution requires on this platform, or what an extra adds to that."""
        if (name, extra) not in self._requirements:
            self._requirements[name, extra] = self._parse_requirements(name, extra)
        return list(self._requirements[name, extra])

    def _parse_requirements(self, name: str, extra: str) -> list[Requirement]:
        found: list[Requirement] = []
        for text in self._requirement_texts(name):
            with suppress(
                InvalidMarker, InvalidRequirement, UndefinedComparison, UndefinedEnvironmentName
            ):
                if self._applies(text, extra) and not (extra and self._applies(text, "")):
                    found.append(Requirement(text))
        return found

    def optional_dependencies_of(self, name: str) -> set[str]:
        """Return the names of the distributions that any extra of a distribution requires."""
        texts = self._requirement_texts(name)
        return {canonicalize_name(re.split(r"[^\w.-]", t)[0]) for t in texts if "extra" in t}

    def with_extras(self, requirements: Iterable[Requirement]) -> Iterator[Requirement]:
        """Yield requirements, and the requirements that their extras add."""
        pending, expanded = list(requirements), set[tuple[str, str]]()
        while pending:
            yield (requirement := pending.pop())
            for key in {(name_of(requirement), extra) for extra in requirement.extras} - expanded:
                expanded.add(key)
                pending += self.requirements_of(*key)

    def closure(self, names: Iterable[str]) -> set[str]:
        """Return the installed ones of the named distributions and of all their dependencies."""
        pending, found = list(names), set[str]()
        while pending:
            if (name := pending.pop()) in self.versions and name not in found:
                found.add(name)
                pending += map(name_of, self.with_extras(self.requirements_of(name)))
        return found

    def required_by(self, requirements: Iterable[Requirement]) -> set[str]:
        """Like ``closure``, for requirements with their extras."""
        return self.closure(map(name_of, self.with_extras(requirements)))

    def unsatisfied(
        self, requirements: Iterable[Requirement], kept: Collection[str] = PYTORCH
    ) -> list[Requirement]:
        """Return the requirements that are missing or have an excluded version.

        Any installed version of a ``kept`` distribution satisfies a requirement.
        """
        return [one for one in self.with_extras(requirements) if not self._satisfies(one, kept)]

    def _requirement_texts(self, name: str) -> list[str]:
        if (distribution := self.distributions.get(name)) is None:
            return []
        if distribution.read_text("requires.txt"):  # an .egg-info has its own format
            return distribution.requires or []
        return _values(self._headers[name], "Requires-Dist")

    def _applies(self, requirement: str, extra: str) -> bool:
        marker = requirement.partition(";")[2]
        return not marker or _evaluate(marker, extra, self._python)

    def _satisfies(self, requirement: Requirement, kept: Collection[str]) -> bool:
        version = self.versions.get(name := name_of(requirement))
        return version is not None and (
            name in kept or requirement.specifier.contains(version, prereleases=True)
        )


def _header_of(distribution: metadata.Distribution) -> str:
    """Return the metadata's fields as text. Python's parser takes seconds for all distributions."""
    read = distribution.read_text
    return (read("METADATA") or read("PKG-INFO") or read("") or "").partition("\n\n")[0]


def _values(header: str, field: str) -> list[str]:
    return [
        " ".join(one.split()) for one in re.findall(rf"\n{field}:(.*(?:\n .*)*)", f"\n{header}")
    ]


@cache
def _evaluate(marker: str, extra: str, python: str) -> bool:
    return Marker(marker).evaluate({"extra": extra, **marker_values(python)})
