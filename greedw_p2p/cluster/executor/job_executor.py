"""The executor of one job on one node: a state machine that holds no data itself.

Rules:

1. This package makes every decision about which *region* (a gradient or result buffer in the job's
   shared memory) is written, read or retained, and which snapshots are held. ``committed_state.py``
   manages the state, ``attempt_executor.py`` and ``results.py`` the regions, and
   ``request_queue.py`` the requests to the worker. The caller (the daemon or the simulator)
   performs the effects in order, before the next event.
2. Unanswered requests that still matter are reissued to a replacement worker. A worker whose job
   code raised an exception is not replaced, because the replacement would raise it too.
3. A lost or stalled worker is reported to the node immediately, so that the other members can
   continue without it. Its recovery is reported once the committed state is complete, or with an
   empty digest if the state was lost.
4. The caller stores a snapshot before it passes on the event that announces it, and attaches it to
   ``Adopt``. It drops the snapshots that are not in ``snapshots_in_use`` once no event is queued.
"""

from typing import Final

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.attempt_executor import AttemptExecutor
from greedw_p2p.cluster.executor.committed_state import CommittedState
from greedw_p2p.cluster.executor.reports import (
    Applied,
    BucketReady,
    Computed,
    Report,
    SegmentTrained,
    ShareTimed,
    SnapshotSaved,
    Stage,
    StageReached,
)
from greedw_p2p.cluster.executor.request_queue import WorkerQueue
from greedw_p2p.cluster.executor.request_queue import WorkerState as WorkerState
from greedw_p2p.cluster.executor.requests import FinishSegment, TimeShare
from greedw_p2p.cluster.executor.results import ResultRing
from greedw_p2p.cluster.node.effects import (
    ApplyResult,
    CommitResult,
    EndSegment,
    FetchResult,
    LoadJob,
    TimeWorker,
)
from greedw_p2p.cluster.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    WorkerFailed,
    WorkerLost,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import NO_STATE, JobId, NodeId, StateDigest

RESTARTS_MAX: Final = 3
"""Maximum number of worker restarts per job, not counting those after a lost device."""


