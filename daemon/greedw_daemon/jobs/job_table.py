"""This node's job table: the running job, and the jobs that are starting or ending."""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable, Container
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from greedw_daemon.history.job_timer import JobStart
from greedw_daemon.jobs.active_job import ActiveJob, refusal_reason
from greedw_daemon.jobs.announcements import AnnouncedJob, Announcer
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.job_loader import ActiveJobLoader, LoadPhase
from greedw_daemon.jobs.job_request import AllReduceRequest, JobRequest, PageRankRequest
from greedw_daemon.jobs.queue_store import QueueStore
from greedw_daemon.jobs.resumption import new_job_id
from greedw_daemon.jobs.snapshots import SnapshotCache, SnapshotFuture, completed, obtain_state
from greedw_daemon.network.content import Content
from greedw_daemon.programs.output_buffer import OutputBuffer
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.resources import has_spare_core
from greedw_p2p.cluster.executor.events import TimePassed
from greedw_p2p.cluster.log.history import JOB_HISTORY_MAX
from greedw_p2p.cluster.node.effects import (
    ApplyResult,
    BeginAttempt,
    CommitResult,
    EndSegment,
    FetchResult,
    InstallState,
    LoadJob,
    StoreJob,
    TimeWorker,
)
from greedw_p2p.cluster.node.events import (
    AttemptFinished,
    JobMayLoad,
    JobRefused,
    ResultNotFetched,
    StateInstalled,
    StateNotInstalled,
    WorkerFailed,
)
from greedw_p2p.cluster.node.status import JobStage, JobStatus
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.baseline import MajorityBaseline
from greedw_p2p.description.kinds import ALLREDUCE, PROGRAM
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextUse
from greedw_p2p.errors import (
    Cause,
    DaemonError,
    DataSetError,
    Exit,
    JobError,
    PeerError,
    WorkerError,
)
from greedw_p2p.ids import ContentDigest, EntryId, JobId, MemberId, NodeId, StateDigest
from greedw_p2p.loading.registry import with_sizes
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.wire.messages import JobExpected, ScriptImports, StealingMessage

ACTIVE_JOBS_MAX: Final = 4
"""Maximum number of workers at a time, besides those that are exiting."""

ERROR_OUTPUT_LINES: Final = 20
"""Number of trailing output lines shown when a program is refused."""

RECHECK_INTERVAL_S: Final = 2.0
"""Interval at which a refused program is checked again while its job runs."""

_EXIT_POLL_S: Final = 0.05

_SUBMIT_ELSEWHERE: Final = (
    "The submitting machine must load the script, even with --without. Submit it on a machine "
    "with a suitable device."
)

log = get_logger()


@dataclass(slots=True)
class _Preparation:
    """A job that a user's command is preparing. The timeout cancels it."""

    timeout: asyncio.Timeout
    ended: asyncio.Event
    stop_reason: str = ""


