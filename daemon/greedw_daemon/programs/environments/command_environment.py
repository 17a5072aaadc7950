"""Provides the environment of a whole run, and names its differences from the project's.

The environment is an overlay on the host's base, so that a working PyTorch is reused. It has only
its own packages if the base has another Python than the project, or an unsuitable PyTorch. If that
fails, the overlay serves with a warning, and so does the base itself after that. A missing
import and a violated pin are errors.
"""

import os
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from greedw_daemon.programs.environments.base_python import Base, find_python, install_python
from greedw_daemon.programs.environments.build import (
    Build,
    BuildSession,
    is_doubtful,
    key_of,
    reasons_in,
)
from greedw_daemon.programs.environments.cache import python_of
from greedw_daemon.programs.environments.client import PERMISSION_HINT, BuildReport, change_times_of
from greedw_daemon.programs.environments.demand import command_demand, requested
from greedw_daemon.programs.environments.gpu_builds import (
    NvidiaGpus,
    for_this_machine,
    has_cpu_build_beside_gpu,
    has_extension_for_other_cuda,
    has_public_build,
)
from greedw_daemon.programs.environments.other_interpreter import interpreter_at
from greedw_daemon.programs.environments.uv_process import UvError
from greedw_p2p.compute.shipping.accelerators import FRAMEWORK_CHOOSERS, FRAMEWORKS
from greedw_p2p.compute.shipping.distributions import PYTORCH, Inventory, name_of
from greedw_p2p.compute.shipping.interpreter import Interpreter
from greedw_p2p.compute.shipping.packages import (
    PackageList,
    missing_modules_error,
    replace_install_commands,
)
from greedw_p2p.errors import Cause, DataSetError

_RETRY_S: Final = 3600.0
"""Time for which a failure to get the project's Python or PyTorch is not repeated."""

_OUTAGE_HINT: Final = "Repeat the command when that machine can reach its package index"


@dataclass(slots=True)
class _Provided:
    python: str
    inventory: Inventory
    reasons: dict[str, str] = field(default_factory=dict[str, str])


