"""The job history: recent jobs and runs, persisted across incarnations of this node.

The log repeats only the newest job. A node that was down learns the end of the others from its
peers' histories.
"""

import asyncio
import time
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import dropwhile
from pathlib import Path

from msgspec.structs import replace

from greedw_daemon.cluster.state_dir import StateDir, read_history
from greedw_daemon.history.job_timer import JobTimer, timing_of
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.cluster.log.audit_report import AuditReport, audit
from greedw_p2p.cluster.log.history import (
    JOB_HISTORY_MAX,
    DataSummary,
    JobEnd,
    JobHistory,
    JobRecord,
    JobTimes,
    RunSummary,
    unwitnessed_after,
)
from greedw_p2p.cluster.node.reporting.report import job_status
from greedw_p2p.cluster.node.status import JobStage, JobStatus, JobTiming
from greedw_p2p.compute.shipping.secret_values import masked_command
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, StateDirError
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.wire.messages import GetHistory, HistoryUpdate

log = get_logger()


class JobHistoryStore:
    """Records of the most recent jobs. A background thread writes them to disk."""

    def __init__(self, directory: StateDir) -> None:
        """Load the history file. If it is damaged, log a warning and start empty."""
        self._directory = directory
        self._records: dict[JobId, JobRecord] = {}
        self._data_descriptions: dict[JobId, DataSummary] = {}
        self.runs: dict[JobId, RunSummary] = {}
        self._times: dict[JobId, JobTimes] = {}
        self._ends: dict[JobId, JobEnd] = {}
        self.timer: JobTimer | None = None
        """The timer of the node's current incarnation."""

        self._is_dirty = False
        self._is_failing = False
        self._write_task: asyncio.Task[None] | None = None
        self._tasks = TaskSet()
        try:
            history = directory.history()
        except StateDirError as error:
            log.warning("history of jobs lost", reason=str(error))
            return
        if history is not None:
            self._records = {record.state.spec.id: record for record in history.jobs}
            self._data_descriptions = {found.job: found for found in history.data}
            self.runs = {run.id: _masked(run) for run in history.runs}
            self._times = {times.job: times for times in history.times}
            self._ends = {end.job: end for end in history.ends}

    def on_commit(self, job: JobState | None, records: Callable[[], Iterable[JobRecord]]) -> None:
        """Record the end of a job once. ``records`` returns the node's current job records."""
        if job is None or job.phase is JobPhase.RUNNING:
            return
        known = self._records.get(job.spec.id)
        if known is None or known.state != job:
            self.update(records())

    def update(self, records: Iterable[JobRecord]) -> None:
        """Merge the node's job records, oldest first, and schedule a write."""
        records = list(records)
        for record in records:
            job, known = record.state.spec.id, self._records.get(record.state.spec.id)
            is_outdated = record is not records[-1] and not _has_ended(record)
            if known is None or not (is_outdated and _has_ended(known)):
                self._records[job] = record if known is None else _prefer_complete(known, record)
                if known is None or not _has_ended(known):
                    self._ends[job] = JobEnd(job, int(time.time()))
            if _has_ended(record) and (newest := self._newest_times(job, record.state.next_round)):
                # A provisional result has ended the job for its user.
                self._times.setdefault(job, newest[1])
        self._save()

    def end_of(self, job: JobId) -> int | None:
        """Return the value for ``JobStatus.ended``. An interruption counts as an end."""
        if job in self._ends:
            return self._ends[job].at_s
        return 0 if job in self._records else None

    def timing_of(self, job: JobStatus) -> JobTiming | None:
        """Return a job's time beside the estimate for its best machine alone."""
        if job.id in self._times and (record := self._records.get(job.id)) is not None:
            return timing_of(record.state.spec, self._times[job.id], job.round)
        newest = self._newest_times(job.id, job.newest_round) if job.state.is_in_progress else None
        return None if newest is None else timing_of(*newest, job.newest_round)

    def _newest_times(self, job: JobId, rounds_done: int) -> tuple[JobSpec, JobTimes] | None:
        return None if self.timer is None else self.timer.newest(job, monotonic_us(), rounds_done)

    def states(self) -> list[JobState]:
        """Return the last known state of each job, oldest first. Any thread may call this."""
        return [record.state for record in tuple(self._records.values())]

    def request(self) -> GetHistory:
        """Return the request for the jobs and runs that a peer knows better."""
        ended = (job for job, record in self._records.items() if _has_ended(record))
        return GetHistory(tuple(ended), tuple((r.id, r.version) for r in self.runs.values()))

    def reply_to(self, request: GetHistory) -> HistoryUpdate | None:
        """Return what a peer lacks, or None."""
        known, versions, jobs = set(request.jobs), dict(request.runs), list(self._records)
        if not known.isdisjoint(jobs) and len(known) >= JOB_HISTORY_MAX - 1:
            jobs = list(dropwhile(lambda job: job not in known, jobs))  # it has discarded these
        records = (self._records[job] for job in jobs if job not in known)
        ended = tuple(record.state for record in records if _has_ended(record))
        runs = tuple(run for run in self.runs.values() if run.version > versions.get(run.id, -1))
        return HistoryUpdate(runs, ended, tuple(jobs)) if runs or ended else None

    def merge(self, update: HistoryUpdate, current: Container[JobId] = ()) -> list[RunSummary]:
        """Add the ends of jobs, except ``current`` ones, and return the runs that have changed."""
        order, records = list(self._records), dict(self._records)
        for state in update.jobs:
            job, known = state.spec.id, records.get(state.spec.id)
            if job in current or (known is not None and _has_ended(known)):
                continue
            missed, before = ((), None) if known is None else (known.unwitnessed, known.state)
            records[job] = JobRecord(state, None, unwitnessed_after(missed, before, state))
            self._ends[job] = JobEnd(job, int(time.time()))
            if known is None:
                later = dropwhile(job.__ne__, update.order)
                order.insert(next((order.index(j) for j in later if j in order), len(order)), job)
        runs = dict(self.runs)
        for run in update.runs:
            if run.id not in runs or run.version > runs[run.id].version:
                runs[run.id] = run
        by_importance = sorted(runs.values(), key=lambda r: (not r.is_closed, r.started_s, r.id))
        runs = {run.id: run for run in by_importance[-JOB_HISTORY_MAX:]}
        changed = [run for run in runs.values() if run != self.runs.get(run.id)]
        if changed or records != self._records:
            self._records, self.runs = {job: records[job] for job in order}, runs
            self._save()
        return changed

    def _save(self) -> None:
        while len(self._records) > JOB_HISTORY_MAX:
            del self._records[next(iter(self._records))]
        self._times = {job: times for job, times in self._times.items() if job in self._records}
        self._ends = {job: end for job, end in self._ends.items() if job in self._records}
        self._is_dirty = True
        if self._write_task is None:
            self._write_task = self._tasks.start(self._write(), "write the job history")

    def set_data_description(self, job: JobId, lines: Sequence[str]) -> None:
        """Store the description of a new job's data. It is written with the job's record."""
        self._data_descriptions[job] = DataSummary(job, tuple(lines))
        while len(self._data_descriptions) > JOB_HISTORY_MAX:
            del self._data_descriptions[next(iter(self._data_descriptions))]

    def data_description(self, job: JobId) -> tuple[str, ...]:
        """Return the description of a job's data; empty if the job was submitted elsewhere."""
        found = self._data_descriptions.get(job)
        return () if found is None else found.lines

    async def close(self) -> None:
        """Wait for the pending write."""
        if self._write_task is not None:
            await asyncio.wait((self._write_task,))

    def status_entries(self, listed: Container[str]) -> list[JobStatus]:
        """Return the status entries of all recorded jobs except those in ``listed``."""
        records = {job: record for job, record in self._records.items() if job not in listed}
        return [
            replace(_status_entry(record), data_description=self.data_description(job))
            for job, record in records.items()
        ]

    def audit(
        self, job: str, records: Iterable[JobRecord], name_of: Callable[[NodeId], str]
    ) -> AuditReport:
        """Return a job's audit report, from the node's ``records`` or from the history.

        Raises:
            DaemonError: neither contains the job.
        """
        current = list(records)
        valid = (record for record in current if record is current[-1] or _has_ended(record))
        known = {r.state.spec.id: r for r in (*current, *self._records.values(), *valid)}
        found = known.get(JobId(job))
        if found is None:
            raise DaemonError(
                f"this node does not know the job {job!r}",
                hint="greedw jobs lists the jobs known to this node; or try another member",
            )
        stored_record = self._records.get(JobId(job))
        return audit(
            found if stored_record is None else _prefer_complete(stored_record, found), name_of
        )

    def completed_rounds(self, job: JobId | None, records: Iterable[JobRecord]) -> int:
        """Return the number of rounds that a job is known to have completed, or 0."""
        known = (*self._records.values(), *records)
        return max((r.state.next_round for r in known if r.state.spec.id == job), default=0)

    async def _write(self) -> None:
        try:
            while self._is_dirty:
                self._is_dirty = False
                history = JobHistory(
                    tuple(self._records.values()),
                    tuple(self._data_descriptions.values()),
                    tuple(self.runs.values()),
                    tuple(self._times.values()),
                    tuple(self._ends.values()),
                )
                await asyncio.to_thread(self._directory.write_history, history)
                self._is_failing = False
        except StateDirError as error:
            # Warn only once: a full disk usually stays full. The write is retried when the next job
            # ends.
            if not self._is_failing:
                log.warning("history of jobs not written", reason=str(error), hint=error.hint)
            self._is_failing = True
        finally:
            self._write_task = None


def stored_status_entries(state_dir: Path) -> list[JobStatus]:
    """Return the status entries of the jobs in a history file; none if it is unreadable."""
    try:
        history = read_history(state_dir)
    except StateDirError:
        return []
    return [] if history is None else list(map(_status_entry, history.jobs))


def _masked(run: RunSummary) -> RunSummary:
    """Releases up to 0.8.0 have stored commands with their credentials."""
    return replace(run, command=masked_command(run.command))


def _has_ended(record: JobRecord) -> bool:
    return record.state.phase is not JobPhase.RUNNING


def _prefer_complete(known: JobRecord, record: JobRecord) -> JobRecord:
    """Return the new record, unless it has the same state but lacks the audit trail."""
    loses_trail = record.trail is None and known.trail is not None
    return known if loses_trail and record.state == known.state else record


def _status_entry(record: JobRecord) -> JobStatus:
    state = record.state
    is_interrupted = state.phase is JobPhase.RUNNING
    reason = state.reason
    if is_interrupted:
        reason = (
            "it was running when this node stopped; if no other node continues it: greedw resume "
            f"{state.spec.id}"
        )
    stage = JobStage.INTERRUPTED if is_interrupted else JobStage(state.phase)
    return job_status(state.spec, stage, state, {}, reason)
