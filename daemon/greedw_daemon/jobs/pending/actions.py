"""Performs the effects of one pending job, and posts their results."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from greedw_daemon.jobs.pending.loader import PendingLoader
from greedw_daemon.jobs.pending.services import PendingServices
from greedw_daemon.jobs.pending.state_files import (
    delete_states,
    state_name,
    store_state,
    verify_state,
)
from greedw_daemon.store.entries import script_entry
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.errors import DaemonError, DataSetError, PeerError
from greedw_p2p.ids import JobId
from greedw_p2p.wire.messages import JobExpected
from greedw_p2p.wire.pending_messages import ScriptState

log = get_logger()


class JobActions:
    """Owns a pending job's tasks and files on this node."""

    def __init__(
        self,
        job: JobId,
        services: PendingServices,
        tasks: TaskSet,
        post: Callable[[ev.Event], None],
    ) -> None:
        self.pins: Final = ExitStack()
        self.imports: JobExpected | None = None
        """The script's libraries, on its own machine."""

        self._job = job
        self._services = services
        self._tasks = tasks
        self._post = post
        self._loader = PendingLoader(job, services)
        self._worker_task: asyncio.Task[None] | None = None
        self._thread_obstacle = ""
        self._running: set[asyncio.Task[None]] = set()

    def choose_worker(self, socket: bytes, obstacle: str) -> None:
        """Note the worker that the script asks for: its thread at a socket, or else a process."""
        if self._worker_task is not None:
            return
        self._loader.thread_socket = Path(os.fsdecode(socket)) if socket else None
        if obstacle and obstacle != self._thread_obstacle:
            log.info("script needs a worker process", job=self._job, reason=obstacle)
        self._thread_obstacle = obstacle

    def perform(self, effect: fx.JobAction) -> None:
        """Perform an effect, or begin to."""
        match effect:
            case fx.KeepImports():
                if self.imports is not None:
                    self._services.jobs.load_own_announcement(self.imports)
            case fx.RunSetUp() | fx.ProbeJob() | fx.OpenPendingJob() | fx.TimePendingJob():
                self.imports = None
                self._worker_task = self._spawn(partial(self._loader.perform, effect))
            case fx.StopWorker():
                self._stop_worker()
            case fx.StoreState():
                self._spawn(partial(self._publish, effect))
            case fx.FetchState():
                self._spawn(partial(self._fetch, effect))
            case fx.StartJob():
                self._spawn(partial(self._start_without_script, effect))
            case fx.ReleaseJob(run):
                self._release(run)

    async def start(self, effect: fx.StartJob) -> None:
        """Submit the job, and wait until it runs or is queued; raises DaemonError."""
        services = self._services
        path = None
        if isinstance(effect.state, ev.SavedState):
            try:
                await self._store(effect.run, effect.state)
            except (OSError, DataSetError) as error:
                raise DaemonError(f"the script's state cannot be stored: {error}") from error
        if effect.state is not None:
            name = state_name(self._job, effect.state.step)
            path = services.context.store.path(script_entry(effect.run), name)
        await services.submissions.take_over(effect, path)

    def _spawn(self, action: Callable[[], Coroutine[Any, Any, ev.Event]]) -> asyncio.Task[None]:
        async def report() -> None:
            event = await action()
            if not task.cancelling():
                self._post(event)

        task = self._tasks.start(report(), f"pending job {self._job}")
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    def _stop_worker(self) -> None:
        if self._worker_task is not None:
            self._worker_task.cancel()
        self._worker_task = None
        self._loader = PendingLoader(self._job, self._services)
        self._services.jobs.discard_pending(self._job)

    def _release(self, run: JobId) -> None:
        for task in self._running:
            task.cancel()
        self._services.jobs.discard_pending(self._job)
        self._services.jobs.end_announcement(run)
        self.pins.close()
        delete = partial(delete_states, self._services.context.store, run, self._job)
        asyncio.get_running_loop().run_in_executor(None, delete)

    async def _start_without_script(self, effect: fx.StartJob) -> ev.Event:
        log.info("job starts without its script", job=self._job, step=effect.spec.first_round)
        with suppress(DaemonError):  # the next member tries, and a restart needs no job
            await self.start(effect)
        return ev.StartEnded()

    async def _publish(self, effect: fx.StoreState) -> ev.Event:
        try:
            state = await self._store(effect.run, effect.saved)
            await self._delete_before(effect.run, state.step)
        except (OSError, DataSetError) as error:
            log.warning("script's state not published", job=self._job, reason=str(error))
            return ev.StateNotStored(effect.saved.step)
        return ev.StateStored(state)

    async def _fetch(self, effect: fx.FetchState) -> ev.Event:
        try:
            await self._services.context.store.fetch(
                script_entry(effect.run),
                state_name(self._job, effect.state.step),
                verify=partial(verify_state, effect.state),
                holder=effect.holder,
            )
            await self._delete_before(effect.run, effect.state.step)
        except PeerError:
            return ev.FetchInterrupted()
        except (DataSetError, OSError) as error:
            log.warning("script's state not stored", job=self._job, reason=str(error))
            return ev.StateNotStored(effect.state.step)
        return ev.StateStored(effect.state)

    async def _store(self, run: JobId, saved: ev.SavedState) -> ScriptState:
        store = self._services.context.store
        path = Path(os.fsdecode(saved.path))
        return await asyncio.to_thread(store_state, store, run, self._job, saved.step, path)

    async def _delete_before(self, run: JobId, step: int) -> None:
        store = self._services.context.store
        await asyncio.to_thread(delete_states, store, run, self._job, range(step, 2**62))
