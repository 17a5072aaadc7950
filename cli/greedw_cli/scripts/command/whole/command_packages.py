"""Lists the packages of a whole run, from the project's environment and its declaration."""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from greedw_cli.scripts.command.whole.project_environment import ProjectEnvironment
from greedw_p2p.compute.program_errors import format_names
from greedw_p2p.compute.shipping.accelerators import FRAMEWORK_CHOOSERS, FRAMEWORKS, is_gpu_library
from greedw_p2p.compute.shipping.command_imports import CommandImports
from greedw_p2p.compute.shipping.declared_requirements import Declaration, name_at, place_of
from greedw_p2p.compute.shipping.distributions import GREEDW, PYTORCH, name_of
from greedw_p2p.compute.shipping.packages import Package, PackageList, Pin
from greedw_p2p.limits import PACKAGES_MAX

_SAME_NAME: Final = (
    "accelerate", "diffusers", "einops", "gymnasium", "h5py", "jax", "joblib", "keras", "lightgbm",
    "lightning", "matplotlib", "numpy", "pandas", "peft", "pytorch_lightning", "scipy",
    "tensorboard", "tensorflow", "timm", "torch", "torchaudio", "torchmetrics", "torchvision",
    "tqdm", "transformers", "trl", "xgboost",
)  # fmt: skip
_WELL_KNOWN: Final = {"PIL": "pillow", "sklearn": "scikit-learn", "yaml": "pyyaml"} | {
    module: module.replace("_", "-") for module in _SAME_NAME
}
"""The distributions that a host installs although this machine lacks them, and the project does not
declare them. Any other module's name could belong to an unrelated package."""

_CONDA: Final = frozenset({"conda", "conda-libmamba-solver", "mamba"})
"""The package manager of a base environment. Other projects have these names on PyPI."""


