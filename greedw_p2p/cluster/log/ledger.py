"""The ledger: the newest committed entry and the state derived from the log up to it."""

from collections import deque
from collections.abc import Iterator
from itertools import islice

from greedw_p2p.cluster.log.audit import AuditTrail, trail_after
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.history import JOB_HISTORY_MAX, JobRecord, unwitnessed_after
from greedw_p2p.cluster.log.job_queue import QueuedJob, without_job
from greedw_p2p.cluster.log.workload import remaining_work, without_disturbed_times, workload_after
from greedw_p2p.config import Config
from greedw_p2p.description.kinds import RESERVATION_KINDS
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.ids import (
    NO_CONTENT,
    NO_ENTRY,
    NO_STATE,
    EntryId,
    EntryIndex,
    JobId,
    LineageId,
    NodeId,
    StateDigest,
)
from greedw_p2p.limits import ENTRIES_KEPT, ENTRIES_PER_MESSAGE
from greedw_p2p.plan.costs.retention import reachable_lag
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.view import View, ViewDelta


def genesis(lineage: LineageId, config: Config) -> Entry:
    """Return entry 0 of a lineage. It needs no vote, and its first member is the leader."""
    return Entry(
        lineage=lineage,
        index=EntryIndex(0),
        kind=EntryKind.CONFIG,
        previous=NO_ENTRY,
        state=NO_STATE,
        result=NO_CONTENT,
        outcome=None,
        contributions=(),
        config=config,
        leader=config.nodes[0],
        job=None,
        delta=ViewDelta(),
    )


