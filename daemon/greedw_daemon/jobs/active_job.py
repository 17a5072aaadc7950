"""An active job on this node: the I/O driver of the job's executor state machine.

Commands from the node and reports from the worker and the data plane are passed to the state
machine (``greedw_p2p.executor``), which refers to memory regions only by number. This module
performs its effects, and owns the shared memory, the worker, the snapshots and the transfers.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from math import ceil
from pathlib import Path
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
from greedw_daemon.jobs.job_environment import JobEnvironment
from greedw_daemon.jobs.job_snapshots import JobSnapshots
from greedw_daemon.jobs.job_tracer import JobTracer
from greedw_daemon.jobs.loading_reporter import LoadingReporter
from greedw_daemon.jobs.share_timings import recovered_time, timing_report
from greedw_daemon.jobs.snapshots import SnapshotCache, SnapshotFuture, fetch_snapshot, obtain_state
from greedw_daemon.jobs.stealing_driver import StealingDriver
from greedw_daemon.network.content import Content
from greedw_daemon.programs.output_buffer import OutputBuffer
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.hosting.host import Worker
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.messages import DeviceLost, KeptStepReached, Preload, SoloJobFinished
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import DataSetError, PeerError, WorkerError, with_hint
from greedw_p2p.executor import events as ev
from greedw_p2p.executor.job_executor import JobExecutor, WorkerState
from greedw_p2p.executor.reports import Report, ShareTimed, StageReached
from greedw_p2p.executor.requests import Request
from greedw_p2p.ids import NO_STATE, ContentDigest, JobId, MemberId, NodeId, StateDigest
from greedw_p2p.jobs.job import DataOptions, DataSetInfo
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.log.hand_over import round_time
from greedw_p2p.node.effects import ApplyResult, BeginAttempt, InstallState, LoadJob
from greedw_p2p.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
    StateInstalled,
    StateLost,
    StateNotInstalled,
    WorkerFailed,
    WorkerLost,
    WorkerTimed,
)
from greedw_p2p.node.scheduling.installations import LoadingStep
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.reduction.content import block_digest, blocks_of, combine_digests
from greedw_p2p.snapshot import Snapshot
from greedw_p2p.wire.messages import JobExpected, SoloLosses, StealingMessage

WORKER_LOST_REASON = "the worker of this node was lost"

log = get_logger()


class ActiveJob:
    """A job that is loading or running on this node. Receives its worker's reports."""

    def __init__(
        self, job: JobId, context: JobContext, cache: SnapshotCache, output: OutputBuffer
    ) -> None:
        self.id = job
        self.spec: JobSpec | None = None
        self.lacks_program = False
        """Whether the job's program is still missing, for example for lack of program permission,
        which the machine's owner can grant while the job runs."""

        self.solo_progress: tuple[int, float] | None = None
        """The rounds that this node has trained in single-node mode, committed or not, and the loss
        of the last one. None while this node is not the solo trainer."""

        self.device = ""
        """Human-readable device of a PyTorch model; empty for other models."""

        self.rounding_signature = 0
        """Signature of the optimizer's floating-point rounding (``Replica.rounding_signature``)."""

        self.is_pending = False
        """Whether the job's script computes its own steps, and the node does not know the job."""

        self.refusal_diagnosis = NO_DIAGNOSIS
        """The diagnosis of the refusal that ``load`` has returned."""

        self.announcement: JobExpected | None = None
        self.environment = JobEnvironment(job, context)
        self.loading = LoadingReporter(job, self.environment, context.post)
        self._recovered_time: StepTime | None = None
        self._script_time: StepTime | None = None
        self._load_request: LoadJob | None = None
        self._is_loading = False
        self._machine_warning = ""
        """Warning about this machine for the job's user, displayed after the machine's name."""

        self._context = context
        self._cache = cache
        self._output = output
        self._recorder = context.data_plane.recorder
        self._tracer = JobTracer(self._recorder)
        self._executor = JobExecutor(job, context.me.node)
        self._events: deque[ev.Event] = deque()
        self._memory: JobMemory | None = None
        self._worker: Worker | None = None
        self._stealing: StealingDriver | None = None
        self._attempt: BeginAttempt | None = None
        self._snapshots = JobSnapshots()
        self._announced_task: asyncio.Task[None] | None = None
        self._has_early_imports = self._has_program = False
        """Whether the current worker has imported a script's libraries, or loaded its program."""

        self._install_task: asyncio.Task[None] | None = None
        self._repair_task: asyncio.Task[None] | None = None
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
    def machine_warning(self) -> str:
        """A warning about this machine for the job's user, which follows the machine's name."""
        return self._machine_warning

    @property
    def progress(self) -> int:
        """Counter that grows with worker reports and while a computation is not yet overdue."""
        return self._executor.progress

    @property
    def is_loading_announced(self) -> bool:
        """Whether the steps of ``load_announced`` are in progress."""
        return self._announced_task is not None and not self._announced_task.done()

    # -- start and stop ------------------------------------------------------------------------

    async def start(self, kind: str) -> Worker:
        """Start a worker for the given job kind, unless one is running.

        Raises:
            WorkerError: the worker does not start.
            DataSetError: the Python environment configured for programs lacks this greedw version.
        """
        self._memory = self._memory or JobMemory()
        if self._worker is None or self._worker.has_ended:
            self._has_early_imports = self._has_program = False
            self.loading.step = LoadingStep.STARTING
            self._worker = await self._start_worker(self._memory, kind)
            self.loading.step = LoadingStep.LOADING
        return self._worker

    def load_announced(self, message: JobExpected, holder: NodeId) -> None:
        """Load the job as far as it is announced. Errors are left for ``load`` to report."""
        is_new, self.announcement = message != self.announcement, message
        if is_new and not self.is_loading_announced:
            work = self._follow_announcements(holder)
            self._announced_task = self._tasks.start(work, f"load the announced job {self.id}")

    async def load_program(self, main: str, options: ProgramOptions) -> None:
        """Start the worker, and load a program as for ``LoadProgram``.

        Raises:
            WorkerError, DataSetError: the worker fails, or the program's packages are missing.
        """
        await self._finish_announced()
        await self._load_program(main, options)

    async def probe_data(
        self, kind: str, data_dir: str, use: DataOptions | None = None
    ) -> DataSetInfo:
        """Start the worker for a job submitted on this node, and probe the job's data.

        Raises:
            WorkerError, DataSetError, JobError: the worker fails, or the data is unusable.
        """
        await self._finish_announced()
        if kind == PROGRAM:
            await self._provide_packages(Path(data_dir).parent)
            await self._check_early_imports(data_dir)
        worker = await self.start(kind)
        await self._pass_credentials(worker, kind, data_dir)
        return await worker.probe_data(kind, data_dir, use)

    async def open_data(self, spec: JobSpec, holder: NodeId) -> None:
        """Start the worker and open a job without a state, fetching its data if needed.

        Raises:
            WorkerError, DataSetError: the worker fails, or the data is unavailable.
        """
        await self.start(spec.kind)
        await self._open(spec, holder, initialise=False)

    async def initialise(self, spec: JobSpec) -> StateDigest:
        """Load and compile the submitted job, create its initial state and return the digest.

        Raises:
            WorkerError, DataSetError: the worker fails, or the job cannot be loaded.
        """
        state = await self._prepare(spec, initialise=True)
        assert state is not None, "initialization was requested"
        self.dispatch(ev.Loaded(state))
        return state

    async def time_again(self) -> None:
        """Update a pending job's timing if this machine has become faster; raises WorkerError."""
        if (
            self.spec is None
            or self._worker is None
            or self._executor.worker is not WorkerState.READY
        ):
            return
        memory = self._require_memory()
        if found := await recovered_time(self._worker, memory.step_time, self.spec.round_samples):
            memory.step_time = self._recovered_time = found

    async def restore(self, spec: JobSpec, snapshot: Snapshot) -> None:
        """Load and compile a resumed job, and install the verified snapshot of its checkpoint.

        The worker must already be running.

        Raises:
            WorkerError, DataSetError: the job cannot be loaded.
        """
        await self._open(spec, self._context.me.node, initialise=False)
        self._commit_state(snapshot)

    async def take_over(
        self, spec: JobSpec, script_state: Path | None, script_time: StepTime | None
    ) -> StateDigest:
        """Give a pending job its final spec, and return the digest of its initial state.

        ``script_time`` is the timing for a worker that has not timed the job.

        Raises:
            WorkerError, DataSetError: the script's state cannot be loaded.
        """
        self.is_pending = False
        self._script_time = script_time
        if spec != self.spec:
            self.dispatch(ev.Loaded(await self._change_mode(spec, script_state)))
        else:
            self._complete_timing(spec)
        if not self.state:
            raise WorkerError(f"the worker of job {self.id} has no state to start from")
        return self.state

    async def load(self) -> str:
        """Load the requested job or change its mode, and notify the node.

        Returns:
            An empty string on success. Otherwise the reason for the refusal; the worker is then
                stopped.
        """
        self._is_loading = True
        await self._finish_announced()
        try:
            if self.spec is None:
                await self._load_with_state(self._request)
            elif self.is_pending:
                self.is_pending, spec = False, self._request.spec
                await self._obtain_state(spec, await self._change_mode(spec))
            while self.spec != self._request.spec:
                self.dispatch(ev.Loaded(await self._change_mode(self._request.spec)))
        except (DataSetError, WorkerError, PeerError) as error:
            refusal = refusal_reason(error)
            self.refusal_diagnosis = Diagnosis.of(error)
            if self.lacks_program and isinstance(error, DataSetError):
                message = f"{error}, so packages and data were not checked yet"
                refusal = refusal_reason(DataSetError(message, hint=error.hint))
            elif isinstance(error, DataSetError):
                explained = self.environment.explain(error)
                refusal = refusal_reason(explained)
                self.refusal_diagnosis = Diagnosis.of(explained)
            self.environment.report_refusal(refusal, self.refusal_diagnosis)
        else:
            self._is_loading = False
            self.dispatch(self._request)
            return ""
        await self.stop()
        return refusal

    def request_load(self, request: LoadJob) -> None:
        """Set the request for ``load``. If the job is loaded already, notify the node again."""
        self._load_request = request
        if request.spec == self.spec and not self._is_loading:
            self.is_pending = False
            self.dispatch(request)

    async def finish_snapshots(self) -> None:
        """Wait, with a timeout, until the worker has written the requested snapshots."""
        await self._snapshots.finish_requests(0 if self.spec is None else self.spec.state_bytes)

    async def stop(self) -> None:
        """Stop the worker once it has written the requested snapshots, and release the memory."""
        self._context.data_sets.withdraw(self.id)
        if self._stealing is not None:
            self._stealing.end()
        await self.finish_snapshots()
        await self._tasks.close()
        self._snapshots.cache_published(self._cache)
        self._snapshots.clear()
        self._stealing = None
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
        if attempt.kind is EntryKind.ROUND:
            self.solo_progress = None
        fixed_units = ceil(self._memory.fixed_cost.units)
        self.dispatch(ev.AttemptStarted(attempt, fixed_units, self._context.throttle.percent))

    def handle_stealing_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant."""
        if self._stealing is not None:
            self._stealing.handle_message(sender, message)

    def on_report(self, report: Report) -> None:
        """Handle a report from the worker."""
        if isinstance(report, StageReached):
            self.loading.on_stage(report.stage)
            if report.rounds_done:
                self.solo_progress = report.rounds_done, report.loss
            if report.losses or report.step_values:
                results = report.rounds_done, report.losses, report.step_values
                self._context.share_losses(SoloLosses(self.id, *results))
        self._snapshots.on_report(report)
        if self._recorder.is_recording:
            self._tracer.on_report(report)
        self.dispatch(report)

    def on_snapshot(self, report: Report, snapshot: Snapshot) -> None:
        """Store the snapshot that accompanies ``report``. ``on_report`` is called next."""
        self._snapshots.take(report, snapshot)

    def on_solo_state(self, report: SoloJobFinished | KeptStepReached, snapshot: Snapshot) -> None:
        """Forward a final or kept state of solo training as a provisional result."""
        results, worker = self._context.provisional_results, self._worker
        if isinstance(report, KeptStepReached):
            if worker is not None:
                results.on_kept_step(self.id, report, snapshot, worker.send)
        elif self._memory is not None:
            results.on_solo_job_finished(report, snapshot)

    def apply(self, request: ApplyResult) -> None:
        """Keep an accepted entry's result until the entry is committed."""
        if request.publishes:
            self._snapshots.expect_publication(request.entry_id)
        self.dispatch(request)

    def on_output(self, text: str) -> None:
        """Store a line that the worker printed."""
        self._output.add(self.id, text)

    def on_exit(self, reason: str, diagnosis: Diagnosis, *, has_raised: bool) -> None:
        """Handle the exit of the worker."""
        worker, saved, loss = self._worker, NO_STATE, None
        if worker is not None:
            loss = worker.device_loss
            if worker.saved is not None:
                self._snapshots.hold(worker.saved)
                saved, worker.saved = worker.saved.state, None
        is_round_lost = loss is not None and loss.round_number is not None
        if loss is not None and is_round_lost:
            # Only the newest job can still be rolled back.
            losses = [*self._device_losses, loss]
            self._context.device_losses.clear()
            self._context.device_losses[self.id] = losses
        self.solo_progress = None
        self._snapshots.cancel_publications()
        self.dispatch(ev.WorkerExited(reason, has_raised, is_round_lost, saved, diagnosis))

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
        if self._snapshots:
            self._snapshots.retain(self._executor.snapshots_in_use)

    def _perform(self, effect: ev.Effect) -> None:
        plane, worker = self._context.data_plane, self._worker
        match effect:
            case ev.OwnBucketReady(bucket):
                if self._attempt is not None:
                    plane.own_bucket_ready(self._attempt.index, self._attempt.ballot, bucket)
            case ev.JoinAttempt():
                self._join_all_reduce(effect)
            case ev.AddOwnMetrics():
                self._finish_share(effect)
            case ev.OwnShareLost(attempt):
                plane.own_failed(attempt.index, attempt.ballot, WORKER_LOST_REASON)
            case ev.SegmentEnded():
                self._context.post(
                    segment_finished_event(self._context, effect, self._require_memory().fixed_cost)
                )
            case ShareTimed():
                self._report_timing(effect)
            case ev.OfferShare():
                self._stealing = StealingDriver(self._context, effect, self._require_memory())
            case ev.CloseShare():
                self._close_share()
            case ev.FetchInto():
                self._fetch_task = self._replace_task(self._fetch_task, self._fetch_result(effect))
            case ev.FetchParameters():
                work = self._fetch_parameters(effect)
                self._repair_task = self._replace_task(self._repair_task, work)
            case ev.ReleaseResults(regions):
                plane.abort_running()  # an earlier round may still be sending its result
                self._require_memory().release_results(regions)
            case ev.SnapshotSettled(state, error):
                self._snapshots.settle(state, error)
            case ev.StartWorker():
                self._tasks.start(self._restart_worker(), "restart the worker")
            case ev.EndWorker(reason):
                if worker is not None:
                    worker.end(reason)
            case WorkerFailed() | StateLost():
                self._snapshots.cancel_publications()
                self._context.post(effect)
            case StateApplied():
                self._tracer.on_applied()
                self._context.post(effect)
            case JobLoaded():
                note, step_time = self._machine_warning, self._require_memory().step_time
                self._context.post(
                    replace(effect, note=note, step_time=step_time, device=self.device)
                )
            case ResultFetched() | ResultNotFetched() | WorkerLost():
                self._context.post(effect)
            case _:
                self._send_request(effect)

    def _finish_share(self, share: ev.AddOwnMetrics) -> None:
        attempt = share.attempt
        report = build_round_report(self._context, share, self._require_memory().fixed_cost)
        contributions = contributions_of(self._context.me, share)
        metrics = share.metrics.metric_sums
        self._context.data_plane.own_finished(
            attempt.index, attempt.ballot, contributions, metrics, report, attempt.links
        )

    def _report_timing(self, timed: ShareTimed) -> None:
        report = timing_report(self._context.me.node, timed, self._require_memory().fixed_cost)
        log.info("share timed", job=self.id, samples=timed.units, seconds=timed.compute_us / 1e6)
        self._context.post(WorkerTimed(self.id, report, timed.elapsed_us))

    def _send_request(self, request: Request) -> None:
        worker = self._worker
        if worker is None:
            return  # the job is being stopped
        if self._recorder.is_recording:
            self._tracer.on_request(request)
        worker.send(request, self._snapshots.attachment_of(request))

    def _join_all_reduce(self, effect: ev.JoinAttempt) -> None:
        """Join the all-reduce, using this job's shared memory as its buffers."""
        context, memory = self._context, self._require_memory()
        attempt_spec = build_attempt_spec(effect.attempt, context.me, memory.layout.gradient)
        regions = AttemptMemory(memory.own_sum, memory.results[effect.region])
        context.data_plane.begin(attempt_spec, regions)

    def _close_share(self) -> None:
        """Stop peers from stealing units of the share. Their requests are still answered."""
        if self._stealing is not None:
            self._stealing.end()
            self.dispatch(ev.ShareClosed(self._stealing.runs))

    # -- results -------------------------------------------------------------------------------

    def on_attempt_finished(self, event: AttemptFinished) -> None:
        """Handle the arrival of an attempt's complete result."""
        self._tracer.on_attempt_finished(event)
        self.dispatch(event)

    async def _fetch_result(self, effect: ev.FetchInto) -> None:
        request, context = effect.request, self._context
        self._tracer.on_fetch_started(request)
        try:
            if effect.region is None:
                state = StateDigest(request.digest)
                snapshot = await fetch_snapshot(
                    context,
                    request.holder,
                    state,
                    context.state_dir,
                    state=state,
                    was_available=True,
                )
                self._snapshots.hold(snapshot)
                self.solo_progress, nbytes = None, snapshot.nbytes
            else:
                target = bytes_of(self._require_memory().results[effect.region])
                await context.fetch(request.holder, request.digest, target)
                await _check_result(target, request.digest)
                nbytes = len(target)
        except PeerError as error:
            where = request.index, request.digest, request.holder
            self.dispatch(ResultNotFetched(*where, str(error)))
        else:
            self._tracer.on_fetch_finished(request, nbytes)
            self.dispatch(ResultFetched(request.index, request.digest))

    async def _fetch_parameters(self, effect: ev.FetchParameters) -> None:
        try:
            snapshot = await fetch_snapshot(self._context, effect.holder, effect.entry_id, None)
        except PeerError as error:  # if this replica diverges, the digest check detects it
            log.info("parameters not fetched", job=self.id, reason=str(error))
        else:
            self._snapshots.set_fetched_parameters(effect.entry_id, snapshot)
        self.dispatch(ev.ParametersFetched(effect.entry_id))

    # -- states and content ---------------------------------------------------------------------

    def install(self, request: InstallState) -> None:
        """Make a state the committed one and notify the node. Cancels an earlier install."""
        self._install_task = self._replace_task(self._install_task, self._install(request))

    def snapshot_state(self) -> SnapshotFuture:
        """Return the snapshot of the committed state, which the worker may have to write first."""
        future = self._snapshots.future_of(self.state)
        if future is None:
            future = self._snapshots.request(self.state)
            self.dispatch(ev.SnapshotWanted())
        return future

    def content(self, digest: bytes) -> Content | None:
        """Return the state or result with this digest, or None.

        ``digest`` may also be an entry id, which selects the parameters published after that entry.
        A result may be overwritten later, so a caller that serves pieces must call this method for
        each piece. The committed state is cached, so that it stays available while it is being
        fetched.
        """
        if not self.is_mapped or not digest:
            return None
        if digest == self.state:
            self._cache.add(self.state, self.snapshot_state())
            return self._cache.find(digest)
        region = self._executor.region_of(digest)
        if region is None:
            return self._snapshots.find(digest)
        return bytes_of(self._require_memory().results[region]).toreadonly()

    async def _install(self, request: InstallState) -> None:
        source = request.state, request.holder
        try:
            snapshot, elapsed_us = await obtain_state(self._context, self._cache, *source)
            self._commit_state(snapshot)
        except (PeerError, WorkerError) as error:
            self._context.post(StateNotInstalled(self.id, *source, str(error)))
        else:
            self._context.post(StateInstalled(self.id, request.state, elapsed_us))

    def _commit_state(self, snapshot: Snapshot) -> None:
        """Make a verified snapshot the committed state.

        Raises:
            WorkerError: the worker has failed permanently.
        """
        if self._executor.worker is WorkerState.FAILED:
            raise WorkerError(f"the worker of job {self.id} has failed")
        self.solo_progress = None
        self._snapshots.cancel_publications()
        self._snapshots.hold(snapshot)
        self.dispatch(ev.StateReceived(snapshot.state))

    # -- the worker -----------------------------------------------------------------------------

    async def _follow_announcements(self, holder: NodeId) -> None:
        done = None
        with suppress(DataSetError, WorkerError):
            while (message := self.announcement) is not None and message != done:
                worker = await self.start(message.kind)
                if message.imports is not None and message.kind == PROGRAM:
                    self._has_early_imports = True
                    worker.send(
                        Preload(PROGRAM, message.imports.modules, message.imports.variables)
                    )
                elif not message.program or message.kind != PROGRAM:
                    worker.send(Preload(message.kind))
                elif not self._has_program:
                    await self._load_announced_program(message, holder)
                done = message

    async def _load_announced_program(self, message: JobExpected, holder: NodeId) -> None:
        main = await self._context.programs.prepare_announced(message, holder)
        await self._load_program(main, message.options)

    async def _load_program(self, main: str, options: ProgramOptions | None) -> None:
        await self._provide_packages(Path(main).parent)
        await self._check_early_imports(main)
        worker = await self.start(PROGRAM)
        await self._pass_credentials(worker, PROGRAM, main)
        await worker.load_program(main, options)
        self._has_program = True

    async def _finish_announced(self) -> None:
        if self._announced_task is not None:
            await self._announced_task

    async def _check_early_imports(self, main: str) -> None:
        """Load a script in a worker with early imports, which exits if they do not suit it."""
        if self._has_early_imports and self._worker is not None:
            has_credentials = bool(await self._context.programs.credentials_for(main))
            self._has_early_imports = False
            if has_credentials:  # a library may read them when it is imported
                await self._worker.stop()
                return
            try:
                await self._worker.load_program(main, None)
            except WorkerError as error:
                reason = error.detail.rpartition("\n")[2] or str(error)
                log.info("early imports discarded", job=self.id, reason=reason)

    @property
    def _request(self) -> LoadJob:
        assert self._load_request is not None, "the node has requested the job"
        return self._load_request

    async def _load_with_state(self, request: LoadJob) -> None:
        spec = request.spec
        if spec.kind == PROGRAM:
            self.lacks_program = True
            await self._context.programs.ensure_stored(spec, request.holder)
            self.lacks_program = False
        await self.start(spec.kind)
        own_state = await self._open(
            spec, request.holder, initialise=_can_initialize_locally(request)
        )
        await self._obtain_state(spec, own_state)

    async def _obtain_state(self, spec: JobSpec, own_state: StateDigest | None) -> None:
        request = self._request  # the job may have started while its data was being fetched
        if request.state in {NO_STATE, own_state}:
            self.dispatch(ev.Loaded(request.state))
            return
        self.loading.step = LoadingStep.DOWNLOADING
        try:
            snapshot, _ = await obtain_state(
                self._context, self._cache, request.state, request.holder
            )
        except PeerError:
            if spec.mode.choice is None:
                raise
            # The holder may have changed to the chosen mode. This node catches up after the start.
            self.dispatch(ev.Loaded(NO_STATE))
        else:
            self._commit_state(snapshot)

    async def _change_mode(self, spec: JobSpec, script_state: Path | None = None) -> StateDigest:
        """Open the job with new memory and a new executor, and return the state that it has."""
        local_spec = await self._localize_spec(spec)
        await self.finish_snapshots()
        worker, old_memory, has_state = self._worker, self._require_memory(), bool(self.state)
        if worker is None or self._executor.worker is not WorkerState.READY:
            raise WorkerError(f"the worker of job {self.id} was lost before the job began")
        self._memory, self._executor = JobMemory(), JobExecutor(self.id, self._context.me.node)
        old_memory.close()
        self._snapshots.clear()
        self.spec = spec
        state = await worker.change_mode(local_spec, self._memory, script_state)
        self._notify_opened(spec, worker)
        return state if has_state else NO_STATE

    async def _open(self, spec: JobSpec, holder: NodeId, *, initialise: bool) -> StateDigest | None:
        """Load and compile a job, fetching its data if needed; see ``Worker.prepare``."""
        if spec.kind == PROGRAM and not self._has_program:
            directory = self._context.programs.working_directory(spec)
            try:
                await self._context.programs.prepare_directory(spec, holder)
            except DataSetError as error:
                raise await self.environment.with_missing_packages(error, directory) from error
            await self._provide_packages(directory)
            if self._has_early_imports:
                await self._check_early_imports((await self._localize_spec(spec)).data_dir)
            await self.start(spec.kind)
        prepare = partial(self._prepare, spec, initialise=initialise)
        return await self._context.data_sets.open_with_data(spec, holder, prepare)

    async def _pass_credentials(self, worker: Worker, kind: str, main: str) -> None:
        """Give a worker its program's credentials, before any request that loads the program."""
        if kind == PROGRAM and (values := await self._context.programs.credentials_for(main)):
            worker.send(Preload(PROGRAM, credentials=tuple(values.items())))

    async def _provide_packages(self, directory: Path) -> None:
        """Prepare a program's environment, and stop a worker that was started in another one."""
        if await self.environment.provide(directory) and self._worker is not None:
            await self._worker.stop()

    async def _prepare(self, spec: JobSpec, *, initialise: bool) -> StateDigest | None:
        assert self._worker is not None, "the worker was started"
        self.spec = spec
        local_spec = await self._localize_spec(spec)
        await self._pass_credentials(self._worker, spec.kind, local_spec.data_dir)
        state = await self._worker.prepare(
            local_spec,
            initialise=initialise,
            directory=self._context.state_dir,
            device_losses=self._device_losses,
        )
        self._machine_warning = "; ".join(
            filter(None, (self._worker.warning, self.environment.warning))
        )
        if self._machine_warning:
            log.warning("this machine differs", job=self.id, text=self._machine_warning)
        self._context.data_sets.offer(spec)
        self._notify_opened(spec, self._worker)
        return state

    @property
    def _device_losses(self) -> list[DeviceLost]:
        return self._context.device_losses.get(self.id, [])

    def _complete_timing(self, spec: JobSpec) -> None:
        memory = self._require_memory()
        if self._script_time is not None and not memory.step_time.step_us:
            memory.step_time = round_time(self._script_time, spec)
        elif self._recovered_time is not None:  # the worker repeats its first timing
            memory.step_time = round_time(self._recovered_time, spec)

    def _notify_opened(self, spec: JobSpec, worker: Worker) -> None:
        self._complete_timing(spec)
        memory, self.device = self._require_memory(), worker.device
        self.rounding_signature = worker.rounding_signature
        properties = memory.step_time.step_us, self.rounding_signature
        self.dispatch(ev.Opened(spec, len(memory.results), *properties))

    async def _localize_spec(self, spec: JobSpec) -> JobSpec:
        """Return the spec for a local worker. Each call checks the program permission."""
        if spec.kind == PROGRAM:
            return await self._context.programs.localize_spec(spec)
        return self._context.data_sets.localize_spec(spec)

    async def _start_worker(self, memory: JobMemory, kind: str) -> Worker:
        resources = self.environment.resources if kind == PROGRAM else None
        return await Worker.start(self.id, self, memory, self._context.worker_threads, resources)

    async def _restart_worker(self) -> None:
        """Start a replacement worker on the same shared memory."""
        assert self.spec is not None, "the job was open"
        self._worker = None
        try:
            self._worker = await self._start_worker(self._require_memory(), self.spec.kind)
            if self.spec.kind == PROGRAM:
                await self._context.programs.prepare_directory(self.spec, self._context.me.node)
            spec = await self._localize_spec(self.spec)
            await self._pass_credentials(self._worker, spec.kind, spec.data_dir)
            await self._worker.resume(spec, self._context.state_dir, self._device_losses)
        except DataSetError as error:
            self.dispatch(
                ev.WorkerExited(
                    refusal_reason(error), is_permanent=True, diagnosis=Diagnosis.of(error)
                )
            )
            if self._worker is not None:  # it has refused the job, but still holds the model
                await self._worker.stop()
        except WorkerError as error:
            has_raised = self._worker is not None and self._worker.has_raised
            self.dispatch(
                ev.WorkerExited(refusal_reason(error), has_raised, diagnosis=Diagnosis.of(error))
            )
        else:
            self._notify_opened(self.spec, self._worker)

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


def _can_initialize_locally(request: LoadJob) -> bool:
    """Return whether this node can probably compute a job's initial state bit for bit.

    If the digests then match, no state transfer is needed. A job with pretrained embeddings does
    not qualify, because their file exists only on the submitting machine.
    """
    spec = request.spec
    reads_vectors = spec.text is not None and bool(spec.text.embeddings)
    return not spec.first_round and not reads_vectors and request.state != NO_STATE


async def _check_result(result: memoryview, expected: ContentDigest) -> None:
    """Raise PeerError unless a result has this digest. Yields to the event loop between blocks."""
    digests: list[bytes] = []
    for block in blocks_of(result):
        digests.append(block_digest(block))
        await asyncio.sleep(0)
    if (actual := combine_digests(digests)) != expected:
        raise PeerError(f"the received bytes have digest {actual.hex()}, expected {expected.hex()}")


def refusal_reason(error: DataSetError | WorkerError | PeerError) -> str:
    """Return the reason for refusing a job: the error with its hint or details."""
    match error:
        case DataSetError():
            return with_hint(error, error.hint)
        case WorkerError():
            return f"{error}\n{error.detail}".strip()
        case PeerError():
            return f"its initial state could not be fetched: {error}"