class JobTable:
    """Table of the jobs that have a worker on this node, by job id."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._loaders: dict[JobId, ActiveJobLoader] = {}
        self._kinds: dict[JobId, str] = {}
        self._load_tasks: dict[JobId, asyncio.Task[None]] = {}
        self._preparations: dict[JobId, _Preparation] = {}
        self._recheck_tasks: dict[JobId, asyncio.Task[None]] = {}
        """Recheck tasks of running jobs that this node refused because the program, or the
        permission to run it or to install its packages, was missing. These can still arrive."""

        self._deferred_loads: dict[JobId, LoadJob] = {}
        """Load requests for jobs whose previous worker is still exiting, or is loading them."""

        self._final_state_fetch: tuple[JobId, asyncio.Task[None]] | None = None
        """Id of an ended job, and the task that fetches its final state."""

        self.baselines: Final[dict[JobId, MajorityBaseline]] = {}
        """Majority-class baselines of ended jobs, where known."""

        self.submitted: Final = deque[JobId](maxlen=JOB_HISTORY_MAX)
        """The newest jobs that were submitted on this node, except pending jobs."""

        self._first_seen_us: dict[JobId, int] = {}
        self._past_progress = 0
        self._running_job_id: JobId | None = None
        self.queue: Final = QueueStore(context, self._create_job)
        self._cache = SnapshotCache(self._load_state)
        self._output = OutputBuffer()
        self._announcer = Announcer(context.announce, self.load_own_announcement)
        self._announced = AnnouncedJob(self._create_job)
        self._tasks = TaskSet()

    # -- job lifecycle ----------------------------------------------------------------------------

    async def prepare(
        self, request: JobRequest | PageRankRequest
    ) -> tuple[JobSpec, StateDigest, tuple[str, ...]]:
        """Prepare a job submitted on this node: its worker, data, code and initial state.

        Returns:
            The spec, the initial state's digest, and lines that describe the data.

        Raises:
            DaemonError: preparation failed; the job has been discarded.
        """
        job, data_dir, run = new_job_id(request.name), request.data_dir, None
        if isinstance(request, JobRequest) and request.run is not None:
            if request.is_repeated:
                self._announcer.withdraw(request.run)
            job, run = (job, request.run) if request.is_repeated else (request.run, None)
        exclusion = request.exclusion if isinstance(request, JobRequest) else ()
        async with self._registered(job, request.kind, exclusion) as loader:
            if isinstance(request, JobRequest) and request.program:
                programs, me = self._context.programs, self._context.me.node
                request, data_dir = await programs.prepare_uploaded(request, job, me)
                digest, options = ContentDigest(bytes.fromhex(request.program)), request.data_use()
                assert isinstance(options, ProgramOptions), "the job has a program"
                message = JobExpected(job, PROGRAM, None, digest, request.program_bytes, options)
                self._announcer.announce(message, exclusion)
            data_info = await loader.probe_data(request.kind, data_dir, request.data_use())
            spec = msgspec.structs.replace(request.spec(job, data_info), continued_run=run)
            return spec, await loader.initialise(spec), data_info.lines

    async def add_pending(self, job: JobId) -> None:
        """Register a pending job, once its earlier worker has exited; raises DaemonError."""
        while self._phase_of(job) is LoadPhase.ENDING:  # noqa: ASYNC110 - several tasks may be discarding it
            await asyncio.sleep(_EXIT_POLL_S)
        if job not in self._loaders:
            self._add(job, PROGRAM).note_pending()

    @contextlib.asynccontextmanager
    async def loading_pending(self, job: JobId) -> AsyncGenerator[ActiveJobLoader]:
        """Return a context for one stage of a pending job. The node may claim it between stages.

        Raises:
            DaemonError: the stage has failed; the job has been discarded.
        """
        if (loader := self.pending(job)) is None:
            raise DaemonError(f"the worker of job {job} has ended")
        async with self._preparing(loader):
            yield loader
        if (deferred := self._deferred_loads.pop(job, None)) is not None:
            self.load(deferred)

    def pending(self, job: JobId) -> ActiveJobLoader | None:
        """Return a pending job, until the node asks for it."""
        return self._loaders[job] if self._phase_of(job) is LoadPhase.PENDING else None

    def discard_pending(self, job: JobId) -> None:
        """Stop the worker of a pending job, or the one that has only imported its libraries."""
        self._announced.discard(job)
        if self.pending(job) is not None:
            self.unload(job)

    async def take_over(
        self, spec: JobSpec, script_state: Path | None, script_time: StepTime | None
    ) -> StateDigest:
        """Prepare a pending job for its submission; raises DaemonError, and then discards it."""
        if (loader := self.pending(spec.id)) is None:
            raise DaemonError(f"the worker of job {spec.id} has ended")
        self._first_seen_us[spec.id] = monotonic_us()  # the script has trained until now
        try:
            return await loader.take_over(spec, script_state, script_time)
        except BaseException as error:
            await self.discard(spec.id)
            if isinstance(error, DataSetError | WorkerError):
                raise DaemonError(refusal_reason(error)) from error
            raise

    def end_announcement(self, job: JobId) -> JobExpected | None:
        """Stop announcing the imports of a script whose job is pending, and return them."""
        return self._announcer.stop_repeating(job)

    async def prepare_all_reduce(
        self, request: AllReduceRequest, units: int
    ) -> tuple[JobSpec, StateDigest]:
        """Prepare an all-reduce submitted on this node: its worker, code and memory.

        Raises:
            DaemonError: preparation failed; the job has been discarded.
        """
        spec = request.spec(new_job_id(ALLREDUCE), units)
        async with self._registered(spec.id, spec.kind) as loader:
            await loader.start(spec.kind)
            return spec, await loader.initialise(spec)

    async def resume(self, spec: JobSpec, snapshot: Snapshot) -> JobSpec:
        """Prepare a job that resumes from a checkpoint: its worker, data and code.

        Returns:
            The spec. For a text job, the number of embedding rows per round is counted again,
            because the remaining rounds may use more.

        Raises:
            DaemonError: preparation failed; the job has been discarded.
        """
        async with self._registered(spec.id, spec.kind, spec.exclusion) as loader:
            text = spec.text
            if spec.kind == PROGRAM:
                await self._context.programs.ensure_stored(spec, self._context.me.node)
                assert spec.program is not None, "ensure_stored has checked the program"
                await self._context.programs.credentials.obtain(spec.program.digest)
                self._announcer.announce(_announcement_of(spec), spec.exclusion)
            if text is None:
                await loader.start(spec.kind)
            else:
                is_static = text.touched == 0
                use = TextUse(spec.epochs, spec.batch, spec.seed, is_static=is_static)
                worker, me = await loader.start(spec.kind), self._context.me.node
                probe = partial(worker.probe_data, spec.kind, use=use)
                probed_text = (await self._context.data_sets.probe_data(spec, me, probe)).text
                touched = 0 if probed_text is None else probed_text.touched
                text = msgspec.structs.replace(text, touched=touched)
                spec = with_sizes(spec.with_task(text=text))
            await loader.restore(spec, snapshot)
            return spec

    async def stop_preparing(self, job: JobId, cause: str) -> bool:
        """Cancel a job that is still being prepared; return False if there is no such job."""
        if job not in self._preparations:
            return False
        preparation = self._preparations[job]
        if not preparation.stop_reason:
            agent, detail = ("greedw", f": {cause}") if cause else ("a user", "")
            preparation.stop_reason = f"job {job} was stopped by {agent} before it began{detail}"
            preparation.timeout.reschedule(0)
        await preparation.ended.wait()
        return True

    def step_time_of(self, job: JobId) -> StepTime:
        """Return the time that this machine needs for a whole round of a job."""
        memory = self._memory_of(job)
        return StepTime() if memory is None else memory.step_time

    def start_of(self, job: JobId) -> JobStart | None:
        """Return when this node began to load a job; None if it has not."""
        at_us = self._first_seen_us.get(job)
        return None if at_us is None else JobStart(at_us, self.step_time_of(job).load_us)

    def announce_script(
        self,
        run: JobId,
        imports: ScriptImports,
        without: Container[str],
        is_alive: Callable[[], bool],
        *,
        is_local: bool,
    ) -> None:
        """Have the workers import a run's libraries, and wait for its job while it ``is_alive``."""
        if run not in self._loaders:
            message = JobExpected(run, PROGRAM, imports)
            is_local |= self._context.me.node in without  # the script then waits for its job
            self._announcer.announce(message, without, is_alive, is_local=is_local)

    def load_own_announcement(self, message: JobExpected) -> None:
        """Start or keep the worker for an announcement of this machine."""
        # Early imports would take a script's only core, and it may never need a local worker.
        if message.imports is None or has_spare_core():
            self.on_announcement(message, self._context.me.node)

    def on_announcement(self, message: JobExpected, sender: NodeId) -> None:
        """Start loading an announced job if this node is idle, or discard a withdrawn one."""
        if not message.kind or self._context.device.whole_run:
            self._announced.discard(message.job)
        elif not self._live_count() and message.job not in self._loaders:
            self._announced.load(message, sender)

    def device_users(self) -> list[JobId]:
        """Return the jobs that a user or the log has requested here."""
        idle = {LoadPhase.PENDING, LoadPhase.ENDING}
        return [job for job, loader in self._loaders.items() if loader.phase not in idle]

    @property
    def has_workers(self) -> bool:
        """Whether a worker may exist, even an idle or an ending one."""
        return bool(self._loaders) or self._announced.has_worker

    def give_way(self) -> bool:
        """Stop an announced job's worker, and return whether all ending workers have exited."""
        return self._announced.give_way() and self._live_count() == len(self._loaders)

    def ask_worker(self, request: EndSegment | TimeWorker) -> None:
        """Pass a request to a job's worker, if this node has the job."""
        if request.job in self._loaders:
            self._loaders[request.job].job.dispatch(request)

    def load(self, request: LoadJob) -> None:
        """Load a job, or change its mode. A job that needs neither reports its readiness again."""
        job = request.spec.id
        self._cancel_recheck(job)
        phase = self._phase_of(job)
        if phase is LoadPhase.ENDING or (phase is LoadPhase.PENDING and job in self._preparations):
            self._deferred_loads[job] = request  # the node would not repeat it for a long time
            return
        if phase is LoadPhase.PENDING:
            self._first_seen_us[job] = monotonic_us()
        elif phase is None:
            if self._live_count() >= ACTIVE_JOBS_MAX:
                self._context.post(JobRefused(job, "too many jobs are starting or ending here"))
                return
            self._loaders[job] = self._announced.take(_announcement_of(request.spec))
        loader = self._loaders[job]
        if loader.request_load(request):
            self._load_tasks[job] = self._tasks.start(self._load(loader, request), f"load {job}")

    def store(self, request: StoreJob) -> None:
        """Store a queued job, with the help of its worker if it was submitted on this node."""
        self._announced.discard(request.job.spec.id)
        self.queue.store(request, self._active_job(request.job.spec.id))

    def set_running(self, job: JobId) -> None:
        """Record the job that runs in the log; jobs that are being queued have workers too."""
        self._running_job_id = job

    def unload(self, job: JobId) -> None:
        """Stop a job's worker in the background, and cancel any fetch of its final state."""
        self._deferred_loads.pop(job, None)
        if self._final_state_fetch is not None and self._final_state_fetch[0] == job:
            self._final_state_fetch[1].cancel()
        self._cancel_recheck(job)
        if self._phase_of(job) not in {None, LoadPhase.ENDING}:
            self._loaders[job].note_ending()
            self._tasks.start(self.discard(job), f"unload {job}")

    async def discard(self, job: JobId) -> None:
        """Stop a job's worker and wait until it has exited."""
        if (loader := self._loaders.get(job)) is not None:
            loader.note_ending()
        loading = self._load_tasks.pop(job, None)
        if loading is not None:
            loading.cancel()
            await asyncio.wait((loading,))
        if loader is not None:
            if (baseline := self.baseline_of(job)) is not None:
                self.baselines[job] = baseline
            await loader.stop()
        if loader is not None and self._loaders.get(job) is loader:
            del self._loaders[job]
            self._past_progress += loader.job.progress
        if self._kinds.pop(job, None) is not None:
            self._announcer.withdraw(job)
        deferred = self._deferred_loads.pop(job, None)
        if deferred is not None:
            self.load(deferred)

    async def finish_snapshots(self) -> None:
        """Wait, with a timeout, until the workers have written the requested snapshots."""
        await asyncio.gather(*(active_job.finish_snapshots() for active_job in self._active_jobs()))

    async def close(self) -> None:
        """Stop all workers."""
        await self._tasks.close()
        await self.queue.close()
        await self._announced.close()
        await asyncio.gather(*(loader.stop() for loader in self._loaders.values()))
        self._loaders.clear()
        await self._cache.close()

    def tick(self, elapsed_us: int) -> None:
        """Advance the timers that replace hung workers and expire unused snapshots."""
        for job, loader in self._loaders.items():
            loader.job.dispatch(TimePassed(elapsed_us))
            is_loading = loader.phase.is_loading or job in self._preparations
            loader.job.worker.reporter.tick(elapsed_us, is_loading=is_loading)
        self._cache.expire()
        self._announcer.tick(elapsed_us)
        self._announced.tick(elapsed_us)
        self._context.data_sets.tick(elapsed_us)
        self._context.programs.credentials.tick(elapsed_us)
        self._context.store.tick(elapsed_us)

    @property
    def progress(self) -> int:
        """Monotonic counter that increases while this node's workers make progress."""
        return self._past_progress + sum(active_job.progress for active_job in self._active_jobs())

    # -- attempts ----------------------------------------------------------------------------------

    def begin_attempt(self, attempt: BeginAttempt) -> None:
        """Take part in an attempt."""
        active_job = self._select_running_job(attempt.spec.id)
        if active_job is not None:
            active_job.begin_attempt(attempt)

    def handle_stealing_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant of the running round."""
        for active_job in self._active_jobs():
            active_job.handle_stealing_message(sender, message)

    def fetch_result(self, request: FetchResult) -> None:
        """Fetch the bytes of a result for the running job."""
        mapped = [active_job for active_job in self._active_jobs() if active_job.is_mapped]
        active_job = next(
            (active_job for active_job in mapped if active_job.id == self._running_job_id), None
        )
        if active_job is None and mapped:
            active_job = mapped[-1]
        if active_job is not None:
            active_job.dispatch(request)
            return
        fields = (request.index, request.digest, request.holder)
        self._context.post(ResultNotFetched(*fields, "no job is loaded here"))

    def apply(self, request: ApplyResult) -> None:
        """Keep an accepted entry's result until the entry is committed."""
        active_job = self._select_running_job(request.spec.id)
        if active_job is not None:
            active_job.apply(request)

    def commit_result(self, entry_id: EntryId) -> None:
        """Apply the result of an entry that has been committed."""
        for active_job in self._active_jobs():
            active_job.dispatch(CommitResult(entry_id))

    def on_attempt_finished(self, finished: AttemptFinished) -> None:
        """Record that an attempt's result is complete."""
        for active_job in self._active_jobs():
            active_job.on_attempt_finished(finished)

    # -- states and content ------------------------------------------------------------------------

    def install(self, request: InstallState) -> None:
        """Install a state as its job's committed one, or cache an ended job's final state."""
        if request.is_last:
            if self._final_state_fetch is not None:
                self._final_state_fetch[1].cancel()
            task = self._tasks.start(
                self._fetch_final_state(request), f"fetch the final state of {request.spec.id}"
            )
            self._final_state_fetch = request.spec.id, task
            return
        active_job = self._active_job(request.spec.id)
        if active_job is None or not active_job.is_mapped:
            fields = (request.spec.id, request.state, request.holder)
            self._context.post(StateNotInstalled(*fields, "the job is not loaded here"))
            return
        self._running_job_id = request.spec.id
        active_job.install(request)

    def cache_state(self, digest: StateDigest) -> None:
        """Cache a committed state's snapshot for as long as peers keep fetching it."""
        if not digest:
            return
        active_job = self._holder_of(digest)
        if active_job is None:
            self._cache.add_from_checkpoint(digest)
        else:
            self._cache.add(digest, active_job.snapshot_state())

    def snapshot_of(self, digest: StateDigest) -> SnapshotFuture:
        """Return the snapshot of a committed or cached state, which may not be written yet."""
        cached = self._cache.future_of(digest)
        if cached is not None:
            return cached
        active_job = self._holder_of(digest)
        if active_job is None:
            return completed("the job's state is no longer in this node's memory")
        return active_job.snapshot_state()

    def content(self, digest: bytes) -> Content | None:
        """Return the content with a digest, or None. A result's bytes may change later."""
        cached = self._cache.find(digest)
        if cached is not None:
            return cached
        candidates = (active_job.content(digest) for active_job in self._active_jobs())
        return next((content for content in candidates if content is not None), None)

    # -- status -----------------------------------------------------------------------------------

    def solo_progress_of(self, job: JobId) -> tuple[int, float] | None:
        """Return a job's ``ActiveJob.solo_progress``, or None if it has no worker."""
        active_job = self._active_job(job)
        return None if active_job is None else active_job.solo_progress

    def device_of(self, job: JobId) -> str:
        """Return a job's ``ActiveJob.device``; empty if it has no worker."""
        active_job = self._active_job(job)
        return "" if active_job is None else active_job.device

    def environment_warning_of(self, job: JobId) -> str:
        """Return a job's ``JobEnvironment.warning``; empty if it has no worker."""
        active_job = self._active_job(job)
        return "" if active_job is None else active_job.worker.environment.warning

    def other_interpreters(self) -> dict[JobId, str]:
        """Return the base interpreters of the loaded programs, except the daemon's own."""
        programs = (job for job in self._active_jobs() if job.spec and job.spec.kind == PROGRAM)
        return {
            job.id: job.worker.environment.base for job in programs if job.worker.environment.base
        }

    def rounding_signature_of(self, job: JobId) -> int:
        """Return a job's ``ActiveJob.rounding_signature``; 0 if it has no worker."""
        active_job = self._active_job(job)
        return 0 if active_job is None else active_job.rounding_signature

    def baseline_of(self, job: JobId) -> MajorityBaseline | None:
        """Return a job's majority-class baseline, or None if it is unknown."""
        memory = self._memory_of(job)
        return (
            self.baselines.get(job)
            if memory is None or memory.baseline is None
            else memory.baseline
        )

    def output_after(self, job: JobId, after: int) -> dict[str, Any]:
        """Return a program's local output after line ``after``, and whether its job ended."""
        return self._output.lines_after(job, after) | {"ended": job not in self._loaders}

    def preparing_entries(
        self, listed: Container[str], describe_loading: Callable[[JobId], str]
    ) -> list[JobStatus]:
        """Return status entries for the jobs that are being prepared and not in ``listed``."""
        return [
            _preparing_status(
                active_job, self._kinds[active_job.id], describe_loading(active_job.id)
            )
            for active_job in self._active_jobs()
            if active_job.id not in listed and active_job.id in self._kinds
        ]

    # -- internals --------------------------------------------------------------------------------

    def _phase_of(self, job: JobId) -> LoadPhase | None:
        loader = self._loaders.get(job)
        return None if loader is None else loader.phase

    def _active_job(self, job: JobId) -> ActiveJob | None:
        loader = self._loaders.get(job)
        return None if loader is None else loader.job

    def _active_jobs(self) -> list[ActiveJob]:
        return [loader.job for loader in self._loaders.values()]

    def _live_count(self) -> int:
        return sum(loader.phase is not LoadPhase.ENDING for loader in self._loaders.values())

    def _add(self, job: JobId, kind: str) -> ActiveJobLoader:
        if self._live_count() >= ACTIVE_JOBS_MAX:
            raise DaemonError(
                "too many jobs are starting or ending on this node",
                hint="try again in a few seconds; greedw jobs lists them",
                exit_code=Exit.REFUSED,
            )
        loader = self._loaders[job] = self._announced.take(JobExpected(job, kind))
        return loader

    def _registered(
        self, job: JobId, kind: str, exclusion: Container[str] = ()
    ) -> contextlib.AbstractAsyncContextManager[ActiveJobLoader]:
        """Register and announce a job, and return the context in which a command prepares it."""
        loader = self._add(job, kind)
        loader.note_submitted()
        self._kinds[job] = kind
        self.submitted.append(job)
        self._announcer.announce(JobExpected(job, kind), exclusion)
        return self._preparing(loader)

    @contextlib.asynccontextmanager
    async def _preparing(self, loader: ActiveJobLoader) -> AsyncGenerator[ActiveJobLoader]:
        """Let ``stop_preparing`` cancel the context, and discard the job on failure."""
        job = loader.job.id
        is_pending = loader.phase is LoadPhase.PENDING
        preparation = _Preparation(asyncio.timeout(None), asyncio.Event())
        try:
            async with preparation.timeout:
                self._preparations[job] = preparation
                try:
                    yield loader
                finally:
                    del self._preparations[job]
                if preparation.stop_reason:
                    raise TimeoutError  # noqa: TRY301 - stopped just as preparation ended
        except BaseException as error:
            await self.discard(job)
            if isinstance(error, TimeoutError) and preparation.stop_reason:
                raise DaemonError(preparation.stop_reason) from None
            if isinstance(error, DataSetError):
                explained = loader.job.worker.environment.explain(error)
                message = f"{explained}{self._output_tail(job)}"
                is_unsuitable = explained.cause is Cause.UNSUITABLE_DEVICE
                advice = _SUBMIT_ELSEWHERE if is_unsuitable and not is_pending else ""
                raise DaemonError(
                    message,
                    hint=f"{explained.hint}\n{advice}".strip(),
                    exit_code=Exit.INCOMPATIBLE,
                    cause=explained.cause,
                    subject=explained.subject,
                ) from error
            if isinstance(error, WorkerError):
                raise DaemonError(str(error), hint=error.detail) from error
            if isinstance(error, JobError):
                raise DaemonError(str(error)) from error
            raise
        finally:
            self._announcer.stop_repeating(job)
            preparation.ended.set()

    def _output_tail(self, job: JobId) -> str:
        """Return the last output of a program that failed to start, for the error message.

        No client follows the job's output yet, so the user would not see it otherwise.
        """
        lines = self._output.lines_after(job, 0)["lines"][-ERROR_OUTPUT_LINES:]
        return "\n".join(["\nIt had printed:", *lines]) if lines else ""

    def _memory_of(self, job: JobId) -> JobMemory | None:
        active_job = self._active_job(job)
        return None if active_job is None else active_job.worker.memory

    def _create_job(self, job: JobId) -> ActiveJobLoader:
        self._first_seen_us.setdefault(job, monotonic_us())
        if len(self._first_seen_us) > JOB_HISTORY_MAX:
            del self._first_seen_us[next(iter(self._first_seen_us))]
        active_job = ActiveJob(job, self._context, self._cache, self._output)
        return ActiveJobLoader(active_job, self._context, self._cache)

    async def _load_state(self, digest: StateDigest) -> Snapshot | None:
        return self.queue.initial_state(digest) or await self._context.load_state(digest)

    async def _load(self, loader: ActiveJobLoader, request: LoadJob) -> None:
        job = loader.job.id
        await self.queue.finish_storing(job)
        refusal = await loader.load()
        self._load_tasks.pop(job, None)
        if refusal is None:
            return
        if loader.phase is not LoadPhase.ENDING:  # otherwise a new request must wait for discard
            self._loaders.pop(job, None)
        needs_packages = loader.job.worker.environment.awaits_permission
        if refusal.lacks_program or needs_packages:
            work = self._recheck(request, needs_packages=needs_packages)
            self._recheck_tasks[job] = self._tasks.start(work, f"recheck {job}")
        # The node unloads the job unless it is running.
        self._context.post(JobRefused(job, refusal.reason, refusal.diagnosis))

    async def _fetch_final_state(self, request: InstallState) -> None:
        """Fetch the final state of a job that has no local worker, and report the outcome."""
        fields = request.spec.id, request.state, request.holder
        try:
            source = request.state, request.holder
            snapshot, elapsed_us = await obtain_state(self._context, self._cache, *source)
        except PeerError as error:
            self._context.post(StateNotInstalled(*fields, str(error)))
        else:
            self._cache.add(request.state, completed(snapshot))
            self._context.post(StateInstalled(request.spec.id, request.state, elapsed_us))

    def _cancel_recheck(self, job: JobId) -> None:
        task = self._recheck_tasks.pop(job, None)
        if task is not None:
            task.cancel()

    async def _recheck(self, request: LoadJob, *, needs_packages: bool) -> None:
        """Notify the node once a refused program can run. Unloading the job cancels this."""
        job = request.spec.id
        while True:
            await asyncio.sleep(RECHECK_INTERVAL_S)
            if needs_packages and not self._context.installs_packages():
                continue
            with contextlib.suppress(DataSetError):
                await self._context.programs.ensure_stored(request.spec, request.holder)
                break
        del self._recheck_tasks[job]
        self._context.post(JobMayLoad(job))

    def _holder_of(self, digest: StateDigest) -> ActiveJob | None:
        """Return the job whose committed state has this digest, if any."""
        holders = (active_job for active_job in self._active_jobs() if active_job.is_mapped)
        return next((active_job for active_job in holders if active_job.state == digest), None)

    def _select_running_job(self, job: JobId) -> ActiveJob | None:
        """Mark a job as the running one and return it.

        If the job has no worker on this node, report a worker failure and return None.
        """
        active_job = self._active_job(job)
        if active_job is None:
            # For example, a user canceled the job just as it entered the log. The node must be
            # notified, or all members would wait for this node's share.
            log.error("job has no worker here", job=job)
            self._context.post(WorkerFailed(job, "its worker was ended before the job began"))
        else:
            self._running_job_id = job
        return active_job


def _announcement_of(spec: JobSpec) -> JobExpected:
    if spec.program is None:
        return JobExpected(spec.id, spec.kind)
    return JobExpected(spec.id, spec.kind, None, spec.program.digest, spec.program.nbytes)


def _preparing_status(active_job: ActiveJob, kind: str, activities: str) -> JobStatus:
    spec = active_job.spec
    return JobStatus(
        id=active_job.id,
        kind=kind,
        state=JobStage.PREPARING,
        round=0,
        rounds=0 if spec is None else spec.rounds,
        epochs=0 if spec is None else spec.epochs,
        batch=0 if spec is None else spec.round_size,
        samples=0 if spec is None else spec.samples,
        held_out=0 if spec is None else spec.held_out,
        loss=None,
        accuracy=None,
        accuracy_round=0,
        digests={},
        reason=activities or active_job.worker.reporter.describe(),
    )
