"""The distributions that are installed for an interpreter, and the dependencies among them."""

import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from packaging.markers import UndefinedComparison, UndefinedEnvironmentName
from packaging.requirements import InvalidRequirement, Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from greedw_p2p.shipping.file_access import is_library_path

GREEDW: Final = "greedw-p2p"
PYTORCH: Final = frozenset({"torch", "torchaudio", "torchvision"})
"""The distributions that have a separate build for each kind of accelerator."""

_PACKAGE_MANAGERS: Final = frozenset({"conda", "debian", "rpm", "spack"})
_CONDA_BUILD: Final = re.compile(
    r'"file://[^"]*/(feedstock_root/|conda-bld/|croot/|rattler-build_)'
)
"""The build directories of conda packages, some of which name pip or uv as their installer."""


def name_of(requirement: Requirement) -> str:
    """Return the normalized name of a requirement's distribution."""
    return canonicalize_name(requirement.name)


class Inventory:
    """The distributions on an import path, by normalized name."""

    def __init__(self, path: Sequence[str] = sys.path) -> None:
        self.distributions: Final[dict[str, metadata.Distribution]] = {}
        self.versions: Final[dict[str, Version]] = {}
        for distribution in metadata.distributions(path=list(path)):
            with suppress(ValueError, KeyError, OSError):  # damaged, or a system's own format
                fields = distribution.metadata  # its ``json`` takes seconds for all distributions
                given, version = (str(fields.get_all(n, [""])[0]) for n in ("Name", "Version"))
                name = canonicalize_name(given, validate=True)
                self.versions.setdefault(name, Version(version))
                self.distributions.setdefault(name, distribution)

    def is_local(self, name: str) -> bool:
        """Return whether a distribution other than PyTorch was installed from a path or URL."""
        read = self.distributions[name].read_text
        # A package manager's build leaves the path of its own temporary directory in the package.
        is_managed = (read("INSTALLER") or "").strip().lower() in _PACKAGE_MANAGERS
        origin = read("direct_url.json")
        return not (name in PYTORCH or is_managed or not origin or _CONDA_BUILD.search(origin))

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
        distribution = self.distributions.get(name)
        found: list[Requirement] = []
        for text in (distribution.requires if distribution else None) or ():
            with suppress(InvalidRequirement, UndefinedComparison, UndefinedEnvironmentName):
                requirement = Requirement(text)
                applies, always = (
                    requirement.marker is None or requirement.marker.evaluate({"extra": one})
                    for one in (extra, "")
                )
                if applies and not (extra and always):
                    found.append(requirement)
        return found

    def optional_dependencies_of(self, name: str) -> set[str]:
        """Return the names of the distributions that any extra of a distribution requires."""
        distribution = self.distributions.get(name)
        texts = (distribution.requires if distribution else None) or ()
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

    def unsatisfied(self, requirements: Iterable[Requirement]) -> list[Requirement]:
        """Return the requirements that are missing or have an excluded version.

        Any installed version of PyTorch satisfies a requirement, because it is never replaced.
        """
        return [one for one in self.with_extras(requirements) if not self._satisfies(one)]

    def _satisfies(self, requirement: Requirement) -> bool:
        version = self.versions.get(name := name_of(requirement))
        return version is not None and (
            name in PYTORCH or requirement.specifier.contains(version, prereleases=True)
        )
