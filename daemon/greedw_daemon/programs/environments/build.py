"""Finds or builds the environment for one demand.

An environment serves every request that it meets. It lists the versions that were impossible, so
that a later request for one of them does not build the same environment again.
"""

import hashlib
import os
import select
import shutil
import sys
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from greedw_daemon.programs.environments.base_python import Base
from greedw_daemon.programs.environments.cache import EnvironmentCache, site_directory_of
from greedw_daemon.programs.environments.demand import Demand
from greedw_daemon.programs.environments.gpu_builds import gpu_extras, torch_build
from greedw_daemon.programs.environments.installer import Installer
from greedw_daemon.programs.environments.uv_process import BuildSteps
from greedw_p2p.compute.shipping.distributions import PYTORCH, Inventory, name_of
from greedw_p2p.errors import NO_ROOM, NO_ROOM_HINT, Cause, DataSetError
from greedw_p2p.limits import MIB
from greedw_p2p.sizes import format_size

_UNMET_FILE: Final = "unmet.txt"
"""One line for each impossible requirement. A tab may follow, with uv's reason."""

_DOUBTFUL_FILE: Final = "doubtful"

_POLL_S: Final = 0.1
_WRITE_BYTES_PER_S_MAX: Final = 8192 * MIB
"""uv does not announce sizes, so the free space is checked before this rate could exhaust it."""

_MARGIN_BYTES: Final = 64 * MIB
"""Space above the limit at which a build ends. It covers a late check."""


class BuildSession:
    """The cache, the limit and the progress report that all builds of one request share."""

    def __init__(self, cache: Path, free_bytes: int, report: Callable[[str], None]) -> None:
        self.cache: Final = EnvironmentCache(cache)
        self._free_bytes = free_bytes
        self._report = report
        self._activity = ""

    @contextmanager
    def locked(self) -> Generator[BuildSteps]:
        """Wait for the end of other builds."""
        with self.cache.locked(lambda: self._wait("waiting for another installation")) as lock:
            yield BuildSteps(self.cache.downloads, lock, self._wait)

    def check_room(self) -> int:
        """Return the free space above the limit; raise DataSetError if it is below the margin."""
        room = shutil.disk_usage(self.cache.directory).free - self._free_bytes
        if room < _MARGIN_BYTES:
            raise DataSetError(
                f"this machine {NO_ROOM}: less than {format_size(self._free_bytes)} "
                f"would stay free on the disk of {self.cache.directory} ({NO_ROOM_HINT})",
                cause=Cause.NO_ROOM,
            )
        return room

    def _wait(self, activity: str) -> None:
        """Report an activity and pause. End the build if it is canceled or the disk is too full."""
        if activity != self._activity:
            self._activity = activity
            self._report(activity)
        pause_s = min(self.check_room() / _WRITE_BYTES_PER_S_MAX, _POLL_S)
        if select.select([sys.stdin], [], [], pause_s)[0]:
            sys.exit(1)


