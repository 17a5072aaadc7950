"""The process that finds or builds a job environment. Its interpreter is the base.

A member installs the submitting machine's version of each package. If that is impossible, as with
an older Python, it takes the newest older version, and the job's user gets a warning. It never
takes a newer one: a public package with a high version must not replace a private one of the same
name. PyTorch and greedw stay as they are. So do their dependencies, unless the program declares one
or another package needs a different version.

An environment serves every request that it meets. It lists the versions that were impossible, so
that a later request for one of them does not build the same environment again.
"""

import hashlib
import os
import select
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
from packaging.requirements import InvalidRequirement, Requirement

from greedw_daemon.programs.environments.cache import (
    EnvironmentCache,
    python_of,
    site_directory_of,
)
from greedw_daemon.programs.environments.client import BuildReport, BuildRequest
from greedw_daemon.programs.environments.installer import Choice, Installer
from greedw_daemon.programs.environments.torch_build import torch_backend
from greedw_p2p.errors import NO_ROOM, NO_ROOM_HINT, Cause, DataSetError
from greedw_p2p.limits import MIB
from greedw_p2p.shipping.distributions import GREEDW, PYTORCH, Inventory, name_of
from greedw_p2p.shipping.packages import (
    Package,
    PackageList,
    Pin,
    check_installed,
    read_package_list,
)
from greedw_p2p.sizes import format_size

_UNMET_FILE: Final = "unmet.txt"
_POLL_S: Final = 0.1
_WRITE_BYTES_PER_S_MAX: Final = 8192 * MIB
"""uv does not announce sizes, so the free space is checked before this rate could exhaust it."""

_MARGIN_BYTES: Final = 64 * MIB
"""Space above the limit at which a build ends. It covers a late check."""


class _Build:
    def __init__(self, request: BuildRequest) -> None:
        self._request, self._base = request, Inventory()
        self._cache = EnvironmentCache(Path(os.fsdecode(request.cache)).absolute())
        self._activity = ""
        program = request.program
        listed = read_package_list(Path(os.fsdecode(program))) if program else PackageList()
        own = self._base.closure({GREEDW, *PYTORCH}) | {GREEDW}
        fixed = own - self._base.closure({GREEDW}) | {GREEDW}
        imported = _pins((package for package in listed.imported if package.is_installable), own)
        self._constraints = _pins(listed.dependencies, own)
        self._choices = [
            *(Choice((self._declared(text),)) for text in (*request.declared, *listed.declared)),
            *(Choice(_candidates(p)) for p in imported),
            *(Choice(_candidates(pin), is_optional=True) for pin in _pins(listed.indirect, fixed)),
        ]
        self._best = [choice.candidates[0] for choice in self._choices]
        self._backend = torch_backend(self._base, [*self._best, *self._constraints])
        # Without PyTorch in the base, an environment's build depends on the GPU.
        build = () if "torch" in self._base.versions else {self._backend} - {"", "auto"}
        versions = sorted(self._base.versions.items())
        self._base_key = _key(sys.prefix, sys.version, *versions, *build)
        self._key = f"{self._base_key}-{_key(*self._best, '', *self._constraints)}"

    def provide(self) -> Path | None:
        """Return an environment with the packages, or None if the base has them."""
        if not self._base.unsatisfied(self._best):
            return None
        if found := self._find():
            return found
        with self._cache.locked(lambda: self._wait("waiting for another installation")) as lock:
            if found := self._find():
                return found
            self._check_room()
            with self._cache.creating(self._key) as environment:
                installer = Installer(
                    environment, self._base, self._backend, self._cache.downloads, lock, self._wait
                )
                installer.install(self._choices, self._constraints)
                unmet = "\n".join(sorted(self._unmet(environment)))
                (environment / _UNMET_FILE).write_text(unmet, encoding="utf-8")
            return environment

    def _declared(self, text: str) -> Requirement:
        requirement = Requirement(text)
        is_own = name_of(requirement) in PYTORCH & self._base.versions.keys()
        return Requirement(requirement.name) if is_own else requirement

    def _find(self) -> Path | None:
        """Return the environment that was built for the same request, or another that suits it."""
        for environment in self._cache.complete():
            if environment.name == self._key or (
                environment.name.startswith(self._base_key) and self._suits(environment)
            ):
                self._cache.mark_used(environment)
                return environment
        return None

    def _suits(self, environment: Path) -> bool:
        """Return whether an environment has every requested version that is not impossible."""
        try:
            impossible = (environment / _UNMET_FILE).read_text("utf-8").splitlines()
        except FileNotFoundError:  # another build is deleting it
            return False
        if not self._unmet(environment).issubset(impossible):
            return False
        required = [choice.candidates[-1] for choice in self._choices if not choice.is_optional]
        return not _inventory_of(environment).unsatisfied(required)

    def _unmet(self, environment: Path) -> set[str]:
        """Return the requirements that an environment lacks, or has added in another version."""
        added = Inventory([str(site_directory_of(environment))]).versions
        constraints = [one for one in self._constraints if name_of(one) in added]
        return set(map(str, _inventory_of(environment).unsatisfied([*self._best, *constraints])))

    def _wait(self, activity: str) -> None:
        """Report an activity and pause. End the build if it is canceled or the disk is too full."""
        if activity != self._activity:
            self._activity = activity
            _send(BuildReport(activity))
        pause_s = min(self._check_room() / _WRITE_BYTES_PER_S_MAX, _POLL_S)
        if select.select([sys.stdin], [], [], pause_s)[0]:
            sys.exit(1)

    def _check_room(self) -> int:
        """Return the free space above the limit; raise DataSetError if it is below the margin."""
        room = shutil.disk_usage(self._cache.directory).free - self._request.free_bytes
        if room < _MARGIN_BYTES:
            raise DataSetError(
                f"this machine {NO_ROOM}: less than {format_size(self._request.free_bytes)} "
                f"would stay free on the disk of {self._cache.directory} ({NO_ROOM_HINT})",
                cause=Cause.NO_ROOM,
            )
        return room


def _pins(packages: Iterable[Package | Pin], excluded: set[str]) -> list[Requirement]:
    parsed = (Requirement(str(package)) for package in packages)
    return [pin for pin in parsed if name_of(pin) not in excluded]


def _candidates(pin: Requirement) -> tuple[Requirement, ...]:
    """Return a pin and its fallback. PyTorch's parts must match each other and the machine."""
    older = "" if name_of(pin) in PYTORCH else str(pin.specifier).replace("==", "<=")
    return pin, Requirement(pin.name + older)


def _inventory_of(environment: Path) -> Inventory:
    return Inventory([str(site_directory_of(environment)), *sys.path])


def _key(*values: object) -> str:
    text = "\n".join(map(str, values))
    return hashlib.blake2b(os.fsencode(text), digest_size=6).hexdigest()


def _send(report: BuildReport) -> None:
    os.write(sys.stdout.fileno(), msgspec.json.encode(report) + b"\n")


def main() -> None:
    """Handle the request on standard input."""
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=BuildRequest)
    try:
        if request.cache:
            environment = _Build(request).provide()
            _send(BuildReport(python="" if environment is None else str(python_of(environment))))
        else:
            if differences := check_installed(Path(os.fsdecode(request.program))):
                _send(BuildReport(differences))
            _send(BuildReport())
    except DataSetError as error:
        _send(BuildReport(error=str(error), hint=error.hint, cause=error.cause))
    except (OSError, InvalidRequirement) as error:
        _send(BuildReport(error=str(error)))


if __name__ == "__main__":
    main()
