"""A job's work at one node, as a state machine that holds no bytes.

Rules
-----

1. Whatever decides which region of the job's memory is written, read or kept is in this package:
   ``copies`` has those of the state, ``sums`` and ``results`` the others, ``line`` what is asked of
   the worker. The shell carries effects out in order, each before the next event.
2. What a worker was asked for and owes is asked of the next one, as far as it matters. One whose
   code has raised is not replaced, for another one would raise as well.
3. The node hears of a worker that is lost, or stands still, at once, for others go on without it.
   It hears that one is back when the committed state is whole.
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
"""Workers that are started in place of lost ones, for each job."""


class JobWork:
    """One job's work; ``me`` is this node."""

    def __init__(self, job: JobId, me: NodeId, revivals_max: int = REVIVALS_MAX) -> None:
        self._job: Final = job
        self._revivals_left = revivals_max
        self._revivals = 0
        self._spec: JobSpec | None = None
        self._line: Final = WorkerLine()
        self._copies: Final = StateCopies(self._line)
        self._sums: Final = JobSums(me, self._line, self._copies)

    # -- how it is ------------------------------------------------------------------------------

    @property
    def worker(self) -> WorkerState:
        """How it is with the worker."""
        return self._line.state

    @property
    def progress(self) -> int:
        """Grows with what workers report, and while they compute no longer than they may."""
        return self._line.watch.progress

    @property
    def copy(self) -> int:
        """The number of the committed copy of the state."""
        return self._copies.committed

    @property
    def state(self) -> StateDigest | None:
        """The digest of that copy; None until the job's first state is here."""
        return self._copies.state

    @property
    def own(self) -> int:
        """The number of the vector that holds this node's share."""
        return self._sums.own

    @property
    def due_region(self) -> int | None:
        """The result that leads to the committed state, while that is still computed."""
        return self._copies.applied_region if self._copies.owes_state else None

    def region_of(self, digest: bytes) -> int | None:
        """Return the region that holds a result whole, None if none does."""
        return self._sums.results.find(digest)

    def holds_state(self, region: int) -> bool:
        """Tell whether the result in a region is a state that one node has trained alone."""
        return self._sums.results.holds_state(region)

    # -- what happens ---------------------------------------------------------------------------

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
        """Have the state after an entry computed into the other copy."""
        results = self._sums.results
        region = results.find(order.digest)
        if region is None:
            self._fail("the bytes to be applied are not those of the accepted result")
            return
        results.accept(order.digest)
        self._copies.apply(order, region, *self._sums.early_on(order.digest))

    # -- the worker -----------------------------------------------------------------------------

    def _hear(self, report: Report) -> None:
        """Take what the worker reports."""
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
                pass  # a sign of life
        if was_silent or (line.state is WorkerState.BEHIND and not self._copies.owes_state):
            self._come_back()

    def _tick(self, elapsed_us: int) -> None:
        """Let time pass: others need not wait for a worker that stands still; one that hangs ends.

        What it was asked for stays asked for.
        """
        line, watch = self._line, self._line.watch
        if not line.is_there:
            return
        hangs = watch.tick(elapsed_us)
        silent_s, allowed_s = watch.silent_us / 1e6, watch.allowance_us / 1e6
        if hangs:
            told = f"it gave no answer for {silent_s:.0f} s; it may take {allowed_s:.0f} s"
            line.out.append(ev.EndWorker(told))
        elif watch.stands_still and line.state is not WorkerState.SILENT:
            line.state = WorkerState.SILENT
            told = (
                f"worker of job {self._job} has given no answer for {silent_s:.0f} s; after "
                f"{allowed_s:.0f} s it is ended and another one started"
            )
            line.out.append(WorkerLost(self._job, told))
            self._sums.lose_share()

    def _open(self, event: ev.Opened) -> None:
        """Go on with a worker that has the job."""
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
        """Tell that the worker is there again, as soon as the committed state is whole."""
        owes = self._copies.owes_state
        self._line.state = WorkerState.BEHIND if owes else WorkerState.ABLE
        self._tell_loaded()

    def _tell_loaded(self) -> None:
        state = self._copies.state
        if self._line.state is WorkerState.ABLE and state is not None:
            assert self._spec is not None, "a worker has opened it"
            self._line.out.append(JobLoaded(self._spec, state))

    def _lose_worker(self, reason: str, *, for_good: bool) -> None:
        """Have another one started, unless that was done too often."""
        line, was_there = self._line, self._line.is_there
        if self._spec is None or line.state is WorkerState.FAILED:
            return  # whoever opens the job hears of it, or nobody counts on it any more
        line.forget()
        self._copies.worker_gone()
        self._sums.worker_gone()
        if for_good:
            self._fail(reason)
        elif not self._revivals_left:
            again = f"\nit was started again {self._revivals} times already"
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
        """Give the job up on this node; what is in its memory can still be read."""
        if self._line.state is not WorkerState.FAILED:
            self._line.state = WorkerState.FAILED
            self._line.out.append(WorkerFailed(self._job, reason))
            self._sums.lose_share()
