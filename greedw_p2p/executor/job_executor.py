"""The executor of one job on one node: a state machine that holds no data itself.

Rules:

1. This package makes every decision about which region of the job's memory is written, read or
   retained. ``state_copies.py`` manages the state copies, ``attempt_executor.py`` and
   ``results.py`` the other regions, and ``request_queue.py`` the requests to the worker. The caller
   (the daemon or the simulator) performs the effects in order, before the next event.
2. Unanswered requests that still matter are reissued to a replacement worker. A worker whose job
   code raised an exception is not replaced, because the replacement would raise it too.
3. A lost or stalled worker is reported to the node immediately, so that the other members can
   continue without it. Its recovery is reported once the committed state is complete.
"""

from typing import Final

from greedw_p2p.executor import events as ev
from greedw_p2p.executor.attempt_executor import AttemptExecutor
from greedw_p2p.executor.reports import (
    Applied,
    BucketReady,
    Computed,
    Report,
    SegmentTrained,
    SpeculationReport,
    Stage,
    StageReached,
    StateDigested,
)
from greedw_p2p.executor.request_queue import WorkerQueue
from greedw_p2p.executor.request_queue import WorkerState as WorkerState
from greedw_p2p.executor.requests import FinishSegment
from greedw_p2p.executor.results import ResultRing
from greedw_p2p.executor.state_copies import StateCopies
from greedw_p2p.ids import JobId, NodeId, StateDigest
from greedw_p2p.jobs.registry import allows_solo
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import (
    ApplyResult,
    EndSegment,
    FetchResult,
    FlipState,
    LoadJob,
)
from greedw_p2p.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
    WorkerFailed,
    WorkerLost,
)

RESTARTS_MAX: Final = 3
"""Maximum number of worker restarts per job."""


