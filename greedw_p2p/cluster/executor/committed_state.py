"""The committed state of a job: its digest, its snapshot, and the result that is being applied.

Rules:

1. The worker owns the only live state, and changes it only after a commit. It applies a round's
   result in place, and adopts a solo segment's snapshot. No result is applied to an incomplete
   state.
2. Solo training overwrites the live state, so a snapshot of the committed state is saved first.
3. A replacement worker adopts the snapshot of the committed state, or that of its predecessor and
   then applies the pending result. Without such a snapshot the state is lost, and nothing is
   computed until another snapshot replaces it.
4. If this node's optimizer rounds differently (``parameter_repair.py``), a result is applied only
   once the fetch of the reference member's parameters has ended. All later requests wait too.
5. A job without state, whose digest is empty, needs no snapshot.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.executor.events import FetchParameters, SnapshotSettled
from greedw_p2p.cluster.executor.reports import SnapshotSaved
from greedw_p2p.cluster.executor.request_queue import WorkerQueue
from greedw_p2p.cluster.executor.requests import Adopt, Apply, SaveSnapshot
from greedw_p2p.cluster.node.effects import ApplyResult
from greedw_p2p.cluster.node.events import StateApplied, StateLost
from greedw_p2p.ids import NO_STATE, EntryId, JobId, StateDigest


@dataclass(slots=True, eq=False)
class PendingApply:
    """A committed round whose result the worker has yet to apply."""

    effect: ApplyResult
    region: int
    awaits_parameters: bool
    includes_share: bool


@dataclass(slots=True, eq=False)
class PendingSave:
    """A snapshot that the worker has yet to write."""

    version: int
    wanted: StateDigest | None = None
    """The digest for which the caller awaits ``SnapshotSettled``, if any."""

    precedes_segment: bool = False


class CommittedState:
    """Tracks one job's committed state across commits, state transfers and worker restarts."""

    def __init__(self, job: JobId, queue: WorkerQueue) -> None:
        self.digest: StateDigest | None = None
        """The digest of the committed state, or of its predecessor while a result is being applied.
        None until the job is loaded, and empty while the state is lost."""

        self.version = 0
        """A counter that identifies the committed state, even while it is still being computed."""

        self.is_lost = False
        self.snapshot: StateDigest | None = None
        """Equal to ``digest`` if the caller holds a snapshot of that state; otherwise None."""

        self._job: Final = job
        self._queue: Final = queue
        self._pending: PendingApply | None = None
        self._saves: list[PendingSave] = []
        self._rounds_done = 0

    @property
    def is_pending(self) -> bool:
        """Whether the committed state has yet to be computed."""
        return self._pending is not None

    @property
    def awaits_parameters(self) -> bool:
        """Whether the pending result waits for the reference member's parameters."""
        return self._pending is not None and self._pending.awaits_parameters

    @property
    def applied_region(self) -> int | None:
        """The region of the result that has yet to be applied; it must not be overwritten."""
        return None if self._pending is None else self._pending.region

    # -- changes of the state -------------------------------------------------------------------

    def on_loaded(self, state: StateDigest, rounds_done: int) -> None:
        """Record the initial state, unless a snapshot has replaced it already."""
        if self.digest is None:
            self.digest, self._rounds_done = state, rounds_done

    def apply(self, effect: ApplyResult, region: int, *, includes_share: bool) -> None:
        """Ask the worker to apply the result of a committed round.

        Args:
            effect: the result and its entry.
            region: the region that holds the result.
            includes_share: whether the result is known to include this node's newest share.
        """
        assert not self.is_pending, "a result may only be applied to a complete state"
        self.version += 1
        if self.is_lost:
            self.lose()
            return
        self._rounds_done = effect.round_number + 1
        pending = self._pending = PendingApply(
            effect, region, effect.repair_from is not None, includes_share
        )
        if effect.repair_from is not None:
            self._queue.out.append(FetchParameters(effect.entry_id, effect.repair_from))
        if self._queue.has_worker:
            self._request_apply(pending)

    def on_parameters_fetched(self, entry_id: EntryId) -> None:
        """Release the result that waited for the reference member's parameters."""
        if self._pending is not None and self._pending.effect.entry_id == entry_id:
            self._pending.awaits_parameters = False
            self._queue.release()

    def on_applied(self, pending: object, state: StateDigest) -> None:
        """Record that a result was applied, unless a snapshot has superseded it."""
        assert isinstance(pending, PendingApply), "the reply must belong to an Apply request"
        if pending is self._pending:
            if state != self.digest:
                self.digest, self.snapshot = state, None
            self._pending = None
            self._queue.out.append(StateApplied(pending.effect.entry_id, state))

    def adopt(self, state: StateDigest) -> None:
        """Make a snapshot that the caller holds the committed state."""
        self.version += 1
        self.digest, self.snapshot = state, state or None
        self.is_lost, self._pending = False, None
        if self._queue.has_worker:
            self._queue.release()
            self._request_adopt()

    def lose(self) -> None:
        """Report that the committed state no longer exists on this node."""
        self.digest, self.snapshot = NO_STATE, None
        self.is_lost, self._pending = True, None
        self._queue.out.append(StateLost(self._job))

    def _request_adopt(self) -> None:
        if self.snapshot is not None:
            self._queue.submit(Adopt(self.snapshot))

    def _request_apply(self, pending: PendingApply) -> None:
        effect = pending.effect
        request = Apply(
            effect.entry_id,
            effect.round_number,
            pending.region,
            effect.evaluation,
            effect.publishes,
            pending.includes_share,
            effect.defers_repair,
        )
        self._queue.submit(request, pending, 0, is_held=pending.awaits_parameters)

    # -- snapshots ------------------------------------------------------------------------------

    def save_before_segment(self, round_number: int) -> None:
        """Ensure that the worker has a snapshot to roll back to if a segment is discarded."""
        if self.is_pending or (self.digest and self.snapshot is None):
            self._save(round_number).precedes_segment = True

    def on_snapshot_wanted(self) -> None:
        """Request a snapshot for the caller, or report immediately why there will be none."""
        state = self.digest or NO_STATE
        if self.snapshot is not None:
            error = ""
        elif not state:
            error = "this machine does not have the job's state"
        elif self.is_pending:
            error = "a later round has replaced this state"
        elif not self._queue.has_worker:
            error = "the job has no worker"
        else:
            self._save(self._rounds_done).wanted = state
            return
        self._queue.out.append(SnapshotSettled(state, error))

    def on_saved(self, save: object, report: SnapshotSaved) -> bool:
        """Record a written snapshot; return False if it failed and a solo segment needs it."""
        assert isinstance(save, PendingSave), "the reply must belong to a SaveSnapshot request"
        self._saves.remove(save)
        if not report.error and report.state == self.digest:
            self.snapshot = report.state
        if save.wanted is not None:
            mismatch = "" if report.state == save.wanted else "the worker saved another state"
            self._queue.out.append(SnapshotSettled(save.wanted, report.error or mismatch))
        return not (report.error and save.precedes_segment)

    def _save(self, round_number: int) -> PendingSave:
        """Return the pending save of the committed state, and request it if there is none."""
        if not self._saves or self._saves[-1].version != self.version:
            self._saves.append(PendingSave(self.version))
            self._queue.submit(SaveSnapshot(round_number), self._saves[-1], 0)
        return self._saves[-1]

    # -- worker restarts ------------------------------------------------------------------------

    def on_worker_lost(self, saved: StateDigest, *, is_permanent: bool) -> None:
        """Record that the live state is gone; ``saved`` is the worker's last snapshot, if any."""
        if saved and saved == self.digest:
            self.snapshot = saved
        saves, self._saves = self._saves, []
        for save in saves:
            if save.wanted is not None:
                error = "" if save.wanted == saved else "the worker exited before saving the state"
                self._queue.out.append(SnapshotSettled(save.wanted, error))
        if self.is_lost or self.digest == NO_STATE:
            return
        if self.snapshot is None or (is_permanent and self.is_pending):
            self.lose()

    def on_worker_ready(self) -> None:
        """Restore the committed state in a worker that has opened the job."""
        self._request_adopt()
        if self._pending is not None:
            self._request_apply(self._pending)