class CommandPackages:
    """One command's packages. The ``sent`` modules and distributions travel as files."""

    def __init__(
        self,
        code: CommandImports,
        environment: ProjectEnvironment,
        declaration: Declaration,
        sent_modules: Collection[str],
        sent: Collection[str],
    ) -> None:
        self._code = code
        self._environment = environment
        self._declaration = declaration
        self._sent_modules = sent_modules
        self._sent = set(sent)
        inventory = self._inventory = environment.inventory
        declared = {name_of(one) for one in declaration.requirements}
        self._unindexed = {
            *(declaration.unindexed - inventory.versions.keys()),
            *filter(inventory.is_local, inventory.versions),
            *inventory.editable_sources().values(),
        } - {GREEDW, *PYTORCH}
        if environment.uv is not None:  # uv would reinstall them
            self._unindexed -= declared
        self._has_framework = bool(FRAMEWORKS.keys() & {*inventory.versions, *declared})
        self._own = inventory.closure({GREEDW})
        self._unmet = [
            one
            for one in inventory.unsatisfied(declaration.requirements, kept=())
            if name_of(one) in declared & inventory.versions.keys()
        ]
        yielding = inventory.versions if environment.uv else environment.greedws_packages
        self._replaced = {name_of(one) for one in self._unmet if name_of(one) in yielding}
        """The installed distributions that the declaration replaces with other versions."""

        self._contradicted = set(map(name_of, self._unmet)) - self._replaced

    def listed(self) -> PackageList:
        """Return the list for the host."""
        inventory, environment = self._inventory, self._environment
        imported = [*self._installed_imports(), *self._absent_imports()]
        declared = list(self._declared())
        direct = {package.distribution for package in imported}
        possible = (self._provider_of(one) for one in self._code.modules - {*self._sent_modules})
        indirect = {*possible, *map(name_of, declared)} - direct
        needed = inventory.required_by(declared) | inventory.closure(direct | indirect | self._sent)
        others = self._without_unused_frameworks(self._users_packages() - needed, needed)
        dependencies = needed - direct - indirect
        # The sent packages' own requirements and PyTorch's parts need an installation by name.
        wanted = (one for name in self._sent for one in inventory.requirements_of(name))
        indirect |= {*map(name_of, inventory.with_extras(wanted))} & dependencies
        requirements = (one for name in needed | others for one in inventory.requirements_of(name))
        return PackageList(
            imported=tuple(imported),
            indirect=self._pins(indirect),
            dependencies=self._pins(dependencies - indirect),
            local=self._all_pins((needed & self._unindexed) - self._sent - direct),
            declared=tuple(map(str, declared)),
            optional=self._pins(others),
            overrides=self._pins(set(map(name_of, inventory.unsatisfied(requirements)))),
            unindexed=tuple(sorted(self._unindexed)[:PACKAGES_MAX]),
            unknown=self._unknown_modules()[:PACKAGES_MAX],
            python=environment.python,
            has_uv_fallback=environment.uv is not None,
            contradicted=tuple(sorted(self._contradicted)[:PACKAGES_MAX]),
        )

    def notes(self) -> Iterator[str]:
        """Yield the differences between the declaration and what the run gets."""
        versions, source = self._inventory.versions, self._declaration.source
        kept = (one for one in self._unmet if name_of(one) not in self._replaced)
        if texts := [
            f"{one.name} {versions[name_of(one)]} instead of {one.specifier}"
            for one in kept
            if not self._is_machines(name_of(one))
        ]:
            yield f"the run gets your installed versions, not those of {source}: {', '.join(texts)}"
        replaced = (one for one in self._unmet if name_of(one) in self._replaced)
        is_expected = self._environment.uv or (
            self._environment.is_tool and not self._environment.is_chosen
        )
        if not is_expected and (
            texts := [f"{one} instead of {versions[name_of(one)]}" for one in replaced]
        ):
            yield f"the run gets the versions of {source}, and not greedw's: {', '.join(texts)}"
        if lacking := self.lacking_unindexed():
            yield (
                f"a host installs no path or URL of {source}, and this machine lacks "
                f"{format_names(lacking)}. Install that here, and it is sent with the run"
            )
        if unknown := self._unknown_modules():
            yield (
                f"this machine lacks {format_names(unknown)}. Unless the host has that, list the "
                "packages in requirements.txt or pyproject.toml"
            )

    def lacking_unindexed(self) -> list[str]:
        """Return the declared paths and URLs that this machine has not installed."""
        installed = {*self._inventory.versions, self._declaration.name}
        places = filter(None, map(place_of, self._declaration.ignored))
        return [place for place in places if (name_at(place) or place) not in installed]

    def _provider_of(self, module: str) -> str:
        """Return a module's distribution. Several may have it, as with the variants of OpenCV."""
        names = self._inventory.providers.get(module, [""])
        declared = set(map(name_of, self._declaration.requirements))
        return min(names, key=lambda name: (name not in declared, name != module.lower()))

    def _installed_imports(self) -> Iterator[Package]:
        for module in sorted(self._code.required - {*self._sent_modules}):
            if not (name := self._provider_of(module)):
                yield Package(module, "", "")
                continue
            version = self._inventory.versions[name].public if self._is_pinned(name) else ""
            yield Package(module, name, version, name in self._unindexed)

    def _absent_imports(self) -> Iterator[Package]:
        declared = set(map(name_of, self._declaration.requirements))
        for module in sorted(self._code.absent):
            own_name = module.lower().replace("_", "-")
            name = own_name if own_name in declared else _WELL_KNOWN.get(module, "")
            # A variant, such as tensorflow-cpu or pillow-simd, provides the same module.
            has_variant = name not in declared and any(name in one.split("-") for one in declared)
            if name and not has_variant:
                yield Package(module, name, "", name in self._unindexed)

    def _unknown_modules(self) -> tuple[str, ...]:
        if self._declaration.requirements:
            return ()
        return tuple(sorted(self._code.absent - _WELL_KNOWN.keys()))

    def _declared(self) -> Iterator[Requirement]:
        for given in self._declaration.requirements:
            requirement = Requirement(str(given))
            name = requirement.name = name_of(given)
            if name in self._contradicted:
                requirement.specifier = SpecifierSet(f"=={self._inventory.versions[name].public}")
            if name not in self._unindexed and not self._is_machines(name):
                yield requirement

    def _users_packages(self) -> set[str]:
        """Return the distributions that the user has installed, and their dependencies."""
        inventory, environment = self._inventory, self._environment
        if environment.uv is not None and (
            self._declaration.is_inline or GREEDW in inventory.versions
        ):
            return set()
        names = inventory.versions.keys() - inventory.closure({GREEDW, *_CONDA})
        prefix = environment.interpreter.prefix
        if not ((prefix / "pyvenv.cfg").exists() or (prefix / "conda-meta").exists()):
            names = {name for name in names if inventory.installer_of(name) in {"pip", "uv"}}
        if environment.is_tool:
            names -= {"pip", "setuptools", "wheel"}
        return inventory.closure(names)

    def _without_unused_frameworks(self, others: set[str], needed: set[str]) -> set[str]:
        """Omit the frameworks that the command cannot reach, since each takes gigabytes."""
        unused = others & FRAMEWORKS.keys()
        if (
            not unused
            or needed & FRAMEWORK_CHOOSERS
            or not (self._code.scripts or self._code.files)
        ):
            return others
        return {name for name in others if not self._inventory.closure({name}) & unused}

    def _is_machines(self, name: str) -> bool:
        """Return whether the host's build of a framework chooses a distribution."""
        return self._has_framework and is_gpu_library(name)

    def _is_pinned(self, name: str) -> bool:
        """Return whether the host is to install this machine's version of a distribution."""
        environment = self._environment
        if name not in self._inventory.versions or name in {GREEDW, *self._replaced}:
            return False
        if environment.uv is not None and self._declaration.is_inline:
            return False
        is_greedws = environment.is_tool and not environment.is_chosen and name in self._own
        return not (is_greedws or self._is_machines(name))

    def _pins(self, names: set[str]) -> tuple[Pin, ...]:
        return self._all_pins(filter(self._is_pinned, names - self._unindexed - self._sent))

    def _all_pins(self, names: Iterable[str]) -> tuple[Pin, ...]:
        versions = self._inventory.versions
        return tuple(Pin(name, versions[name].public) for name in sorted(names)[:PACKAGES_MAX])
