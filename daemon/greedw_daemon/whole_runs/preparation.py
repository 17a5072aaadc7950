"""Gives a host all that a whole run needs: its files, its packages and its credentials."""

import asyncio
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from greedw_daemon.datasets.program_data import ProgramData, ProgramDataCopy
from greedw_daemon.jobs.job_environment import JobEnvironment
from greedw_daemon.programs.environments.client import BuildRequest, build_environment
from greedw_daemon.programs.files import programs_forbidden
from greedw_daemon.store.download import DataDownload
from greedw_daemon.store.entries import data_entry
from greedw_daemon.store.packs import STREAM
from greedw_daemon.store.server import file_key
from greedw_daemon.system.user_session import outliving_logout
from greedw_daemon.whole_runs.context import WholeRunContext, share_text
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.errors import Cause, DataSetError, PeerError
from greedw_p2p.limits import KIB
from greedw_p2p.shipping.manifest import DataManifest
from greedw_p2p.shipping.packages import PackageList, read_package_list
from greedw_p2p.whole_runs.records import AttemptId, RunOrder

_BLOCK_BYTES: Final = 4 * KIB


@dataclass(frozen=True, slots=True)
class RunEnvironment:
    """A run's interpreter and that of its base, with a warning for the run's output."""

    resources: WorkerResources
    base: str
    warning: str


@dataclass(frozen=True, slots=True)
class PreparedRun:
    """A run that can start. ``launcher`` starts Python outside the daemon's service."""

    environment: RunEnvironment
    credentials: Mapping[str, bytes]
    copy_bytes: int
    launcher: list[str]