class CommandEnvironment:
    """One request. ``session`` is None if the machine's owner permits no installation."""

    def __init__(
        self, listed: PackageList, base: Interpreter, gpus: NvidiaGpus, session: BuildSession | None
    ) -> None:
        self._listed = listed
        self._base = base
        self._gpus = gpus
        self._session = session
        self._warnings: list[str] = []
        self._failure: DataSetError | None = None

    def provide(self) -> BuildReport:
        """Return the interpreter with the warnings; raises DataSetError."""
        change_times = change_times_of(map(os.fsencode, self._base.path))
        provided = _Provided(self._base.python, self._base.inventory)
        if self._session is not None:
            provided = self._install(self._session) or provided
        interpreter = self._base
        if provided.python != interpreter.python:
            interpreter = interpreter_at(provided.python)
        self._check_imports(interpreter, provided.inventory)
        self._check_pins(provided)
        if self._failure is not None:
            self._warnings.append(f"could not install the run's packages: {self._failure}")
        is_final = not self._warnings and not is_doubtful(interpreter.prefix)
        change_times += change_times_of(map(os.fsencode, interpreter.sites))
        if interpreter.version not in SpecifierSet(self._listed.python, prereleases=True):
            wanted = self._listed.python.removeprefix("==").removesuffix(".*")
            self._warnings.insert(0, f"has Python {interpreter.release} instead of {wanted}")
        return BuildReport(
            python=provided.python,
            warnings=(*self._warnings, *self._differences(provided)),
            frameworks=self._frameworks(provided.inventory),
            change_times=tuple(dict(change_times).items()) if is_final else (),
        )

    def _install(self, session: BuildSession) -> _Provided | None:
        if not self._has_python() or not self._suits_pytorch():
            return self._own(session) or self._overlay(session)
        overlay = self._overlay(session)
        # Only the installed packages show whether an extension is among them.
        base = self._base.inventory
        if overlay and has_extension_for_other_cuda(base, overlay.inventory, self._gpus):
            return self._own(session) or overlay
        return overlay

    def _has_python(self) -> bool:
        return self._base.version in SpecifierSet(self._listed.python, prereleases=True)

    def _own(self, session: BuildSession) -> _Provided | None:
        """Return an environment without the base's packages, if that is possible."""
        listed, base, has_python = self._listed, self._base, self._has_python()
        unnamed = (package.module for package in listed.imported if not package.is_installable)
        if any(map(base.locate, (*listed.unknown, *unnamed))):
            return None
        try:
            bare = Base.bare(base if has_python else self._python(session))
            with self._remembering_failure(session, key_of(bare.python, listed, self._gpus)):
                return self._build(session, bare)
        except DataSetError as error:
            subject = "PyTorch" if has_python else "Python"
            self._warnings.append(
                f"could not get an environment with the project's {subject}: {error}"
            )
            return None

    def _suits_pytorch(self) -> bool:
        """Return whether the run can keep the base's PyTorch, or has no better one."""
        inventory = self._base.inventory
        if "torch" not in self._frameworks(inventory) or "torch" not in inventory.versions:
            return True
        kept = PYTORCH & inventory.versions.keys()
        declared = (one for one in map(Requirement, self._listed.declared) if one.name in kept)
        is_excluded = bool(inventory.unsatisfied(declared, kept=())) and has_public_build(
            inventory, self._gpus
        )
        return not (is_excluded or has_cpu_build_beside_gpu(inventory, self._gpus))

    def _python(self, session: BuildSession) -> Interpreter:
        specifier, installed = self._listed.python, session.cache.pythons
        if (found := find_python(specifier, installed)) is not None:
            return found
        with self._remembering_failure(session, key_of(specifier)), session.locked() as steps:
            session.check_room()
            try:
                install_python(specifier, installed, steps)
            except UvError as error:
                raise DataSetError(f"{error}. Install that Python there") from error
            if (found := find_python(specifier, installed)) is None:
                raise DataSetError("uv cannot start the Python that it has installed")
            return found

    @contextmanager
    def _remembering_failure(self, session: BuildSession, key: str) -> Generator[None]:
        """Repeat a recent error instead of the work. An outage of the index is not remembered."""
        path = session.cache.failures / key
        with suppress(FileNotFoundError):
            if 0 <= time.time() - path.stat().st_mtime < _RETRY_S:
                raise DataSetError(path.read_text("utf-8"))
        try:
            yield
        except DataSetError as error:
            if not _is_outage(error) and error.cause is not Cause.NO_ROOM:
                with suppress(OSError):
                    path.parent.mkdir(exist_ok=True)
                    path.write_text(str(error), "utf-8")
            raise

    def _overlay(self, session: BuildSession) -> _Provided | None:
        try:
            return self._build(session, Base.with_packages(self._base))
        except DataSetError as error:
            self._failure = error
            return None

    def _build(self, session: BuildSession, base: Base) -> _Provided:
        demand = command_demand(self._listed, base.inventory, self._gpus)
        build = Build(session, base, demand)
        try:
            environment = build.provide()
        except DataSetError as error:
            if isinstance(error, UvError) and error.is_unsatisfiable:
                raise
            # The extras are optional. This environment has another key, so a later run retries.
            build = Build(session, base, demand.without_extras())
            environment = build.provide()
            self._warnings.append(f"could not install the optional packages: {error}")
        if environment is None:
            return _Provided(base.python, base.inventory)
        python = str(python_of(environment))
        return _Provided(python, build.inventory_of(environment), reasons_in(environment))

    def _check_imports(self, interpreter: Interpreter, inventory: Inventory) -> None:
        listed = self._listed
        if not (lacking := [one for one in listed.imported if not interpreter.locate(one.module)]):
            return
        local = [
            pin.distribution for pin in listed.local if pin.distribution not in inventory.versions
        ]
        wanted = requested(listed)
        others = {name: str(one) for name, one in wanted.items() if name not in inventory.versions}
        error = missing_modules_error(lacking, local, others, self._base.python)
        if self._failure is not None:
            text = (
                f"it could not install the run's packages: {self._failure}. Without them: {error}"
            )
            hint = _OUTAGE_HINT if _is_outage(self._failure) else error.hint
            raise DataSetError(text, hint=hint, cause=self._failure.cause or error.cause)
        if self._session is None and error.cause is Cause.MISSING_PACKAGES:
            hint = replace_install_commands(error.hint, PERMISSION_HINT)
            raise DataSetError(str(error), hint=hint, cause=error.cause)
        raise error

    def _check_pins(self, provided: _Provided) -> None:
        listed, inventory = self._listed, provided.inventory
        declared = (for_this_machine(Requirement(one), self._gpus) for one in listed.declared)
        violated = [
            one
            for one in declared
            if name_of(one) in inventory.versions and name_of(one) not in listed.contradicted
            if not one.specifier.contains(inventory.versions[name_of(one)], prereleases=True)
        ]
        if not violated:
            return
        found = ", ".join(f"{one.name} {inventory.versions[name_of(one)]}" for one in violated)
        pins = list(map(str, violated))
        text = f"it has {found}, but the project declares {', '.join(pins)}"
        hint = "Declare a version that it can get, or remove the version from the declaration"
        if self._session is None:
            hint = PERMISSION_HINT
        elif self._failure is not None and _is_outage(self._failure):
            hint = _OUTAGE_HINT
        reasons = (self._failure, *self._warnings, *map(provided.reasons.get, pins))
        if reason := next(filter(None, reasons), ""):
            text += f". The installation has failed: {reason}"
        raise DataSetError(text, hint=hint, cause=Cause.MISSING_PACKAGES)

    def _differences(self, provided: _Provided) -> Iterator[str]:
        """Yield the warnings about the packages that the project imports or declares.

        A machine that installs packages also names the versions of their dependencies.
        """
        inventory, listed = provided.inventory, self._listed
        wanted = [for_this_machine(one, self._gpus) for one in requested(listed).values()]
        if self._session is not None:
            used = inventory.required_by(wanted)
            wanted += (
                Requirement(str(one)) for one in listed.dependencies if one.distribution in used
            )
        unmet = {name_of(one): one for one in inventory.unsatisfied(wanted, kept=())}
        if versions := [
            f"{name} {inventory.versions[name]} instead of {str(one.specifier).removeprefix('==')}"
            for name, one in sorted(unmet.items())
            if name in inventory.versions
        ]:
            yield f"has other versions: {', '.join(versions)}"
        missing = [
            str(one) for name, one in sorted(unmet.items()) if name not in inventory.versions
        ]
        if self._session is None and missing:
            yield f"lacks {', '.join(missing)}. {PERMISSION_HINT}"
        elif missing:
            reason = next(filter(None, map(provided.reasons.get, missing)), "")
            yield f"lacks {', '.join(missing)}" + (reason and f". The first error was: {reason}")
        if local := [
            one.distribution for one in listed.local if one.distribution not in inventory.versions
        ]:
            yield f"lacks {', '.join(local)}, from a path or URL. Install the same source there"

    def _frameworks(self, inventory: Inventory) -> tuple[str, ...]:
        """Return the modules of the frameworks that the command most probably uses."""
        listed = self._listed
        imported = {one.distribution for one in listed.imported}
        needed = {*requested(listed), *inventory.required_by(requested(listed).values())}
        optional = {one.distribution for one in listed.optional if needed & FRAMEWORK_CHOOSERS}
        for names in (imported, inventory.closure(imported), needed, optional):
            if found := {FRAMEWORKS[name] for name in names if name in FRAMEWORKS}:
                return tuple(sorted(found))
        return ()


def _is_outage(error: DataSetError) -> bool:
    return isinstance(error, UvError) and (error.is_doubtful or not error.is_unsatisfiable)