class Ledger:
    """The recent committed entries, newest last, and the view for planning the next one."""

    def __init__(self, entry: Entry, view: View, trail: AuditTrail | None = None) -> None:
        self._set_newest(entry)
        self.view = view
        self.trail = trail
        """The audit trail of ``job``; None if this node does not know it."""

        self.logged_state_digest = _logged_state_digest(None, entry)
        """The running job's state digest according to the log; None right after a training entry.
        """

        self._recent: deque[Entry] = deque([entry], maxlen=ENTRIES_KEPT)
        self.job_changed_at = entry.index
        """The newest entry that changed the job: a round, an evaluation, its start or its end."""

        self.queue_changed_at = entry.index
        """The newest entry that changed the job queue, or that follows skipped entries."""

        self._measured_at = dict.fromkeys(view.members, entry.index)
        self._next_view_cache: tuple[tuple[object, ...], View] | None = None
        self._job_history: deque[JobRecord] = deque(maxlen=JOB_HISTORY_MAX)
        self._unwitnessed = unwitnessed_after((), None, entry.job)

    @classmethod
    def founded(cls, lineage: LineageId, config: Config) -> "Ledger":
        """Return the ledger of a new lineage."""
        return cls(genesis(lineage, config), genesis_view(config))

    def _set_newest(self, entry: Entry) -> None:
        """Make an entry the newest committed one.

        The derived values are attributes rather than properties, because they are read about 100
        times per entry.
        """
        self.entry = entry
        self.entry_id = entry.id()
        self.index = entry.index
        """Index of the newest committed entry."""

        self.config = entry.config
        """The config that votes on the next entry."""

        self.leader = entry.leader
        """The owner of ballot 0 of the next entry."""

        job = self.job = entry.job
        """The newest job in the log, running or ended."""

        is_running = job is not None and job.phase is JobPhase.RUNNING
        self.running_job = job if is_running else None
        """The job in progress, if any."""

        self.waiting_jobs = without_job(entry.queue, self.running_job)
        """The queued jobs that have not started, in order."""

    def queued(self, job: JobId) -> QueuedJob | None:
        """Return a waiting job, or None if no job with this id is waiting."""
        return next((queued for queued in self.waiting_jobs if queued.spec.id == job), None)

    def has_job(self, job: JobId) -> bool:
        """Return whether this node has seen a job start, or leave the queue without starting."""
        return any(state.spec.id == job for state in self.jobs())

    def jobs(self) -> Iterator[JobState]:
        """Yield the jobs that this node has seen in the log, newest last."""
        for record in self.records():
            yield record.state

    def records(self) -> Iterator[JobRecord]:
        """Yield the records of the jobs that this node has seen in the log, newest last."""
        yield from self._job_history
        if self.entry.job is not None:
            yield JobRecord(self.entry.job, self.trail, self._unwitnessed)

    def measured_at(self, node: NodeId) -> int:
        """Return the newest entry with a member's speed. Skipped entries may have had one."""
        return self._measured_at.get(node, 0)

    def is_next(self, index: EntryIndex, previous: EntryId) -> bool:
        """Return whether a message is about the entry after the newest committed one."""
        return index == self.index + 1 and previous == self.entry_id

    def view_after(self, config: Config, delta: ViewDelta, job: JobState | None) -> View:
        """Return the view that an entry with this config, delta and job would lead to."""
        if self.view.solo_trainer is None:
            delta = without_disturbed_times(delta, job)
        inputs = config, delta, workload_after(job), remaining_work(job)
        cached = self._next_view_cache
        if cached is None or cached[0] != inputs:
            cached = self._next_view_cache = inputs, next_view(self.view, *inputs)
        return cached[1]

    def commit(self, entry: Entry) -> None:
        """Commit a chosen entry: append it and apply it to the view and the audit trail."""
        assert self.is_next(entry.index, entry.previous), "entries form a chain"
        self._record_job_change(entry)
        if not _is_same_job(self.entry, entry):
            self._unwitnessed = ()
        if entry.queue != self.entry.queue:
            self.queue_changed_at = entry.index
        self.trail = trail_after(self.trail, self.entry.job, entry)
        self.logged_state_digest = _logged_state_digest(self.logged_state_digest, entry)
        for report in (*entry.delta.reports, *entry.delta.timings):
            if report.units:
                self._measured_at[report.node] = entry.index
        self.view = self.view_after(entry.config, entry.delta, entry.job)
        self._next_view_cache = None
        self._set_newest(entry)
        self._recent.append(entry)

    def adopt(self, entry: Entry, view: View, trail: AuditTrail | None = None) -> None:
        """Skip ahead to a later entry of the same lineage, with its view and audit trail."""
        assert entry.index > self.index, "catching up never lowers the index"
        self._record_job_change(entry)
        self._unwitnessed = unwitnessed_after(self._unwitnessed, self.entry.job, entry.job)
        self.trail = trail
        self.queue_changed_at = entry.index
        self.logged_state_digest = _logged_state_digest(None, entry)
        self._set_newest(entry)
        self.view = view
        self._next_view_cache = None
        self._measured_at = dict.fromkeys(view.members, entry.index)
        self._recent.clear()
        self._recent.append(entry)

    @property
    def reachable_lag(self) -> int:
        """The largest lag, in entries, for which the members retain the newest job's results."""
        if self.job is None:
            return reachable_lag(0, 0)
        return reachable_lag(self.job.spec.gradient_bytes, self.job.spec.state_bytes)

    def after(self, index: EntryIndex) -> tuple[Entry, ...]:
        """Return the next few entries after ``index``; empty if a peer could not follow them."""
        lag = self.index - index
        if not 0 < lag <= min(len(self._recent), self.reachable_lag):
            return ()
        first = len(self._recent) - lag
        return tuple(islice(self._recent, first, first + ENTRIES_PER_MESSAGE))

    def _record_job_change(self, entry: Entry) -> None:
        """Track job changes, and add the jobs that ``entry`` replaces or drops to the history."""
        before = self.entry.job
        if entry.job != before:
            self.job_changed_at = entry.index
        if before is not None and not _is_same_job(self.entry, entry):
            self._job_history.append(JobRecord(before, self.trail, self._unwitnessed))
        # The user of an immediate job gets its error, and the job leaves no record.
        immediate = (job.spec.id for job in self.entry.queue if job.is_immediate)
        dropped = entry.dropped
        if (
            dropped
            and dropped.spec.id not in immediate
            and dropped.spec.kind not in RESERVATION_KINDS
        ):
            self._job_history.append(JobRecord(dropped, None))


def _logged_state_digest(before: StateDigest | None, entry: Entry) -> StateDigest | None:
    """Return the digest of the state after an entry, if the log up to it contains the digest.

    A proposer that lacks the state omits the digest. Such an entry leaves the state unchanged.
    """
    job = entry.job
    if job is None or job.phase is not JobPhase.RUNNING:
        return None
    if job.next_round == job.spec.first_round:
        return job.initial_state
    if entry.kind.trains:
        return None
    return entry.state or before


def _is_same_job(before: Entry, entry: Entry) -> bool:
    old, new = before.job, entry.job
    return old is not None and new is not None and old.spec.id == new.spec.id
