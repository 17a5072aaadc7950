"""The executor of one job on one node: a state machine that holds no data itself.

Rules:

1. This package makes every decision about which region of the job's memory is written, read or
   retained. ``copies.py`` manages the state copies, ``sums.py`` and ``results.py`` the other
   regions, and ``line.py`` the requests to the worker. The shell executes the effects in order,
   before the next event.
2. Unanswered requests that still matter are reissued to a replacement worker. A worker whose job
   code raised an exception is not replaced, because the replacement would raise it too.
3. A lost or stalled worker is reported to the node immediately, so that the other members can
   continue without it. Its recovery is reported once the committed state is complete.
"""

from typing import Final

from greedw_p2p.ids import JobId, NodeId, StateDigest
from greedw_p2p.jobs.registry import may_train_alone
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import (
    ApplyResult,
    EndStretch,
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
from greedw_p2p.work import events as ev
from greedw_p2p.work.copies import StateCopies
from greedw_p2p.work.line import WorkerLine
from greedw_p2p.work.line import WorkerState as WorkerState
from greedw_p2p.work.requests import (
    Applied,
    BucketReady,
    Computed,
    HandOver,
    Report,
    Stage,
    StageReached,
    StateDigested,
    TrainedAlone,
    WorkedEarly,
)
from greedw_p2p.work.results import ResultRing
from greedw_p2p.work.sums import JobSums

REVIVALS_MAX: Final = 3
"""Maximum number of worker restarts per job."""


class JobWork:
    """The executor of one job; ``me`` is this node."""

    def __init__(self, job: JobId, me: NodeId, revivals_max: int = REVIVALS_MAX) -> None:
        self._job: Final = job
        self._revivals_left = revivals_max
        self._revivals = 0
        self._spec: JobSpec | None = None
        self._line: Final = WorkerLine()
        self._copies: Final = StateCopies(self._line)
        self._sums: Final = JobSums(me, self._line, self._copies)

    # -- queries --------------------------------------------------------------------------------

    @property
    def worker(self) -> WorkerState:
        """The worker's availability."""
        return self._line.state

    @property
    def progress(self) -> int:
        """A counter that grows with the worker's reports and while it computes on time."""
        return self._line.watch.progress

    @property
    def copy(self) -> int:
        """The index of the committed copy of the state."""
        return self._copies.committed

    @property
    def state(self) -> StateDigest | None:
        """The digest of the committed copy; None until the job's initial state is loaded."""
        return self._copies.state

    @property
    def own(self) -> int:
        """The index of the vector that holds this node's partial sum."""
        return self._sums.own

    @property
    def due_region(self) -> int | None:
        """The region of the result that is still being applied to yield the committed state."""
        return self._copies.applied_region if self._copies.owes_state else None

    def region_of(self, digest: bytes) -> int | None:
        """Return the region that holds a complete result, or None."""
        return self._sums.results.find(digest)

    def holds_state(self, region: int) -> bool:
        """Return whether the result in a region is the state after a solo segment."""
        return self._sums.results.holds_state(region)

    # -- events ---------------------------------------------------------------------------------

    def handle(self, event: ev.Event) -> list[ev.Effect]:
        """Apply one event and return what the shell must do, in order."""
        out = self._line.out = []
        sums, copies = self._sums, self._copies
        match event:
            case (
                BucketReady()
                | Computed()
                | Applied()
                | StateDigested()
                | StageReached()
                | TrainedAlone()
                | WorkedEarly()
            ):
                self._hear(event)
            case ev.ResultBucket(bucket):
                sums.result_arrived(bucket)
            case ev.AttemptBegan():
                sums.begin(event)
            case AttemptFinished():
                sums.finished(event)
            case ApplyResult():
                self._apply(event)
            case FlipState(entry_id):
                if copies.flip(entry_id):
                    sums.commit()
            case ev.ShareClosed(runs):
                sums.close_share(runs)
            case ev.TimePassed(elapsed_us):
                self._tick(elapsed_us)
            case FetchResult():
                sums.fetch(event)
            case ResultFetched() | ResultNotFetched():
                sums.fetched(event)
            case ev.ReadBegan(copy):
                copies.read(copy)
            case ev.ReadEnded(copy):
                copies.unread(copy)
            case ev.StateBrought(state):
                copies.bring(state)
            case ev.CopyWritten(state):
                copies.written(state)
            case ev.Crowded(ticket):
                sums.not_begun(ticket)
            case ev.Opened():
                self._open(event)
            case ev.Loaded(state):
                copies.state = state
            case LoadJob():
                self._tell_loaded()
            case EndStretch():
                if self._line.is_there:  # a replacement worker has no segment to end
                    self._line.ask(HandOver())
            case ev.WorkerGone(reason, for_good):
                self._lose_worker(reason, for_good=for_good)
        return out

    def _apply(self, order: ApplyResult) -> None:
        """Ask the worker to compute the state after an entry into the spare copy."""
        results = self._sums.results
        region = results.find(order.digest)
        if region is None:
            self._fail("the accepted result is not in the job's memory, so it cannot be applied")
            return
        results.accept(order.digest)
        self._copies.apply(order, region, *self._sums.early_on(order.digest))

    # -- the worker -----------------------------------------------------------------------------

    def _hear(self, report: Report) -> None:
        """Handle a report from the worker."""
        line = self._line
        stage = report.stage if isinstance(report, StageReached) else None
        unasked = self._spec.held_out if self._spec and stage is Stage.SCORING else 0
        line.watch.heard(in_steps=stage is Stage.COMPUTING, unasked_units=unasked)
        if not line.is_there:
            return
        was_silent = line.state is WorkerState.SILENT
        match report:
            case BucketReady(bucket=bucket):
                self._sums.bucket_ready(bucket)
            case Computed(compute_us=compute_us):
                self._sums.computed(line.answered(compute_us), report)
            case TrainedAlone(rounds=rounds, compute_us=compute_us):
                due = line.answered(compute_us // max(rounds, 1))
                self._sums.trained_alone(due, report)
            case Applied(entry_id, state):
                if self._copies.applied(line.answered(), state):
                    line.out.append(StateApplied(entry_id, state))
            case StateDigested():
                self._copies.settled(line.answered())
            case StageReached() | WorkedEarly():
                pass  # only a liveness signal
        if was_silent or (line.state is WorkerState.BEHIND and not self._copies.owes_state):
            self._come_back()

    def _tick(self, elapsed_us: int) -> None:
        """Advance the watchdog: report a stalled worker to the node, and kill a hung one.

        The requests to a stalled worker remain outstanding.
        """
        line, watch = self._line, self._line.watch
        if not line.is_there:
            return
        hangs = watch.tick(elapsed_us)
        silent_s, allowed_s = watch.silent_us / 1e6, watch.allowance_us / 1e6
        if hangs:
            told = f"it did not respond for {silent_s:.0f} s; the limit is {allowed_s:.0f} s"
            line.out.append(ev.EndWorker(told))
        elif watch.stands_still and line.state is not WorkerState.SILENT:
            line.state = WorkerState.SILENT
            told = (
                f"the worker of job {self._job} has not responded for {silent_s:.0f} s; it will "
                f"be restarted after {allowed_s:.0f} s"
            )
            line.out.append(WorkerLost(self._job, told))
            self._sums.lose_share()

    def _open(self, event: ev.Opened) -> None:
        """Start using a worker that has opened the job."""
        if self._spec is None:
            self._spec = event.spec
            self._sums.results = ResultRing(event.results)
            self._sums.begins_early = event.begins_early
            if may_train_alone(event.spec):
                self._line.watch.timed(min(event.spec.batch, event.spec.samples), event.round_us)
        self._line.state = WorkerState.ABLE
        self._copies.worker_back(event.copy)
        self._come_back()

    def _come_back(self) -> None:
        """Mark the worker as available, and report it once the committed state is complete."""
        owes = self._copies.owes_state
        self._line.state = WorkerState.BEHIND if owes else WorkerState.ABLE
        self._tell_loaded()

    def _tell_loaded(self) -> None:
        state = self._copies.state
        if self._line.state is WorkerState.ABLE and state is not None:
            assert self._spec is not None, "a worker has opened the job"
            self._line.out.append(JobLoaded(self._spec, state))

    def _lose_worker(self, reason: str, *, for_good: bool) -> None:
        """Handle a worker's exit: restart it, unless the restart limit is reached."""
        line, was_there = self._line, self._line.is_there
        if self._spec is None or line.state is WorkerState.FAILED:
            return  # the opener of the job gets the error, or the job has already failed
        line.forget()
        self._copies.worker_gone()
        self._sums.worker_gone()
        if for_good:
            self._fail(reason)
        elif not self._revivals_left:
            again = f"\nthe worker has already been restarted {self._revivals} times"
            self._fail(reason + again if was_there else reason)
        else:
            line.state = WorkerState.AWAY
            self._revivals_left -= 1
            self._revivals += 1
            if was_there:
                line.out.append(WorkerLost(self._job, reason))
                self._sums.lose_share()
            line.out.append(ev.StartWorker())

    def _fail(self, reason: str) -> None:
        """Fail the job on this node; its memory remains readable."""
        if self._line.state is not WorkerState.FAILED:
            self._line.state = WorkerState.FAILED
            self._line.out.append(WorkerFailed(self._job, reason))
            self._sums.lose_share()