class Build:
    """One demand on one base. ``key`` identifies both."""

    def __init__(self, session: BuildSession, base: Base, demand: Demand) -> None:
        self._session = session
        self._base = base
        self._demand = demand
        self._torch = torch_build(base.inventory, [*demand.best, *demand.constraints], demand.gpus)
        # Without PyTorch in the base, an environment's build depends on the GPU.
        has_torch = "torch" in base.inventory.versions
        backend = self._torch.backend or "default" * demand.gpus.is_usable
        build = () if has_torch else {backend} - {"", "auto"}
        versions = sorted(base.inventory.versions.items())
        self._base_key = key_of(base.python, base.version, *versions, *build, demand.is_for_command)
        self.key: Final = f"{self._base_key}-{key_of(demand)}"

    def provide(self) -> Path | None:
        """Return an environment with the packages, or None if the base has them.

        Raises:
            DataSetError: they cannot be installed.
        """
        if self._base.sites and not self._unmet(self._base.inventory, ()):
            return None
        if found := self._find():
            return found
        with self._session.locked() as steps:
            if found := self._find():
                return found
            self._session.check_room()
            base, cache = self._base, self._session.cache
            names = (f"{self.key}-{number}" for number in count())
            free = next(one for one in names if not (cache.directory / one).exists())
            with cache.creating(free, base.python, base.sites) as environment:
                base.create(environment, steps)
                installer = Installer(environment, base, self._demand, self._torch, steps)
                installer.install()
                unmet = sorted(
                    self._unmet(self.inventory_of(environment), self._added(environment))
                )
                lines = (f"{text}\t{installer.reasons.get(name, '')}" for text, name in unmet)
                (environment / _UNMET_FILE).write_text("\n".join(lines), encoding="utf-8")
                if installer.is_doubtful:
                    (environment / _DOUBTFUL_FILE).touch()
            return environment

    def inventory_of(self, environment: Path) -> Inventory:
        """Return the distributions that an environment's interpreter sees."""
        path = [str(site_directory_of(environment)), *self._base.path]
        return Inventory(path, self._base.version)

    def _find(self) -> Path | None:
        """Return the environment that was built for the same request, or another that suits it."""
        cache = self._session.cache
        related = [one for one in cache.complete() if one.name.startswith(self._base_key)]
        related = [one for one in related if not is_doubtful(one)]
        same = [one for one in related if one.name.startswith(self.key)]
        found = same[0] if same else next(filter(self._suits, related), None)
        if found is not None:
            cache.mark_used(found)
        return found

    def _suits(self, environment: Path) -> bool:
        """Return whether an environment has every requested version that is not impossible."""
        demand, inventory = self._demand, self.inventory_of(environment)
        added = self._added(environment)
        if {text for text, _ in self._unmet(inventory, added)} - reasons_in(environment).keys():
            return False
        # A library behaves differently if it finds another project's packages, such as a logger.
        if demand.is_for_command and (
            added - inventory.required_by(self._wanted(inventory)) or added & {*demand.excluded}
        ):
            return False
        required = [choice.candidates[-1] for choice in demand.choices if not choice.is_optional]
        return not inventory.unsatisfied(required)

    def _added(self, environment: Path) -> set[str]:
        return set(Inventory([str(site_directory_of(environment))]).versions)

    def _wanted(self, inventory: Inventory) -> list[Requirement]:
        wanted = [*self._demand.best, *self._demand.extras]
        if self._demand.has_gpu_extras:
            wanted += gpu_extras(inventory, inventory.required_by(wanted), self._demand.gpus)
        return wanted

    def _unmet(self, inventory: Inventory, added: Iterable[str]) -> set[tuple[str, str]]:
        """Return the text and the name of each requirement that an environment does not meet.

        A job's constraints apply only to the ``added`` packages, which the base does not provide.
        """
        demand, wanted = self._demand, self._wanted(inventory)
        constrained = inventory.required_by(wanted) if demand.is_for_command else set(added)
        wanted += (one for one in demand.constraints if name_of(one) in constrained)
        unmet = inventory.unsatisfied(wanted, () if demand.is_for_command else PYTORCH)
        # Only a wheel was tried for an extra, so a request that needs the package must try again.
        wheels = set(map(name_of, demand.extras)) - inventory.required_by(demand.best)
        return {("wheel " * (name_of(one) in wheels) + str(one), name_of(one)) for one in unmet}


def is_doubtful(environment: Path) -> bool:
    """Return whether another build may get more packages than an environment has."""
    return (environment / _DOUBTFUL_FILE).exists()


def reasons_in(environment: Path) -> dict[str, str]:
    """Return an environment's impossible requirements, each with its reason if that is known."""
    try:
        lines = (environment / _UNMET_FILE).read_text("utf-8").splitlines()
    except FileNotFoundError:  # another build is deleting it
        return {}
    return {text: reason for text, _, reason in (line.partition("\t") for line in lines)}


def key_of(*values: object) -> str:
    """Return a short digest of some values."""
    text = "\n".join(map(str, values))
    return hashlib.blake2b(os.fsencode(text), digest_size=6).hexdigest()
