"""The Python environments of a host's waiting runs."""

import asyncio
import os
import sys
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from typing import Final

from greedw_daemon.cluster.state_dir import machine_directory
from greedw_daemon.programs.environments.cache import EnvironmentCache
from greedw_daemon.programs.environments.client import (
    DIRECTORY,
    BuildReport,
    BuildRequest,
    change_times_of,
    link_interpreter,
    run_builder,
)
from greedw_daemon.programs.environments.gpu_builds import NvidiaGpus
from greedw_daemon.programs.files import ENVIRONMENT_LINK
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.whole_runs.context import WholeRunContext
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.shipping.packages import PackageList, read_package_list
from greedw_p2p.whole_runs.records import AttemptId, RunOrder

_OUTCOMES_MAX: Final = 16
_UV_WARNING: Final = (
    "does not let greedw install packages, so the command's uv does that, whatever GPU it has. "
    "To change that, run there: greedw up --packages"
)

log = get_logger()


@dataclass(frozen=True, slots=True)
class RunEnvironment:
    """A run's interpreter.

    Attributes:
        base: the host's own interpreter; empty if the command's ``uv run`` installs the packages.
        warnings: each is worded to follow the machine's name.
        frameworks: the modules of the frameworks that the command probably uses.
    """

    resources: WorkerResources
    base: str
    warnings: tuple[str, ...] = ()
    frameworks: tuple[str, ...] = ()

    def exists(self) -> bool:
        """Return whether the environment is still in the cache."""
        return os.path.exists(self.resources.interpreter)


@dataclass(slots=True)
class _SharedEnvironment:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    attempts: set[AttemptId] = field(default_factory=set[AttemptId])
    activity: str = ""
    environment: RunEnvironment | None = None


class RunEnvironments:
    """Provides each environment once for all attempts that are waiting."""

    def __init__(self, context: WholeRunContext) -> None:
        self._context = context
        self._shared = defaultdict[object, _SharedEnvironment](_SharedEnvironment)
        self._gpus = NvidiaGpus()
        self._outcomes: dict[object, BuildReport] = {}
        """The recent outcomes of the builder, whose process would delay each start."""

    async def provide(self, order: RunOrder, directory: Path) -> RunEnvironment:
        """Return the environment for an unpacked command; raises DataSetError."""
        context = self._context
        packages = await asyncio.to_thread(read_package_list, directory)
        # An environment of uv lacks greedw, which a shared training needs.
        may_use_uv = packages.has_uv_fallback and not order.submission.is_shared
        if may_use_uv and not context.installs_packages():
            return RunEnvironment(context.worker_resources, "", (_UV_WARNING,))
        # Only a local command has an interpreter here, and a system service may not see it.
        local = await context.programs.interpreter_for(directory)
        is_usable = await asyncio.to_thread(os.access, local, os.X_OK)
        base = context.worker_resources.python or (local if is_usable else sys.executable)
        shared = self._shared[packages, base, context.installs_packages()]
        shared.attempts.add(order.attempt)
        async with shared.lock:
            if shared.environment is None or not shared.environment.exists():
                shared.environment = await self._build(shared, directory, packages, base)
            python = shared.environment.resources.interpreter
            await asyncio.to_thread(link_interpreter, directory.parent / ENVIRONMENT_LINK, python)
            return shared.environment

    def activity_of(self, attempt: AttemptId) -> str:
        """Return the step of the installation that an attempt waits for; may be empty."""
        step = next((one.activity for one in self._shared.values() if attempt in one.attempts), "")
        return step and f"its packages: {step}"

    def retain(self, attempts: Collection[AttemptId]) -> None:
        """Forget the environments that none of these attempts needs."""
        for key, shared in list(self._shared.items()):
            shared.attempts.intersection_update(attempts)
            if not shared.attempts:
                del self._shared[key]

    async def _build(
        self, shared: _SharedEnvironment, directory: Path, packages: PackageList, base: str
    ) -> RunEnvironment:
        context = self._context
        if not self._gpus.driver:  # a new driver needs a reboot, but a missing one may appear
            self._gpus = await asyncio.to_thread(NvidiaGpus.query)
        cache = machine_directory(context.state_dir) / DIRECTORY
        request = BuildRequest(
            os.fsencode(cache) if context.installs_packages() else b"",
            context.data_limits().free_bytes,
            os.fsencode(directory),
            command_base=os.fsencode(base),
            gpus=astuple(self._gpus),
        )

        def report(activity: str) -> None:
            if not shared.activity:
                log.info("installing packages", runs=len(shared.attempts))
            shared.activity = activity

        key = packages, request.cache, base, self._gpus
        built = self._outcomes.pop(key, None)
        if built is None or not await asyncio.to_thread(_reuse, built, cache):
            try:
                built = await run_builder(sys.executable, request, report)
            finally:
                shared.activity = ""
        self._outcomes = dict([*self._outcomes.items(), (key, built)][-_OUTCOMES_MAX:])
        resources = replace(context.worker_resources, python=built.python)
        return RunEnvironment(resources, base, built.warnings, built.frameworks)


def _reuse(built: BuildReport, cache: Path) -> bool:
    """Return whether an earlier outcome still holds, and note the use of its environment."""
    with suppress(OSError):  # it may be the base
        EnvironmentCache(cache).mark_used(Path(built.python).parent.parent)
    directories = dict(built.change_times)
    return bool(directories) and change_times_of(directories) == built.change_times