@dataclass(slots=True)
class _SharedWork:
    """A project or an environment, which is prepared once for all attempts that are waiting."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    attempts: set[AttemptId] = field(default_factory=set[AttemptId])
    download: ProgramDataCopy | None = None
    installation: JobEnvironment | None = None
    copy_bytes: int | None = None
    environment: RunEnvironment | None = None

    def activity(self) -> str:
        if (copy := self.download) is not None:
            done = copy.missing_bytes - copy.remaining_bytes
            return f"its files: {share_text(done, copy.missing_bytes)}"
        step = "" if self.installation is None else self.installation.activity
        return step and f"its packages: {step}"


class RunPreparer:
    """Prepares the attempts of one host."""

    def __init__(self, context: WholeRunContext) -> None:
        self._context = context
        self._shared = defaultdict[object, _SharedWork](_SharedWork)
        self._launcher: list[str] = []
        self._launcher_lock = asyncio.Lock()

    async def prepare(self, order: RunOrder, has_copy: Callable[[], bool]) -> PreparedRun:
        """Prepare an attempt whose entries are pinned. Stored files need no other node.

        While another attempt ``has_copy``, the room for this one's is checked only at its turn.

        Raises:
            PeerError: the origin does not deliver a file or a credential now.
            DataSetError: this node cannot run the attempt.
        """
        context, attempt = self._context, order.attempt
        if not self._is_permitted(attempt):
            raise programs_forbidden(context.member.name)
        command = await context.programs.fetch_whole(attempt, order.submission.command)
        environment = await self._provide_environment(attempt, command.directory)
        copy_bytes = await self._provide_project(order)
        if not has_copy():
            await asyncio.to_thread(context.store.make_room, copy_bytes)
        credentials = await self._credentials(order)
        async with self._launcher_lock:
            if not self._launcher:
                self._launcher = await asyncio.to_thread(outliving_logout, [sys.executable])
        return PreparedRun(environment, credentials, copy_bytes, self._launcher)

    def is_current(self, attempt: AttemptId, prepared: PreparedRun) -> bool:
        """Return whether the permission, the environment and the disk space are still there."""
        has_room = self._context.store.room() >= prepared.copy_bytes
        return self._is_permitted(attempt) and has_room and _exists(prepared.environment)

    def activity_of(self, attempt: AttemptId) -> str:
        """Return the work that an attempt waits for; may be empty."""
        own = (one for one in self._shared.values() if attempt in one.attempts)
        return next((one.activity() for one in own if one.lock.locked()), "")

    def retain(self, attempts: Collection[AttemptId]) -> None:
        """Forget the work that no waiting attempt needs, since its files may be evicted."""
        for key, shared in list(self._shared.items()):
            shared.attempts.intersection_update(attempts)
            if not shared.attempts:
                del self._shared[key]

    def _is_permitted(self, attempt: AttemptId) -> bool:
        return self._context.allows_programs() or self._context.is_on_this_machine(attempt.origin)

    async def _credentials(self, order: RunOrder) -> Mapping[str, bytes]:
        try:
            return await self._context.programs.credentials.obtain(order.submission.command.digest)
        except DataSetError as error:
            if error.cause is not Cause.MISSING_CREDENTIALS:
                raise
            names = " and ".join(error.subject.split()[1:])
            raise PeerError(
                f"greedw keeps {names} only in memory. Export it on {order.submission.machine}, "
                f"and run there: greedw run --attach {order.attempt.run}"
            ) from error

    async def _provide_project(self, order: RunOrder) -> int:
        """Store a project's data, and return the disk space of a copy."""
        shared = self._shared[order.submission.project]
        shared.attempts.add(order.attempt)
        async with shared.lock:
            if shared.copy_bytes is None:
                shared.copy_bytes = await self._download(order, shared)
            return shared.copy_bytes

    async def _download(self, order: RunOrder, shared: _SharedWork) -> int:
        context, store = self._context, self._context.store
        origin, digest = order.attempt.origin, order.submission.project.digest
        program = await context.programs.fetch_whole(order.attempt, order.submission.project)
        manifest = await asyncio.to_thread(DataManifest.decode, program.manifest)
        if not context.is_on_this_machine(origin):
            store.check_size(manifest.nbytes)
        data = ProgramData(digest, program.manifest, program.directory)
        copy = await asyncio.to_thread(ProgramDataCopy, store, data, is_upload=True)
        total = copy.remaining_bytes
        if total and origin == context.me.node:
            raise DataSetError("its files are no longer stored", hint="submit the run again")
        copy_bytes = manifest.nbytes + len(manifest.files) * _BLOCK_BYTES
        shared.download = copy
        with store.pinning(*copy.packs):
            await asyncio.to_thread(copy.reserve)
            download = DataDownload(context.fetch, origin, is_busy=lambda: False)
            key = file_key(data_entry(digest), STREAM)
            await download.run(key, copy.stream_bytes, copy.ranges, copy.write, lambda: None)
            if total:
                await asyncio.to_thread(store.sync, copy.packs)
        shared.download = None
        return copy_bytes

    async def _provide_environment(self, attempt: AttemptId, directory: Path) -> RunEnvironment:
        packages = await asyncio.to_thread(read_package_list, directory)
        shared = self._shared[packages, await self._context.programs.interpreter_for(directory)]
        shared.attempts.add(attempt)
        async with shared.lock:
            if shared.environment is None or not _exists(shared.environment):
                job = JobEnvironment(attempt.run, self._context)
                shared.installation = job
                shared.environment = await _build(job, directory, packages)
            return shared.environment


async def _build(job: JobEnvironment, directory: Path, packages: PackageList) -> RunEnvironment:
    """Install a command's packages if that is allowed, and check them; raises DataSetError."""
    await job.provide(directory)
    differences: list[str] = []
    if packages.imported:
        check = BuildRequest(b"", program=os.fsencode(directory))
        try:
            await build_environment(job.resources.interpreter, check, differences.append)
        except DataSetError as error:
            raise job.explain(error) from error
    warning = ", and ".join(filter(None, (job.warning, *differences[-1:])))
    return RunEnvironment(job.resources, job.base or sys.executable, warning)


def _exists(environment: RunEnvironment) -> bool:
    return os.path.exists(environment.resources.interpreter)
