"""An active job on this node: the I/O driver of the job's executor state machine.

Commands from the node and reports from the worker and the data plane are passed to the state
machine (``greedw_p2p.cluster.executor``), which refers to memory regions only by number. This
module performs its effects, and owns the worker, the snapshots and the transfers. ``job_loader.py``
has the steps that lead to the first round.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine
from math import ceil
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from greedw_daemon.data_plane.attempt_spec import AttemptMemory, bytes_of
from greedw_daemon.jobs.attempts import (
    build_attempt_spec,
    build_round_report,
    contributions_of,
    segment_finished_event,
)
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.job_snapshots import JobSnapshots
from greedw_daemon.jobs.job_tracer import JobTracer
from greedw_daemon.jobs.job_worker import JobWorker
from greedw_daemon.jobs.share_timings import timing_report
from greedw_daemon.jobs.snapshots import SnapshotCache, SnapshotFuture, fetch_snapshot, obtain_state
from greedw_daemon.jobs.stealing_driver import StealingDriver
from greedw_daemon.network.content import Content
from greedw_daemon.programs.output_buffer import OutputBuffer
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.messages import KeptStepReached, SoloJobFinished
from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.job_executor import JobExecutor, WorkerState
from greedw_p2p.cluster.executor.reports import Report, ShareTimed, StageReached
from greedw_p2p.cluster.executor.requests import Request
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import ApplyResult, BeginAttempt, InstallState
from greedw_p2p.cluster.node.events import (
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
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import DataSetError, PeerError, WorkerError, with_hint
from greedw_p2p.ids import NO_STATE, ContentDigest, JobId, MemberId, StateDigest
from greedw_p2p.reduction.content import block_digest, blocks_of, combine_digests
from greedw_p2p.wire.messages import SoloLosses, StealingMessage

WORKER_LOST_REASON = "the worker of this node was lost"

log = get_logger()


class ActiveJob:
    """A job with a worker on this node. Receives its worker's reports."""

    def __init__(
        self, job: JobId, context: JobContext, cache: SnapshotCache, output: OutputBuffer
    ) -> None:
        self.id = job
        self.spec: JobSpec | None = None
        self.solo_progress: tuple[int, float] | None = None
        """The rounds that this node has trained in single-node mode, committed or not, and the loss
        of the last one. None while this node is not the solo trainer."""

        self.device = ""
        """Human-readable device of a PyTorch model; empty for other models."""

        self.rounding_signature = 0
        """Signature of the optimizer's floating-point rounding (``Replica.rounding_signature``)."""

        self.worker: Final = JobWorker(job, context, self)
        self._context = context
        self._cache = cache
        self._output = output
        self._recorder = context.data_plane.recorder
        self._tracer = JobTracer(self._recorder)
        self._executor = JobExecutor(job, context.me.node)
        self._events: deque[ev.Event] = deque()
        self._stealing: StealingDriver | None = None
        self._attempt: BeginAttempt | None = None
        self._snapshots = JobSnapshots()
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
        return self.worker.memory is not None and self.worker.memory.is_mapped

    @property
    def is_ready(self) -> bool:
        """Whether a running worker has opened the job."""
        return self._executor.worker is WorkerState.READY

    @property
    def progress(self) -> int:
        """Counter that grows with worker reports and while a computation is not yet overdue."""
        return self._executor.progress

    # -- start and stop ------------------------------------------------------------------------

    async def open(self, spec: JobSpec, *, initialise: bool) -> StateDigest | None:
        """Open the job in its running worker; see ``Worker.prepare``."""
        self.spec = spec
        state = await self.worker.prepare(spec, initialise=initialise)
        self._context.data_sets.offer(spec)
        self._notify_opened(spec)
        return state

    async def change_mode(self, spec: JobSpec, script_state: Path | None = None) -> StateDigest:
        """Open the job with new memory and a new executor, and return the state that it has."""
        local_spec = await self.worker.localize_spec(spec)
        await self.finish_snapshots()
        process = self.worker.process
        has_state = bool(self.state)
        if process is None or not self.is_ready:
            raise WorkerError(f"the worker of job {self.id} was lost before the job began")
        memory = self.worker.replace_memory()
        self._executor = JobExecutor(self.id, self._context.me.node)
        self._snapshots.clear()
        self.spec = spec
        state = await process.change_mode(local_spec, memory, script_state)
        self._notify_opened(spec)
        return state if has_state else NO_STATE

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
        await self.worker.stop()

    # -- events --------------------------------------------------------------------------------

    def begin_attempt(self, attempt: BeginAttempt) -> None:
        """Take part in an attempt."""
        if self.worker.memory is None:
            return  # the job is being stopped
        self._tracer.on_attempt_started(attempt)
        # Stop sending from the buffers that the worker is about to overwrite.
        self._context.data_plane.abort_running()
        self._close_share()
        self._stealing, self._attempt = None, attempt
        if attempt.kind is EntryKind.ROUND:
            self.solo_progress = None
        fixed_units = ceil(self.worker.memory.fixed_cost.units)
        self.dispatch(ev.AttemptStarted(attempt, fixed_units, self._context.throttle.percent))

    def handle_stealing_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Handle a work-stealing message from another participant."""
        if self._stealing is not None:
            self._stealing.handle_message(sender, message)

    def on_report(self, report: Report) -> None:
        """Handle a report from the worker."""
        if isinstance(report, StageReached):
            self.worker.reporter.on_stage(report.stage)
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
        results, worker = self._context.provisional_results, self.worker.process
        if isinstance(report, KeptStepReached):
            if worker is not None:
                results.on_kept_step(self.id, report, snapshot, worker.send)
        elif self.worker.memory is not None:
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
        worker, saved, loss = self.worker.process, NO_STATE, None
        if worker is not None:
            loss = worker.device_loss
            if worker.saved is not None:
                self._snapshots.hold(worker.saved)
                saved, worker.saved = worker.saved.state, None
        is_round_lost = loss is not None and loss.round_number is not None
        if loss is not None and is_round_lost:
            # Only the newest job can still be rolled back.
            losses = [*self.worker.device_losses, loss]
            self._context.device_losses.clear()
            self._context.device_losses[self.id] = losses
        self.solo_progress = None
        self._snapshots.cancel_publications()
        self.dispatch(ev.WorkerExited(reason, has_raised, is_round_lost, saved, diagnosis))

    def dispatch(self, event: ev.Event) -> None:
        """Pass an event to the state machine, after the effects of all earlier events."""
        if self.worker.memory is None:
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
        plane, worker = self._context.data_plane, self.worker.process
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
                    segment_finished_event(
                        self._context, effect, self.worker.require_memory().fixed_cost
                    )
                )
            case ShareTimed():
                self._report_timing(effect)
            case ev.OfferShare():
                self._stealing = StealingDriver(self._context, effect, self.worker.require_memory())
            case ev.CloseShare():
                self._close_share()
            case ev.FetchInto():
                self._fetch_task = self._replace_task(self._fetch_task, self._fetch_result(effect))
            case ev.FetchParameters():
                work = self._fetch_parameters(effect)
                self._repair_task = self._replace_task(self._repair_task, work)
            case ev.ReleaseResults(regions):
                plane.abort_running()  # an earlier round may still be sending its result
                self.worker.require_memory().release_results(regions)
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
                note, step_time = (
                    self.worker.machine_warning,
                    self.worker.require_memory().step_time,
                )
                self._context.post(
                    replace(effect, note=note, step_time=step_time, device=self.device)
                )
            case ResultFetched() | ResultNotFetched() | WorkerLost():
                self._context.post(effect)
            case _:
                self._send_request(effect)

    def _finish_share(self, share: ev.AddOwnMetrics) -> None:
        attempt = share.attempt
        report = build_round_report(self._context, share, self.worker.require_memory().fixed_cost)
        contributions = contributions_of(self._context.me, share)
        metrics = share.metrics.metric_sums
        self._context.data_plane.own_finished(
            attempt.index, attempt.ballot, contributions, metrics, report, attempt.links
        )

    def _report_timing(self, timed: ShareTimed) -> None:
        report = timing_report(
            self._context.me.node, timed, self.worker.require_memory().fixed_cost
        )
        log.info("share timed", job=self.id, samples=timed.units, seconds=timed.compute_us / 1e6)
        self._context.post(WorkerTimed(self.id, report, timed.elapsed_us))

    def _send_request(self, request: Request) -> None:
        worker = self.worker.process
        if worker is None:
            return  # the job is being stopped
        if self._recorder.is_recording:
            self._tracer.on_request(request)
        worker.send(request, self._snapshots.attachment_of(request))

    def _join_all_reduce(self, effect: ev.JoinAttempt) -> None:
        """Join the all-reduce, using this job's shared memory as its buffers."""
        context, memory = self._context, self.worker.require_memory()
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
                target = bytes_of(self.worker.require_memory().results[effect.region])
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
        return bytes_of(self.worker.require_memory().results[region]).toreadonly()

    async def _install(self, request: InstallState) -> None:
        source = request.state, request.holder
        try:
            snapshot, elapsed_us = await obtain_state(self._context, self._cache, *source)
            self.commit_state(snapshot)
        except (PeerError, WorkerError) as error:
            self._context.post(StateNotInstalled(self.id, *source, str(error)))
        else:
            self._context.post(StateInstalled(self.id, request.state, elapsed_us))

    def commit_state(self, snapshot: Snapshot) -> None:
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

    def _notify_opened(self, spec: JobSpec) -> None:
        process = self.worker.process
        if process is None:
            raise WorkerError(f"the worker of job {self.id} was lost before the job began")
        self.worker.complete_timing(spec)
        memory = self.worker.require_memory()
        self.device = process.device
        self.rounding_signature = process.rounding_signature
        properties = memory.step_time.step_us, self.rounding_signature
        self.dispatch(ev.Opened(spec, len(memory.results), *properties))

    async def _restart_worker(self) -> None:
        """Start a replacement worker on the same shared memory."""
        assert self.spec is not None, "the job was open"
        try:
            await self.worker.restart(self.spec)
        except DataSetError as error:
            self.dispatch(
                ev.WorkerExited(
                    refusal_reason(error), is_permanent=True, diagnosis=Diagnosis.of(error)
                )
            )
            if self.worker.process is not None:  # it has refused the job, but still holds the model
                await self.worker.process.stop()
        except WorkerError as error:
            has_raised = self.worker.process is not None and self.worker.process.has_raised
            self.dispatch(
                ev.WorkerExited(refusal_reason(error), has_raised, diagnosis=Diagnosis.of(error))
            )
        else:
            self._notify_opened(self.spec)

    # -- internals ------------------------------------------------------------------------------

    def _replace_task(
        self, previous: asyncio.Task[None] | None, work: Coroutine[Any, Any, None]
    ) -> asyncio.Task[None]:
        """Cancel the task ``previous``, if any, and start ``work`` in its place."""
        if previous is not None:
            previous.cancel()
        return self._tasks.start(work, f"transfer for {self.id}")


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