class JobExecutor:
    """The executor of one job; ``me`` is this node."""

    def __init__(self, job: JobId, me: NodeId, restarts_max: int = RESTARTS_MAX) -> None:
        self._job: Final = job
        self._restarts_left = restarts_max
        self._restarts = 0
        self._spec: JobSpec | None = None
        self._queue: Final = WorkerQueue()
        self._rounding_signature = 0
        self._state: Final = CommittedState(job, self._queue)
        self._attempts: Final = AttemptExecutor(me, self._queue, self._state)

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
    def state(self) -> StateDigest | None:
        """The digest of the committed state, or of its predecessor while a result is being applied.

        It is None until the job's initial state is loaded, and empty while the state is lost.
        """
        return self._state.digest

    @property
    def snapshots_in_use(self) -> frozenset[StateDigest]:
        """The snapshots that the caller must hold."""
        return self._attempts.snapshots

    def region_of(self, digest: bytes) -> int | None:
        """Return the region that holds a complete result, or None."""
        return self._attempts.results.find(digest)

    # -- events ---------------------------------------------------------------------------------

    def handle(self, event: ev.Event) -> list[ev.Effect]:
        """Handle one event and return the effects that the caller must perform, in order."""
        out = self._queue.out = []
        attempts = self._attempts
        match event:
            case (
                BucketReady()
                | Computed()
                | ShareTimed()
                | Applied()
                | SnapshotSaved()
                | StageReached()
                | SegmentTrained()
            ):
                self._on_report(event)
            case ev.AttemptStarted():
                attempts.begin(event)
            case AttemptFinished():
                attempts.on_attempt_finished(event)
            case ApplyResult():
                if not attempts.accept(event):
                    self._fail(
                        "the accepted result is not in the job's memory, so it cannot be applied"
                    )
            case CommitResult(entry_id):
                attempts.commit(entry_id)
            case ev.ShareClosed(runs):
                attempts.close_share(runs)
            case ev.TimePassed(elapsed_us):
                self._tick(elapsed_us)
            case FetchResult():
                attempts.fetch(event)
            case ResultFetched() | ResultNotFetched():
                attempts.on_fetch_finished(event)
            case ev.StateReceived(state):
                self._state.adopt(state)
            case ev.SnapshotWanted():
                self._state.on_snapshot_wanted()
            case ev.ParametersFetched(entry_id):
                self._state.on_parameters_fetched(entry_id)
            case ev.Opened():
                self._open(event)
            case ev.Loaded(state):
                self._state.on_loaded(state, self._spec.first_round if self._spec else 0)
            case LoadJob():
                self._report_loaded()
            case EndSegment():
                if self._queue.has_worker:  # a replacement worker has no segment to end
                    self._queue.submit(FinishSegment())
            case TimeWorker():
                self._time(event)
            case ev.WorkerExited():
                self._on_worker_exited(event)
        return out

    # -- the worker -----------------------------------------------------------------------------

    def _on_report(self, report: Report) -> None:
        """Handle a report from the worker."""
        queue = self._queue
        stage = report.stage if isinstance(report, StageReached) else None
        if stage is Stage.COMPILING:
            queue.watchdog.on_compilation()
            return
        extra_units = self._spec.held_out if self._spec and stage is Stage.SCORING else 0
        queue.watchdog.on_message(
            reports_progress=stage is Stage.COMPUTING,
            is_loading=stage in {Stage.LOADING, Stage.IMPORTING, Stage.CHECKING, Stage.WAITING},
            extra_units=extra_units,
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
            case ShareTimed(elapsed_us=elapsed_us):
                queue.on_reply()
                if elapsed_us:
                    queue.out.append(report)
            case Applied(state=state):
                self._state.on_applied(queue.on_reply(), state)
            case SnapshotSaved(error=error):
                if not self._state.on_saved(queue.on_reply(), report):
                    self._fail(f"it cannot save the snapshot that single-node mode needs: {error}")
                    return
            case StageReached():
                pass  # only a liveness signal
        if was_silent or (queue.state is WorkerState.BEHIND and not self._state.is_pending):
            self._on_worker_available()

    def _time(self, request: TimeWorker) -> None:
        """Ask for a timing, unless the worker is absent or has other samples to compute."""
        queue = self._queue
        if self._spec is not None and queue.state is WorkerState.READY and not queue.has_samples:
            queue.submit(TimeShare(request.duration_us), request, self._spec.round_samples)

    def _tick(self, elapsed_us: int) -> None:
        """Advance the watchdog: report a stalled worker to the node, and kill a hung one.

        The requests to a stalled worker remain outstanding.
        """
        queue, watchdog = self._queue, self._queue.watchdog
        if not queue.has_worker:
            return
        if self._state.awaits_parameters:
            watchdog.progress += 1  # the fetch has its own timeout
        is_hung = watchdog.tick(elapsed_us)
        silent_s, allowed_s = watchdog.silent_us / 1e6, watchdog.hang_timeout_us / 1e6
        if is_hung:
            reason = f"it did not respond for {silent_s:.0f} s; the limit is {allowed_s:.0f} s"
            queue.out.append(ev.EndWorker(reason))
        elif watchdog.is_stalled and queue.state is not WorkerState.SILENT:
            queue.state = WorkerState.SILENT
            reason = (
                f"the worker process has not responded for {silent_s:.0f} s; it will "
                f"be restarted after {allowed_s:.0f} s"
            )
            queue.out.append(WorkerLost(self._job, reason))
            self._attempts.abort_share()

    def _open(self, event: ev.Opened) -> None:
        """Start using a worker that has opened the job."""
        if self._spec is None:
            self._spec = event.spec
            self._attempts.results = ResultRing(event.results)
            if event.spec.allows_solo:
                self._queue.watchdog.calibrate(event.spec.round_samples, event.round_us)
        self._queue.state = WorkerState.READY
        self._rounding_signature = event.rounding_signature
        self._state.on_worker_ready()
        self._on_worker_available()

    def _on_worker_available(self) -> None:
        """Mark the worker as available, and report it once the committed state is complete."""
        is_pending = self._state.is_pending
        self._queue.state = WorkerState.BEHIND if is_pending else WorkerState.READY
        self._report_loaded()

    def _report_loaded(self) -> None:
        state = self._state.digest
        if self._queue.state is WorkerState.READY and state is not None:
            assert self._spec is not None, "a worker has opened the job"
            self._queue.out.append(
                JobLoaded(self._spec, state, rounding_signature=self._rounding_signature)
            )

    def _on_worker_exited(self, event: ev.WorkerExited) -> None:
        """Handle a worker's exit: restart it, unless the restart limit is reached."""
        queue, had_worker, reason = self._queue, self._queue.has_worker, event.reason
        if self._spec is None or queue.state is WorkerState.FAILED:
            return  # the code that opens the job handles the error, or the job has already failed
        if event.is_permanent:
            self._fail(reason, event.saved, event.diagnosis)
        elif not self._restarts_left and not event.is_device_lost:
            restart_note = f"\nthe worker has already been restarted {self._restarts} times"
            self._fail(
                reason + restart_note if had_worker else reason, event.saved, event.diagnosis
            )
        else:
            self._discard_worker(WorkerState.ABSENT, event.saved)
            self._restarts_left -= not event.is_device_lost
            self._restarts += 1
            if had_worker:
                queue.out.append(WorkerLost(self._job, event.diagnosis.locate(reason)))
                self._attempts.abort_share()
            queue.out.append(ev.StartWorker())

    def _fail(
        self, reason: str, saved: StateDigest = NO_STATE, diagnosis: Diagnosis = NO_DIAGNOSIS
    ) -> None:
        """Fail the job on this node; its results and snapshots remain readable."""
        if self._queue.state is not WorkerState.FAILED:
            self._discard_worker(WorkerState.FAILED, saved)
            self._queue.out.append(WorkerFailed(self._job, reason, diagnosis))
            self._attempts.abort_share()

    def _discard_worker(self, successor: WorkerState, saved: StateDigest) -> None:
        """Discard the worker's requests and its live state."""
        self._queue.reset()
        self._queue.state = successor
        self._state.on_worker_lost(saved, is_permanent=successor is WorkerState.FAILED)
        self._attempts.on_worker_lost()
