"""An active job on this node: the I/O driver of the job's executor state machine.

Commands from the node and reports from the worker and the data plane are passed to the state
machine (``greedw_p2p.executor``), which refers to memory regions only by number. This module
performs its effects, and owns the shared memory, the worker process and the transfers.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from math import ceil
from typing import Any

from msgspec.structs import replace

from greedw_daemon.data_plane.attempt_spec import AttemptMemory, bytes_of
from greedw_daemon.jobs.attempts import (
    build_attempt_spec,
    build_round_report,
    contributions_of,
    segment_finished_event,
)
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.job_tracer import JobTracer
from greedw_daemon.jobs.state_copies import (
    StateCache,
    can_initialize_locally,
    check_digest,
    obtain_state,
    sliced_content_digest,
    sliced_copy_into,
)
from greedw_daemon.jobs.stealing_driver import StealingDriver
from greedw_daemon.programs.output_buffer import OutputBuffer
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.messages import Preload, SoloJobFinished
from greedw_p2p.errors import DataSetError, PeerError, WorkerError
from greedw_p2p.executor import events as ev
from greedw_p2p.executor.job_executor import JobExecutor, WorkerState
from greedw_p2p.executor.reports import Report, StageReached
from greedw_p2p.executor.requests import BeginSpeculation
from greedw_p2p.ids import NO_STATE, JobId, MemberId, NodeId, StateDigest
from greedw_p2p.jobs.job import DataOptions, DataSetInfo
from greedw_p2p.jobs.kinds import PROGRAM
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import BeginAttempt, InstallState, LoadJob
from greedw_p2p.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
    StateInstalled,
    StateNotInstalled,
    WorkerFailed,
    WorkerLost,
)
from greedw_p2p.wire.messages import StealingMessage

WORKER_LOST_REASON = "the worker of this node was lost"

log = get_logger()


class ActiveJob:
    """A job that is loading or running on this node. Receives its worker's reports."""

    def __init__(
        self, job: JobId, context: JobContext, state_cache: StateCache, output: OutputBuffer
    ) -> None:
        self.id = job
        self.spec: JobSpec | None = None
        self.stage = "starting the worker"
        """Human-readable stage of the job's preparation."""

        self.lacks_program = False
        """Whether the job's program is still missing, for example for lack of program permission,
        which the machine's owner can grant while the job runs."""

        self._load_request: LoadJob | None = None
        self._machine_warning = ""
        """Warning about this machine for the job's user, displayed after the machine's name."""

        self._context = context
        self._state_cache = state_cache
        self._output = output
        self._recorder = context.data_plane.recorder
        self._tracer = JobTracer(self._recorder)
        self._executor = JobExecutor(job, context.me.node)
        self._events: deque[ev.Event] = deque()
        self._memory: JobMemory | None = None
        self._worker: Worker | None = None
        self._stealing: StealingDriver | None = None
        self._attempt: BeginAttempt | None = None
        self._pending_state: tuple[memoryview, asyncio.Future[None]] | None = None
        """A state waiting to be copied into shared memory, and the future that signals completion.
        """

        self._preload_task: asyncio.Task[None] | None = None
        self._install_task: asyncio.Task[None] | None = None
        self._write_task: asyncio.Task[None] | None = None
        self._fetch_task: asyncio.Task[None] | None = None
        self._tasks = TaskSet()

    @property
    def state(self) -> StateDigest:
        """Digest of the committed state; empty until it is known."""
        return self._executor.state or NO_STATE

    @property
    def is_mapped(self) -> bool:
        """Whether the job's shared memory is mapped, with or without a running worker."""
        return self._memory is not None and self._memory.is_mapped

    @property
    def memory(self) -> JobMemory | None:
        """The job's shared memory and its layout; None before ``start`` and after ``stop``."""
        return self._memory

    @property
    def progress(self) -> int:
        """Counter that grows with worker reports and while a computation is not yet overdue."""
        return self._executor.progress

    # -- start and stop ------------------------------------------------------------------------

    async def start(self, kind: str) -> Worker:
        """Start a worker for the given job kind, unless one is running.

        Raises:
            WorkerError: the worker does not start.
            DataSetError: the Python environment configured for programs lacks this greedw version.
        """
        self._memory = self._memory or JobMemory()
        if self._worker is None or self._worker.has_ended:
            self._worker = await self._start_worker(self._memory, kind)
        return self._worker

    def preload(self, kind: str) -> None:
        """Start the worker before the spec is known. Errors are ignored and recur in ``load``."""

        async def start_worker() -> None:
            with suppress(DataSetError, WorkerError):
                (await self.start(kind)).send(Preload(kind))

        self._preload_task = self._tasks.start(start_worker(), f"prestart {self.id}")

    async def probe_data(
        self, kind: str, data_dir: str, use: DataOptions | None = None
    ) -> DataSetInfo:
        """Start the worker for a job submitted on this node, and probe the job's data.

        Raises:
            WorkerError, DataSetError, JobError: the worker fails, or the data is unusable.
        """
        worker = await self.start(kind)
        return await worker.probe_data(kind, data_dir, use)

    async def time_step(self, spec: JobSpec) -> int:
        """Return the duration of one local step of the submitted job, in nanoseconds.

        Raises:
            WorkerError, DataSetError: the worker fails, or the job cannot be loaded.
        """
        assert self._worker is not None, "the worker was started"
        return await self._worker.time_step(await self._localize_spec(spec))

    async def initialise(self, spec: JobSpec) -> StateDigest:
        """Load and compile the submitted job, create its initial state and return the digest.

        Raises:
            WorkerError, DataSetError: the worker fails, or the job cannot be loaded.
        """
        state = await self._prepare(spec, initialise=True)
        assert state is not None, "initialization was requested"
        self.dispatch(ev.Loaded(state))
        return state

    async def restore(self, spec: JobSpec, digest: StateDigest, state: memoryview) -> None:
        """Load and compile a resumed job, and install the verified state of its checkpoint.

        The worker must already be running.

        Raises:
            WorkerError, DataSetError: the job cannot be loaded, or the state has the wrong size.
        """
        await self._open(spec, self._context.me.node, initialise=False)
        size = self._require_memory().layout.state_bytes
        if len(state) != size:
            raise WorkerError(
                f"the checkpoint's state has {len(state)} bytes, but the job needs {size}"
            )
        await self._commit_state(digest, state)

    async def load(self, request: LoadJob) -> str:
        """Load a job submitted elsewhere, obtain its initial state, and notify the node.

        Returns:
            An empty string on success. Otherwise the reason for the refusal; the worker is then
                stopped.
        """
        self._load_request, spec = request, request.spec
        try:
            if spec.kind == PROGRAM:
                self.lacks_program = True
                await self._context.programs.ensure_stored(spec, request.holder)
                self.lacks_program = False
            if self._preload_task is not None:
                await self._preload_task
            await self.start(spec.kind)
            local_state = await self._open(
                spec, request.holder, initialise=can_initialize_locally(request)
            )
            request = (
                self._load_request
            )  # the job may have started while its data was being fetched
            if request.state not in {NO_STATE, local_state}:
                state, _ = await self._obtain_state(request.state, request.holder)
                await self._commit_state(request.state, state)
        except (DataSetError, WorkerError, PeerError) as error:
            refusal = refusal_reason(error)
            if self.lacks_program and isinstance(error, DataSetError):
                message = f"{error}, so packages and data were not checked yet"
                refusal = refusal_reason(DataSetError(message, hint=error.hint))
        else:
            if request.state in {NO_STATE, local_state}:
                self.dispatch(ev.Loaded(request.state))
            self.dispatch(request)
            return ""
        await self.stop()
        return refusal

    def load_again(self, request: LoadJob) -> None:
        """Handle a repeated load request: notify the node again as soon as the job is loaded."""
        self._load_request = request
        self.dispatch(request)

    async def stop(self) -> None:
        """Stop the worker and release the shared memory."""
        self._context.data_sets.withdraw(self.id)
        if self._stealing is not None:
            self._stealing.end()
        await self._tasks.close()
        worker, self._worker = self._worker, None
        memory, self._memory = self._memory, None
        try:
            if worker is not None:
                await worker.stop()
        finally:
            if memory is not None:
                memory.close()

    # -- events --------------------------------------------------------------------------------

    def begin_attempt(self, attempt: BeginAttempt) -> None:
        """Take part in an attempt."""
        if self._memory is None:
            return  # the job is being stopped
        self._tracer.on_attempt_started(attempt)
        # Stop sending from the buffers that the worker is about to overwrite.
        self._context.data_plane.abort_running()
        self._close_share()
        self._stealing, self._attempt = None, attempt
        fixed_units = ceil(self._memory.fixed_cost.units)
        self.dispatch(ev.AttemptStarted(attempt, fixed_units, self._context.throttle.percent))

    def handle_stealing_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant."""
        if self._stealing is not None:
            self._stealing.handle_message(sender, message)

    def on_report(self, report: Report) -> None:
        """Handle a report from the worker."""
        if isinstance(report, StageReached):
            self.stage = report.stage.value
        if self._recorder.is_recording:
            self._tracer.on_report(report)
        self.dispatch(report)

    def on_final_state(self, report: SoloJobFinished, state: memoryview) -> None:
        """Forward the final state of a solo run as the job's provisional result."""
        if self._memory is not None:
            self._context.provisional_results.on_solo_job_finished(
                report, state, self._memory.model_labels
            )

    def on_output(self, text: str) -> None:
        """Store a line that the worker printed."""
        self._output.add(self.id, text)

    def on_exit(self, reason: str, *, has_raised: bool) -> None:
        """Handle the exit of the worker."""
        self.dispatch(ev.WorkerExited(reason, has_raised))

    def dispatch(self, event: ev.Event) -> None:
        """Pass an event to the state machine, after the effects of all earlier events."""
        if self._memory is None:
            return  # the job was stopped
        events = self._events
        events.append(event)
        if len(events) > 1:
            return
        while events:
            try:
                for effect in self._executor.handle(events[0]):
                    self._perform(effect)
            finally:
                events.popleft()

    def _perform(self, effect: ev.Effect) -> None:
        plane, worker = self._context.data_plane, self._worker
        match effect:
            case ev.OwnBucketReady(bucket):
                if self._attempt is not None:
                    plane.own_bucket_ready(self._attempt.index, self._attempt.ballot, bucket)
            case ev.JoinAttempt():
                self._join_all_reduce(effect)
            case ev.AddOwnMetrics(attempt=attempt):
                me, cost = self._context.me, self._require_memory().fixed_cost
                report = build_round_report(self._context, effect, cost)
                contributions, metrics = contributions_of(me, effect), effect.metrics.metric_sums
                plane.own_finished(
                    attempt.index, attempt.ballot, contributions, metrics, report, attempt.links
                )
            case ev.OwnShareLost(attempt):
                plane.own_failed(attempt.index, attempt.ballot, WORKER_LOST_REASON)
            case ev.SegmentEnded():
                self._context.post(
                    segment_finished_event(self._context, effect, self._require_memory().fixed_cost)
                )
            case ev.OfferShare():
                self._stealing = StealingDriver(self._context, effect, self._require_memory())
            case ev.CloseShare():
                self._close_share()
            case ev.FetchInto():
                self._fetch_task = self._replace_task(self._fetch_task, self._fetch_result(effect))
            case ev.WriteCopy():
                self._write_task = self._replace_task(self._write_task, self._write_copy(effect))
            case ev.Installed():
                if self._pending_state is not None and not self._pending_state[1].done():
                    self._pending_state[1].set_result(None)
            case ev.StartWorker():
                self._tasks.start(self._restart_worker(), "restart the worker")
            case ev.EndWorker(reason):
                if worker is not None:
                    worker.end(reason)
            case WorkerFailed(reason=reason):
                self._context.post(effect)
                if self._pending_state is not None and not self._pending_state[1].done():
                    self._pending_state[1].set_exception(WorkerError(reason))
            case StateApplied():
                self._tracer.on_applied()
                self._context.post(effect)
            case JobLoaded():
                self._context.post(
                    replace(
                        effect, note=self._machine_warning, round_us=self._require_memory().round_us
                    )
                )
            case ResultFetched() | ResultNotFetched() | WorkerLost():
                self._context.post(effect)
            case _:
                if worker is None:
                    return  # the job is being stopped
                if isinstance(effect, BeginSpeculation) and worker.is_contended():
                    self.dispatch(ev.SpeculationSkipped(effect.ticket))
                    return
                if self._recorder.is_recording:
                    self._tracer.on_request(effect)
                worker.send(effect)

    def _join_all_reduce(self, effect: ev.JoinAttempt) -> None:
        """Join the all-reduce, using this job's shared memory as its buffers."""
        context, memory = self._context, self._require_memory()
        attempt_spec = build_attempt_spec(effect.attempt, context.me, memory.layout.gradient)
        regions = AttemptMemory(memory.sums[effect.own_vector], memory.results[effect.region])
        context.data_plane.begin(
            attempt_spec, regions, self._result_arrived if effect.reports_buckets else None
        )

    def _result_arrived(self, bucket: int) -> None:
        self.dispatch(ev.ResultBucket(bucket))

    def _close_share(self) -> None:
        """Stop giving away units of the share. Steal requests are still answered."""
        if self._stealing is not None:
            self._stealing.end()
            self.dispatch(ev.ShareClosed(self._stealing.runs))

    # -- results -------------------------------------------------------------------------------

    def on_attempt_finished(self, event: AttemptFinished) -> None:
        """Handle the arrival of an attempt's complete result."""
        self._tracer.on_attempt_finished(event)
        self.dispatch(event)

    async def _fetch_result(self, effect: ev.FetchInto) -> None:
        request = effect.request
        target = self._result_buffer(effect.region, is_state=request.is_state)
        self._tracer.on_fetch_started(request)
        try:
            await self._context.fetch(
                request.holder, request.digest, target, was_available=request.is_state
            )
            check_digest(await sliced_content_digest(target), request.digest)
        except PeerError as error:
            where = request.index, request.digest, request.holder
            self.dispatch(ResultNotFetched(*where, str(error)))
        else:
            self._tracer.on_fetch_finished(request, len(target))
            self.dispatch(ResultFetched(request.index, request.digest))

    # -- states and content ---------------------------------------------------------------------

    def install(self, request: InstallState) -> None:
        """Install a state as the committed copy and notify the node. Cancels an earlier install."""
        self._install_task = self._replace_task(self._install_task, self._install(request))

    def cache_state(self) -> None:
        """Cache a copy of the committed state for peers."""
        if self.is_mapped:
            self._state_cache.add_committed(self.state, self._pin_state)

    def copy_state(self) -> "asyncio.Future[memoryview] | None":
        """Return a future for a copy of the current committed state; None without memory."""
        return self._state_cache.copy(self._pin_state) if self.is_mapped else None

    def content(self, digest: bytes) -> memoryview | None:
        """Return the job's state or result with this digest, or None.

        The bytes may be overwritten later, so a caller that serves pieces must call this for each
        piece.
        """
        if not self.is_mapped or not digest:
            return None
        if digest == self.state:
            return self._state_cache.add_committed(self.state, self._pin_state)
        region = self._executor.region_of(digest)
        if region is None:
            return None
        return self._result_buffer(region, is_state=self._executor.holds_state(region)).toreadonly()

    def _result_buffer(self, region: int, *, is_state: bool) -> memoryview:
        """Return the writable buffer of a result region."""
        memory = self._require_memory()
        return memory.state_result(region) if is_state else bytes_of(memory.results[region])

    def _pin_state(self) -> tuple[memoryview, Callable[[], None]]:
        """Pin the committed copy and return it with a callback that unpins it."""
        copy = self._executor.copy
        self.dispatch(ev.ReadStarted(copy))
        return self._require_memory().state(copy).toreadonly(), lambda: self.dispatch(
            ev.ReadEnded(copy)
        )

    async def _install(self, request: InstallState) -> None:
        try:
            state, elapsed_us = await self._obtain_state(request.state, request.holder)
            await self._commit_state(request.state, state)
        except (PeerError, WorkerError) as error:
            where = (request.state, request.holder)
            self._context.post(StateNotInstalled(self.id, *where, str(error)))
        else:
            self._context.post(StateInstalled(self.id, request.state, elapsed_us))

    async def _obtain_state(self, digest: StateDigest, holder: NodeId) -> tuple[memoryview, int]:
        size = self._require_memory().layout.state_bytes
        return await obtain_state(self._context, self._state_cache, digest, holder, size)

    async def _commit_state(self, digest: StateDigest, state: memoryview) -> None:
        """Commit these bytes as the state. The current state stays intact until they are copied.

        Waits for a worker, and continues with its replacement if the worker is lost.

        Raises:
            WorkerError: the worker has failed permanently.
        """
        if self._executor.worker is WorkerState.FAILED:
            raise WorkerError(f"the worker of job {self.id} has failed")
        pending = self._pending_state = state, asyncio.get_running_loop().create_future()
        try:
            self.dispatch(ev.StateReceived(digest))
            await pending[1]
        finally:
            if self._pending_state is pending:
                self._pending_state = None

    async def _write_copy(self, effect: ev.WriteCopy) -> None:
        if self._pending_state is not None:
            await sliced_copy_into(
                self._require_memory().state(effect.copy), self._pending_state[0]
            )
            self.dispatch(ev.CopyWritten(effect.state))

    # -- the worker -----------------------------------------------------------------------------

    async def _open(self, spec: JobSpec, holder: NodeId, *, initialise: bool) -> StateDigest | None:
        """Load and compile a job, fetching its data if needed; see ``Worker.prepare``."""
        prepare = partial(self._prepare, spec, initialise=initialise)
        return await self._context.data_sets.open_with_data(spec, holder, prepare)

    async def _prepare(self, spec: JobSpec, *, initialise: bool) -> StateDigest | None:
        assert self._worker is not None, "the worker was started"
        self.spec = spec
        state = await self._worker.prepare(await self._localize_spec(spec), initialise=initialise)
        self._machine_warning = self._worker.warning
        if self._machine_warning:
            log.warning("this machine differs", job=self.id, text=self._machine_warning)
        self._context.data_sets.offer(spec)
        self._notify_opened(spec, self._executor.copy)
        return state

    def _notify_opened(self, spec: JobSpec, copy: int) -> None:
        memory = self._require_memory()
        self.dispatch(
            ev.Opened(spec, len(memory.results), copy, memory.can_speculate, memory.round_us)
        )

    async def _localize_spec(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker. Each call checks the program permission."""
        if spec.kind == PROGRAM:
            return await self._context.programs.localize_spec(spec)
        return self._context.data_sets.localize_spec(spec)

    async def _start_worker(self, memory: JobMemory, kind: str) -> Worker:
        resources = self._context.worker_resources if kind == PROGRAM else None
        return await Worker.start(self.id, self, memory, self._context.worker_threads, resources)

    async def _restart_worker(self) -> None:
        """Start a replacement worker on the same shared memory."""
        assert self.spec is not None, "the job was open"
        self.stage = "restarting the worker"
        self._worker = None
        try:
            self._worker = await self._start_worker(self._require_memory(), self.spec.kind)
            copy = self._executor.copy
            await self._worker.resume(await self._localize_spec(self.spec), copy)
        except DataSetError as error:
            self.dispatch(ev.WorkerExited(refusal_reason(error), is_permanent=True))
        except WorkerError as error:
            has_raised = self._worker is not None and self._worker.has_raised
            self.dispatch(ev.WorkerExited(refusal_reason(error), has_raised))
        else:
            self._notify_opened(self.spec, copy)

    # -- internals ------------------------------------------------------------------------------

    def _require_memory(self) -> JobMemory:
        assert self._memory is not None, "the job was stopped"
        return self._memory

    def _replace_task(
        self, previous: asyncio.Task[None] | None, work: Coroutine[Any, Any, None]
    ) -> asyncio.Task[None]:
        """Cancel the task ``previous``, if any, and start ``work`` in its place."""
        if previous is not None:
            previous.cancel()
        return self._tasks.start(work, f"transfer for {self.id}")


def refusal_reason(error: DataSetError | WorkerError | PeerError) -> str:
    """Return the reason for refusing a job: the error with its hint or details."""
    match error:
        case DataSetError():
            return f"{error}. {error.hint}" if error.hint else str(error)
        case WorkerError():
            return f"{error}\n{error.detail}".strip()
        case PeerError():
            return f"its initial state could not be fetched: {error}"
