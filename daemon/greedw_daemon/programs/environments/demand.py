"""The packages that an environment is to have, given a package list and a base.

A member installs the submitting machine's version of each package. If that is impossible, as with
an older Python, it takes the newest older version, and the user gets a warning. It never takes a
newer one: a public package with a high version must not replace a private one of the same name.
The base's PyTorch stays as it is.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Self

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from greedw_daemon.programs.environments.gpu_builds import NvidiaGpus, for_this_machine
from greedw_p2p.compute.shipping.distributions import GREEDW, PYTORCH, Inventory, name_of
from greedw_p2p.compute.shipping.packages import Package, PackageList, Pin


@dataclass(frozen=True, slots=True)
class Choice:
    """The acceptable requirements for one package, best first."""

    candidates: tuple[Requirement, ...]
    is_optional: bool = False


@dataclass(frozen=True, slots=True)
class Demand:
    """The requirements for one environment.

    Attributes:
        constraints: the versions of dependencies, as far as they are possible.
        is_for_command: whether the environment serves a whole run, which does not import greedw.
        extras: the packages to add if the index has a wheel of exactly that version.
        has_gpu_extras: whether JAX and TensorFlow get their packages for the machine's GPU.
        overrides: the versions that hold even if a package excludes them.
        excluded: the packages that must not come from an index.
    """

    choices: Sequence[Choice]
    constraints: Sequence[Requirement]
    gpus: NvidiaGpus
    is_for_command: bool = False
    extras: Sequence[Requirement] = ()
    has_gpu_extras: bool = False
    overrides: Sequence[Requirement] = ()
    excluded: Sequence[str] = ()

    @property
    def best(self) -> list[Requirement]:
        """The best candidate of each choice."""
        return [choice.candidates[0] for choice in self.choices]

    def without_extras(self) -> Self:
        """Return the part that the command is known to need."""
        return replace(self, extras=(), has_gpu_extras=False)


def job_demand(listed: PackageList, declared: Iterable[str], base: Inventory) -> Demand:
    """Return a job's demand. The dependencies of greedw and PyTorch change only if they must."""
    own = base.closure({GREEDW, *PYTORCH}) | {GREEDW}
    fixed = own - base.closure({GREEDW}) | {GREEDW}
    imported = _pins((package for package in listed.imported if package.is_installable), own)
    choices = [
        *(Choice((_keeping_pytorch(Requirement(text), base),)) for text in declared),
        *(Choice(candidates_of(pin)) for pin in imported),
        *(Choice(candidates_of(pin), is_optional=True) for pin in _pins(listed.indirect, fixed)),
    ]
    gpus = NvidiaGpus() if "torch" in base.versions else NvidiaGpus.query()
    return Demand(choices, _pins(listed.dependencies, own), gpus)


def command_demand(listed: PackageList, base: Inventory, gpus: NvidiaGpus) -> Demand:
    """Return a whole run's demand. Only an import that the base lacks cannot be omitted."""
    imported = {one.distribution for one in listed.imported if one.is_installable}
    kept = PYTORCH & base.versions.keys()
    choices = [
        Choice(
            candidates_of(_keeping_pytorch(for_this_machine(requirement, gpus), base)),
            is_optional=name not in imported or name in base.versions,
        )
        for name, requirement in requested(listed).items()
    ]
    # A failure must cost the least important package, and PyTorch's version limits many others.
    choices.sort(key=lambda one: (name_of(one.candidates[0]) != "torch", one.is_optional))
    extras = [for_this_machine(one, gpus) for one in _pins(listed.optional, kept)]
    return Demand(
        choices,
        [*_pins(listed.dependencies, kept), *extras],
        gpus,
        is_for_command=True,
        extras=extras,
        has_gpu_extras=True,
        overrides=_pins(listed.overrides, PYTORCH),
        excluded=listed.unindexed,
    )


def requested(listed: PackageList) -> dict[str, Requirement]:
    """Return one requirement for each package that a whole run imports or declares."""
    installable = (package for package in listed.imported if package.is_installable)
    pins = _pins((*installable, *listed.indirect), ())
    found = {name_of(pin): pin for pin in pins}
    pinned = {name for name, pin in found.items() if pin.specifier}
    for declared in map(Requirement, listed.declared):
        merged = found.setdefault(name := name_of(declared), declared)
        merged.extras |= declared.extras
        if name not in pinned:
            merged.specifier &= declared.specifier
    return found


def _pins(packages: Iterable[Package | Pin], excluded: Iterable[str]) -> list[Requirement]:
    parsed, names = (Requirement(str(package)) for package in packages), set(excluded)
    return [pin for pin in parsed if name_of(pin) not in names]


def _keeping_pytorch(requirement: Requirement, base: Inventory) -> Requirement:
    is_own = name_of(requirement) in PYTORCH & base.versions.keys()
    return Requirement(requirement.name) if is_own else requirement


def candidates_of(best: Requirement) -> tuple[Requirement, ...]:
    """Return a requirement and its fallback. PyTorch's parts must match each other and the GPU."""
    older = Requirement(str(best))
    bounds = (
        f"<={one.version}" if one.operator == "==" and "*" not in one.version else str(one)
        for one in best.specifier
    )
    older.specifier = SpecifierSet("" if name_of(best) in PYTORCH else ",".join(bounds))
    return (best,) if older == best else (best, older)
