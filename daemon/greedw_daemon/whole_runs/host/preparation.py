"""Gives a host all that a whole run needs: its files, its packages and its credentials."""

import asyncio
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from greedw_daemon.programs.files import programs_forbidden
from greedw_daemon.system.user_session import outliving_logout
from greedw_daemon.whole_runs.context import WholeRunContext
from greedw_daemon.whole_runs.host.gpu_check import prepare_gpu_check
from greedw_daemon.whole_runs.host.own_files import OwnFiles
from greedw_daemon.whole_runs.host.project_download import ProjectDownload
from greedw_daemon.whole_runs.host.run_environment import RunEnvironment, RunEnvironments
from greedw_p2p.cluster.whole_runs.records import AttemptId, RunOrder
from greedw_p2p.errors import Cause, DataSetError, PeerError


class Turn(Enum):
    """An attempt's place in its host's queue."""

    NEXT = auto()
    """No other attempt changes the project's directory before it, so it can rely on those files."""

    LATER = auto()
    BUSY = auto()
    """A command is running, so the room for another copy is checked only at its turn."""


@dataclass(frozen=True, slots=True)
class PreparedRun:
    """A run that can start. ``launcher`` starts Python outside the daemon's service.

    A run that relies on the host's own files is prepared only for their ``generation``.
    """

    environment: RunEnvironment
    credentials: Mapping[str, bytes]
    copy_bytes: int
    launcher: list[str]
    generation: int | None = None
    gpu_warning: str = ""

    @property
    def warnings(self) -> tuple[str, ...]:
        """The texts for the run's user, each worded to follow the machine's name."""
        return *self.environment.warnings, *filter(None, [self.gpu_warning])


@dataclass(slots=True)
class _SharedWork:
    """A project, which is prepared once for all attempts that are waiting."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    attempts: set[AttemptId] = field(default_factory=set[AttemptId])
    download: ProjectDownload | None = None

    def activity(self) -> str:
        return "" if self.download is None else self.download.activity()


class RunPreparer:
    """Prepares the attempts of one host."""

    def __init__(self, context: WholeRunContext) -> None:
        self._context = context
        self._shared = defaultdict[object, _SharedWork](_SharedWork)
        self._environments = RunEnvironments(context)
        self._launcher: list[str] = []
        self._launcher_lock = asyncio.Lock()
        self._probe_lock = asyncio.Lock()
        self._generation = 0
        self._relying: set[AttemptId] = set()

    async def prepare(self, order: RunOrder, turn: Callable[[], Turn]) -> PreparedRun:
        """Prepare an attempt whose entries are pinned. Stored files need no other node.

        Raises:
            PeerError: the origin does not deliver a file or a credential now.
            DataSetError: this node cannot run the attempt.
        """
        context, attempt = self._context, order.attempt
        if not self._is_permitted(attempt):
            raise programs_forbidden(context.member.name)
        command = await context.programs.fetch_whole(attempt, order.submission.command)
        environment = await self._environments.provide(order, command.directory)
        copy_bytes, generation = await self._provide_project(order, turn)
        credentials = await self._credentials(order)
        async with self._launcher_lock:
            if not self._launcher:
                self._launcher = await asyncio.to_thread(outliving_logout, [sys.executable])
        async with self._probe_lock:  # the runs of a sweep share the first one's result
            warning = await prepare_gpu_check(
                context.state_dir, command.directory, environment.resources, environment.frameworks
            )
        launcher = self._launcher
        return PreparedRun(environment, credentials, copy_bytes, launcher, generation, warning)

    def is_current(self, attempt: AttemptId, prepared: PreparedRun) -> bool:
        """Return whether the permission, the environment, the files and the room still exist."""
        if prepared.generation not in {None, self._generation}:
            return False
        has_room = self._context.store.room() >= prepared.copy_bytes
        return self._is_permitted(attempt) and has_room and prepared.environment.exists()

    def doubt_own_files(self) -> None:
        """Note that files outside the store may have changed."""
        self._generation += 1

    def activity_of(self, attempt: AttemptId) -> str:
        """Return the work that an attempt waits for; may be empty."""
        own = (one for one in self._shared.values() if attempt in one.attempts)
        download = next((one.activity() for one in own if one.lock.locked()), "")
        return download or self._environments.activity_of(attempt)

    def retain(self, attempts: Collection[AttemptId], running: AttemptId | None) -> None:
        """Forget the work that no waiting attempt needs, since its files may be evicted."""
        for attempt in self._relying - {*attempts, running}:
            self._relying.discard(attempt)
            self._context.store.release(_pin_owner(attempt))
        self._environments.retain(attempts)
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

    async def _provide_project(
        self, order: RunOrder, turn: Callable[[], Turn]
    ) -> tuple[int, int | None]:
        """Return the disk space of the files to copy, and the generation that it relies on."""
        store, attempt = self._context.store, order.attempt
        shared = self._shared[order.submission.project]
        shared.attempts.add(attempt)
        async with shared.lock:
            shared.download = download = shared.download or ProjectDownload(order, self._context)
            own = await asyncio.to_thread(OwnFiles, self._context.state_dir, order)
            generation = self._generation
            is_next = turn() is Turn.NEXT
            if turn() is not Turn.BUSY:
                self._relying.add(attempt)
                store.pin(_pin_owner(attempt), own.entries)
            if is_next:
                is_stored = await download.complete_for_next(own)
            else:
                await download.store_all(own)
                is_stored = True
        copy_bytes = download.copy_bytes
        if turn() is Turn.BUSY:
            return copy_bytes, None if is_stored else generation
        if is_stored and store.room() >= copy_bytes:
            return copy_bytes, None
        copy_bytes = await asyncio.to_thread(own.bytes_to_copy)
        await asyncio.to_thread(store.make_room, copy_bytes)
        return copy_bytes, generation


def _pin_owner(attempt: AttemptId) -> str:
    return f"copy for {attempt.origin} {attempt.run} {attempt.number}"
