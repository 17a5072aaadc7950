"""Installs packages into a new job environment with uv.

uv sees only the environment's own packages. While it runs, the environment therefore holds a
*placeholder* for each distribution of the base: its metadata without any files. uv keeps the
placeholders that satisfy the requirements, and replaces the others.

If uv cannot meet all requirements, halving their list finds the impossible ones. That first happens
without downloads, because a part of the list may resolve to other versions than the whole.
"""

import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from packaging.requirements import Requirement

from greedw_daemon.programs.environments.base_python import Base
from greedw_daemon.programs.environments.cache import base_site_code, python_of, site_directory_of
from greedw_daemon.programs.environments.demand import Choice, Demand, candidates_of
from greedw_daemon.programs.environments.gpu_builds import TorchBuild, gpu_extras
from greedw_daemon.programs.environments.uv_process import BuildSteps, UvError
from greedw_p2p.compute.shipping.distributions import GREEDW, PYTORCH, Inventory, name_of

_PLACEHOLDER: Final = "greedw-placeholder"
_DRY_RUN: Final = "--dry-run"
_ONLY_WHEELS: Final = "--only-binary=:all:"

_T = TypeVar("_T")


class Installer:
    """Meets one demand in an empty environment. ``reasons`` explains each unmet choice."""

    def __init__(
        self, environment: Path, base: Base, demand: Demand, torch: TorchBuild, steps: BuildSteps
    ) -> None:
        self.reasons: Final[dict[str, str]] = {}
        self.is_doubtful = False
        """Whether a needed package may be missing only because of a fault of the index."""

        self._environment = environment
        self._base = base
        self._demand = demand
        self._torch = torch
        self._steps = steps
        self._variables: dict[str, str] = {}
        versions = base.inventory.versions
        self._fixed = [Requirement(f"{n}=={v}") for n, v in versions.items() if n in PYTORCH]
        if not demand.is_for_command:
            self._fixed += base.inventory.requirements_of(GREEDW)

    def install(self) -> None:
        """Install the best candidates, or else the first possible candidate of each package.

        Raises:
            UvError: a package that is not optional has no possible candidate, or uv failed.
        """
        demand = self._demand
        placeholders = [self._write_placeholder(name) for name in self._base.inventory.versions]
        if demand.choices and self._try(demand.best, demand.constraints):
            self._install_possible()
        self._add_wheels(demand.extras, demand.best)
        if demand.has_gpu_extras:
            installed, wanted = self._installed(), [*demand.best, *demand.extras]
            added = gpu_extras(installed, installed.required_by(wanted), demand.gpus)
            self.is_doubtful |= any(
                one.is_doubtful for one in self._add_wheels(list(added), wanted)
            )
        for placeholder in placeholders:
            if (placeholder / _PLACEHOLDER).exists():
                shutil.rmtree(placeholder)
        if not demand.is_for_command:
            self._compile_bytecode()

    def _install_possible(self) -> None:
        chosen: dict[Requirement, Choice] = {}
        unbuilt: list[Choice] = []

        def resolve(choices: Sequence[Choice], rank: int = 0) -> UvError | None:
            added = {choice.candidates[rank]: choice for choice in choices}
            if (error := self._try([*chosen, *added], (), _DRY_RUN)) is None:
                chosen.update(added)
            return error

        for choice, error in _failures(self._demand.choices, resolve):
            self.is_doubtful |= error.is_doubtful
            has_fallback = len(choice.candidates) > 1 and not error.is_failed_build
            if not has_fallback or resolve([choice], rank=1):
                self._postpone(choice, error, unbuilt)
        constraints = list(chosen)

        def constrain(added: Sequence[Requirement]) -> UvError | None:
            if (error := self._try(chosen, [*constraints, *added], _DRY_RUN)) is None:
                constraints.extend(added)
            return error

        # With the upper bounds first, a conflict of two pins makes one older, and neither newer.
        pins = self._demand.constraints
        list(_failures([candidates_of(pin)[-1] for pin in pins], constrain))
        list(_failures(pins, constrain))
        installed: list[Requirement] = []

        def install(added: Sequence[Requirement]) -> UvError | None:
            if (error := self._try([*installed, *added], constraints)) is None:
                installed.extend(added)
            return error

        for requirement, error in _failures(list(chosen), install):
            self._postpone(chosen[requirement], error, unbuilt)
        self._build_with_packages(unbuilt, installed)

    def _postpone(self, choice: Choice, error: UvError, unbuilt: list[Choice]) -> None:
        self.is_doubtful |= error.is_doubtful
        if error.is_failed_build:
            unbuilt.append(choice)
        else:
            self._omit(choice, error)

    def _omit(self, choice: Choice, error: UvError) -> None:
        if not choice.is_optional:
            raise error
        self.reasons[name_of(choice.candidates[0])] = str(error)

    def _build_with_packages(self, choices: Sequence[Choice], installed: list[Requirement]) -> None:
        """Repeat failed builds, and let them import the installed packages.

        uv isolates builds, but an extension such as flash-attn imports PyTorch without declaring
        it. The result suits only that PyTorch, so it stays out of the shared cache. The constraints
        do not apply, because the failure may be that of a dependency without a wheel.
        """
        with tempfile.TemporaryDirectory(dir=self._environment) as directory:
            code = base_site_code([str(site_directory_of(self._environment)), *self._base.sites])
            Path(directory, "sitecustomize.py").write_text(code, encoding="ascii")
            self._variables = {"PYTHONPATH": directory, "UV_CACHE_DIR": f"{directory}/cache"}
            for choice in choices:
                if error := self._try([*installed, choice.candidates[0]], ()):
                    self._omit(choice, error)
                else:
                    installed.append(choice.candidates[0])
        self._variables = {}

    def _add_wheels(
        self, wanted: Sequence[Requirement], present: Sequence[Requirement]
    ) -> list[UvError]:
        """Install the possible ones of some packages, and keep what the ``present`` ones need."""
        installed = self._installed()
        kept = installed.required_by([*present, *self._fixed])
        constraints = [Requirement(f"{name}=={installed.versions[name]}") for name in sorted(kept)]
        constraints += (one for one in wanted if name_of(one) not in kept)
        added = [one for one in wanted if one.extras or name_of(one) not in kept]
        attempt = partial(self._try, constraints=constraints, option=_ONLY_WHEELS)
        return [error for _, error in _failures(added, attempt)]

    def _installed(self) -> Inventory:
        return Inventory([str(site_directory_of(self._environment))], self._base.version)

    def _compile_bytecode(self) -> None:
        """Compile on all cores, since a worker's imports would use one and may not keep the result.

        uv's own option would repeat this for each attempt. The exit status is ignored, because
        packages contain templates and other files that are not valid Python.
        """
        python, packages = python_of(self._environment), site_directory_of(self._environment)
        command = [str(python), "-P", "-S", "-m", "compileall", "-qq", "-j0", str(packages)]
        self._steps.run(command, self._environment, lambda _: "compiling bytecode", {})

    def _write_placeholder(self, name: str) -> Path:
        version, distribution = (
            self._base.inventory.versions[name],
            self._base.inventory.distributions[name],
        )
        requires: Iterable[str | Requirement] = distribution.requires or ()
        if name in PYTORCH:  # conda and Linux distributions supply CUDA without Python packages
            installed = self._base.inventory.versions
            requires = [
                r for r in self._base.inventory.requirements_of(name) if name_of(r) in installed
            ]
        extras = distribution.metadata.get_all("Provides-Extra") or ()
        directory = site_directory_of(self._environment) / (
            f"{name.replace('-', '_')}-{version}.dist-info"
        )
        directory.mkdir()
        lines = (
            *("Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"),
            *(f"Requires-Dist: {requirement}" for requirement in requires),
            *(f"Provides-Extra: {extra}" for extra in extras),
        )
        (directory / "METADATA").write_text("\n".join(lines) + "\n", encoding="utf-8")
        (directory / _PLACEHOLDER).touch()
        files = ("METADATA", "RECORD", _PLACEHOLDER)
        (directory / "RECORD").write_text("".join(f"{directory.name}/{f},,\n" for f in files))
        return directory

    def _try(
        self,
        requirements: Iterable[Requirement],
        constraints: Iterable[Requirement],
        option: str = "",
    ) -> UvError | None:
        """Install requirements. Return the error if they are unsatisfiable; raise other errors."""
        files = {
            "requirements": (*self._fixed, *requirements),
            "constraints": constraints,
            "overrides": self._demand.overrides,
            "excludes": map(Requirement, self._demand.excluded),
        }
        arguments = ["pip", "install", f"--python={python_of(self._environment)}"]
        for name, entries in files.items():
            (self._environment / f"{name}.txt").write_text("".join(map(_line, entries)), "utf-8")
            arguments.append(f"--{name}={name}.txt")
        while True:
            backend = self._torch.backend and f"--torch-backend={self._torch.backend}"
            try:
                options = filter(None, (option, backend))
                self._steps.uv([*arguments, *options], self._environment, self._variables)
            except UvError as error:
                if error.is_unsatisfiable:
                    return error
                if not backend or not self._torch.has_substitute:
                    raise
                self._torch = TorchBuild()  # its index may be unreachable where the default is not
            else:
                return None


def _failures(
    items: Sequence[_T], attempt: Callable[[Sequence[_T]], UvError | None]
) -> Iterator[tuple[_T, UvError]]:
    """Attempt all items in order, in as few groups as possible. Yield those that fail alone."""
    if not items or (error := attempt(items)) is None:
        return
    if len(items) == 1:
        yield items[0], error
        return
    yield from _failures(items[: len(items) // 2], attempt)
    yield from _failures(items[len(items) // 2 :], attempt)


def _line(requirement: Requirement) -> str:
    """Return a line for uv. A normalized name has no dot, so uv cannot take it for a file."""
    extras = f"[{','.join(sorted(requirement.extras))}]" if requirement.extras else ""
    return f"{name_of(requirement)}{extras}{requirement.specifier}\n"