class JobExecutor:
    """The executor of one job; ``me`` is this node."""

    def __init__(self, job: JobId, me: NodeId, restarts_max: int = RESTARTS_MAX) -> None:
        self._job: Final = job
        self._restarts_left = restarts_max
        self._restarts = 0
        self._spec: JobSpec | None = None
        self._queue: Final = WorkerQueue()
        self._copies: Final = StateCopies(self._queue)
        self._attempts: Final = AttemptExecutor(me, self._queue, self._copies)

    # -- queries --------------------------------------------------------------------------------

    @property
    def worker(self) -> WorkerState:
        """The worker's availability."""
        return self._queue.state

    @property
    def progress(self) -> int:
        """A counter that grows with the worker's reports and computing time, until it stalls."""
        return self._queue.watchdog.progress

    @property
    def copy(self) -> int:
        """The index of the committed copy of the state."""
        return self._copies.committed

    @property
    def state(self) -> StateDigest | None:
        """The digest of the committed copy; None until the job's initial state is loaded."""
        return self._copies.state

    @property
    def own_vector(self) -> int:
        """The index of the vector that holds this node's partial sum."""
        return self._attempts.own_vector

    @property
    def pending_region(self) -> int | None:
        """The region of the result that is still being applied to yield the committed state."""
        return self._copies.applied_region if self._copies.is_state_pending else None

    def region_of(self, digest: bytes) -> int | None:
        """Return the region that holds a complete result, or None."""
        return self._attempts.results.find(digest)

    def holds_state(self, region: int) -> bool:
        """Return whether the result in a region is the state after a solo segment."""
        return self._attempts.results.holds_state(region)

    # -- events ---------------------------------------------------------------------------------

    def handle(self, event: ev.Event) -> list[ev.Effect]:
        """Handle one event and return the effects that the caller must perform, in order."""
        out = self._queue.out = []
        attempts, copies = self._attempts, self._copies
        match event:
            case (
                BucketReady()
                | Computed()
                | Applied()
                | StateDigested()
                | StageReached()
                | SegmentTrained()
                | SpeculationReport()
            ):
                self._on_report(event)
            case ev.ResultBucket(bucket):
                attempts.on_result_bucket(bucket)
            case ev.AttemptStarted():
                attempts.begin(event)
            case AttemptFinished():
                attempts.on_attempt_finished(event)
            case ApplyResult():
                self._apply(event)
            case FlipState(entry_id):
                if copies.flip(entry_id):
                    attempts.commit()
            case ev.ShareClosed(runs):
                attempts.close_share(runs)
            case ev.TimePassed(elapsed_us):
                self._tick(elapsed_us)
            case FetchResult():
                attempts.fetch(event)
            case ResultFetched() | ResultNotFetched():
                attempts.on_fetch_finished(event)
            case ev.ReadStarted(copy):
                copies.pin(copy)
            case ev.ReadEnded(copy):
                copies.unpin(copy)
            case ev.StateReceived(state):
                copies.install(state)
            case ev.CopyWritten(state):
                copies.on_written(state)
            case ev.SpeculationSkipped(ticket):
                attempts.discard_speculation(ticket)
            case ev.Opened():
                self._open(event)
            case ev.Loaded(state):
                copies.state = state
            case LoadJob():
                self._report_loaded()
            case EndSegment():
                if self._queue.has_worker:  # a replacement worker has no segment to end
                    self._queue.submit(FinishSegment())
            case ev.WorkerExited(reason, is_permanent):
                self._on_worker_exited(reason, is_permanent=is_permanent)
        return out

    def _apply(self, effect: ApplyResult) -> None:
        """Ask the worker to compute the state after an entry into the spare copy."""
        results = self._attempts.results
        region = results.find(effect.digest)
        if region is None:
            self._fail("the accepted result is not in the job's memory, so it cannot be applied")
            return
        results.accept(effect.digest)
        self._copies.apply(effect, region, *self._attempts.speculation_for(effect.digest))

    # -- the worker -----------------------------------------------------------------------------

    def _on_report(self, report: Report) -> None:
        """Handle a report from the worker."""
        queue = self._queue
        stage = report.stage if isinstance(report, StageReached) else None
        extra_units = self._spec.held_out if self._spec and stage is Stage.SCORING else 0
        queue.watchdog.on_message(
            reports_progress=stage is Stage.COMPUTING, extra_units=extra_units
        )
        if not queue.has_worker:
            return
        was_silent = queue.state is WorkerState.SILENT
        match report:
            case BucketReady(bucket=bucket):
                self._attempts.on_bucket_ready(bucket)
            case Computed(compute_us=compute_us):
                self._attempts.on_computed(queue.on_reply(compute_us), report)
            case SegmentTrained(rounds=rounds, compute_us=compute_us):
                context = queue.on_reply(compute_us // max(rounds, 1))
                self._attempts.on_segment_finished(context, report)
            case Applied(entry_id, state):
                if self._copies.on_applied(queue.on_reply(), state):
                    queue.out.append(StateApplied(entry_id, state))
            case StateDigested():
                self._copies.on_drained(queue.on_reply())
            case StageReached() | SpeculationReport():
                pass  # only a liveness signal
        if was_silent or (queue.state is WorkerState.BEHIND and not self._copies.is_state_pending):
            self._on_worker_available()

    def _tick(self, elapsed_us: int) -> None:
        """Advance the watchdog: report a stalled worker to the node, and kill a hung one.

        The requests to a stalled worker remain outstanding.
        """
        queue, watchdog = self._queue, self._queue.watchdog
        if not queue.has_worker:
            return
        is_hung = watchdog.tick(elapsed_us)
        silent_s, allowed_s = watchdog.silent_us / 1e6, watchdog.hang_timeout_us / 1e6
        if is_hung:
            reason = f"it did not respond for {silent_s:.0f} s; the limit is {allowed_s:.0f} s"
            queue.out.append(ev.EndWorker(reason))
        elif watchdog.is_stalled and queue.state is not WorkerState.SILENT:
            queue.state = WorkerState.SILENT
            reason = (
                f"the worker of job {self._job} has not responded for {silent_s:.0f} s; it will "
                f"be restarted after {allowed_s:.0f} s"
            )
            queue.out.append(WorkerLost(self._job, reason))
            self._attempts.abort_share()

    def _open(self, event: ev.Opened) -> None:
        """Start using a worker that has opened the job."""
        if self._spec is None:
            self._spec = event.spec
            self._attempts.results = ResultRing(event.results)
            self._attempts.can_speculate = event.can_speculate
            if allows_solo(event.spec):
                self._queue.watchdog.calibrate(
                    min(event.spec.batch, event.spec.samples), event.round_us
                )
        self._queue.state = WorkerState.READY
        self._copies.on_worker_ready(event.copy)
        self._on_worker_available()

    def _on_worker_available(self) -> None:
        """Mark the worker as available, and report it once the committed state is complete."""
        is_pending = self._copies.is_state_pending
        self._queue.state = WorkerState.BEHIND if is_pending else WorkerState.READY
        self._report_loaded()

    def _report_loaded(self) -> None:
        state = self._copies.state
        if self._queue.state is WorkerState.READY and state is not None:
            assert self._spec is not None, "a worker has opened the job"
            self._queue.out.append(JobLoaded(self._spec, state))

    def _on_worker_exited(self, reason: str, *, is_permanent: bool) -> None:
        """Handle a worker's exit: restart it, unless the restart limit is reached."""
        queue, had_worker = self._queue, self._queue.has_worker
        if self._spec is None or queue.state is WorkerState.FAILED:
            return  # the code that opens the job handles the error, or the job has already failed
        queue.reset()
        self._copies.on_worker_lost()
        self._attempts.on_worker_lost()
        if is_permanent:
            self._fail(reason)
        elif not self._restarts_left:
            restart_note = f"\nthe worker has already been restarted {self._restarts} times"
            self._fail(reason + restart_note if had_worker else reason)
        else:
            queue.state = WorkerState.ABSENT
            self._restarts_left -= 1
            self._restarts += 1
            if had_worker:
                queue.out.append(WorkerLost(self._job, reason))
                self._attempts.abort_share()
            queue.out.append(ev.StartWorker())

    def _fail(self, reason: str) -> None:
        """Fail the job on this node; its memory remains readable."""
        if self._queue.state is not WorkerState.FAILED:
            self._queue.state = WorkerState.FAILED
            self._queue.out.append(WorkerFailed(self._job, reason))
            self._attempts.abort_share()
