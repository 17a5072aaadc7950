"""The Python environments of a host's waiting runs.

The builder's process would delay each start, so its report is cached for each list of packages.
The first of several waiting attempts checks that the report still holds, and the others share it.
"""

import asyncio
import os
import sys
from collections.abc import Collection
from contextlib import suppress
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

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
from greedw_p2p.cluster.whole_runs.records import AttemptId, RunOrder
from greedw_p2p.compute.shipping.packages import PackageList, read_package_list

_UNUSED_MAX: Final = 16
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


class _Request(NamedTuple):
    """The values that decide which environment a run gets."""

    packages: PackageList
    base: str
    may_install: bool


@dataclass(slots=True)
class _CacheEntry:
    """The environment for one request.

    Attributes:
        attempts: the waiting attempts that use it.
        activity: the builder's current step.
        report: the builder's last report, for a host with ``gpus``.
        checked: the environment, from the check of ``report`` until no attempt waits.
    """

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    attempts: set[AttemptId] = field(default_factory=set[AttemptId])
    activity: str = ""
    report: BuildReport | None = None
    gpus: NvidiaGpus | None = None
    checked: RunEnvironment | None = None


class RunEnvironments:
    """Provides each environment once for all attempts that are waiting."""

    def __init__(self, context: WholeRunContext) -> None:
        self._context = context
        self._directory = machine_directory(context.state_dir) / DIRECTORY
        self._gpus = NvidiaGpus()
        self._entries: dict[_Request, _CacheEntry] = {}
        """The most recently used entry comes last."""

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
        request = _Request(packages, base, context.installs_packages())
        entry = self._entries.pop(request, None) or _CacheEntry()
        self._entries[request] = entry
        entry.attempts.add(order.attempt)
        async with entry.lock:
            environment = entry.checked
            if environment is None or not environment.exists():
                report = await self._current_report(entry, request, directory)
                resources = replace(context.worker_resources, python=report.python)
                environment = RunEnvironment(resources, base, report.warnings, report.frameworks)
                entry.checked = environment
            python = environment.resources.interpreter
            await asyncio.to_thread(link_interpreter, directory.parent / ENVIRONMENT_LINK, python)
            return environment

    def activity_of(self, attempt: AttemptId) -> str:
        """Return the step of the installation that an attempt waits for; may be empty."""
        step = next((one.activity for one in self._entries.values() if attempt in one.attempts), "")
        return step and f"its packages: {step}"

    def retain(self, attempts: Collection[AttemptId]) -> None:
        """Note that only these attempts are waiting."""
        for entry in self._entries.values():
            entry.attempts.intersection_update(attempts)
        unused = [request for request, entry in self._entries.items() if not entry.attempts]
        for request in unused:
            self._entries[request].checked = None
        for request in unused[:-_UNUSED_MAX]:
            del self._entries[request]

    async def _current_report(
        self, entry: _CacheEntry, request: _Request, directory: Path
    ) -> BuildReport:
        """Return an entry's report if it still holds, or else a new one."""
        if not self._gpus.driver:  # a new driver needs a reboot, but a missing one may appear
            self._gpus = await asyncio.to_thread(NvidiaGpus.query)
        gpus = self._gpus
        report = entry.report if entry.gpus == gpus else None
        if report is None or not await asyncio.to_thread(_reuse, report, self._directory):
            entry.report = None  # a failed build must not leave the old report
            report = await self._build(entry, request, directory, gpus)
        entry.report = report
        entry.gpus = gpus
        return report

    async def _build(
        self, entry: _CacheEntry, request: _Request, directory: Path, gpus: NvidiaGpus
    ) -> BuildReport:
        build = BuildRequest(
            os.fsencode(self._directory) if request.may_install else b"",
            self._context.data_limits().free_bytes,
            os.fsencode(directory),
            command_base=os.fsencode(request.base),
            gpus=astuple(gpus),
        )

        def show(activity: str) -> None:
            if not entry.activity:
                log.info("installing packages", runs=len(entry.attempts))
            entry.activity = activity

        try:
            return await run_builder(sys.executable, build, show)
        finally:
            entry.activity = ""


def _reuse(built: BuildReport, cache: Path) -> bool:
    """Return whether an earlier report still holds, and note the use of its environment."""
    with suppress(OSError):  # it may be the base
        EnvironmentCache(cache).mark_used(Path(built.python).parent.parent)
    directories = dict(built.change_times)
    return bool(directories) and change_times_of(directories) == built.change_times
