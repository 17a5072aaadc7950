"""Provisional results: final states of solo training that no quorum has yet.

The log marks a job as finished once a quorum has its final state. That can happen seconds or
minutes after training ends, a delay that training on a single machine would not have. The solo
trainer therefore writes the result to its own disk immediately and reports the job as finished.
Rules:

1. Provisional results do not affect the log. If this machine is lost, the other members train the
   uncommitted rounds again. A cluster never recovers from a provisional checkpoint, and the
   committed final checkpoint replaces it.
2. A job is reported as finished once its checkpoint and metrics are on disk. It remains finished in
   later incarnations, and its status warns if the other members never receive the result. If the
   job fails or is stopped before it is reported as finished, no provisional checkpoint remains.
3. If a quorum needs long to fetch a state, a script on this machine also gets its kept states
   before their commit. The trainer may then pass kept steps that no other member has.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from greedw_daemon.checkpoints.store import NO_LINEAGE, CheckpointStore
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.history.metrics_log import MetricsLog
from greedw_daemon.runs.script_results import ScriptResults
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.messages import KeptStepReached, PassKeptStep, SoloJobFinished
from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.history import JobRecord
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.effects import Severity
from greedw_p2p.cluster.node.events import KeptStepPassed
from greedw_p2p.cluster.node.reporting.report import job_status
from greedw_p2p.cluster.node.status import JobStage, JobStatus
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import CheckpointError, DaemonError
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.limits import STATE_TRANSFER_TIMEOUT_S
from greedw_p2p.plan.followers import quorum_transfer_us

POLL_INTERVAL_S: Final = 0.05
_SLOW_TRANSFER_US: Final = 1_000_000

_TRANSFER_PENDING_REASON: Final = "the result is here; the other machines do not have it yet"
_LOCAL_ONLY_REASON: Final = "only this machine has the result"
_RESULT_DIFFERS_REASON: Final = (
    "the other machines retrained the last rounds with a different result, which this machine "
    "does not have yet"
)

log = get_logger()


class ProvisionalResults:
    """Saves provisional results and reports their jobs as finished."""

    def __init__(
        self,
        node: Node,
        store: CheckpointStore,
        history: JobHistoryStore,
        metrics: MetricsLog,
        feed: EventFeed,
        results: ScriptResults,
        post: Callable[[KeptStepPassed], None],
    ) -> None:
        """Load the provisional results that earlier incarnations left on disk."""
        self._node = node
        self._store = store
        self._history = history
        self._metrics_log = metrics
        self._feed = feed
        self._results = results
        self._post = post
        self._published_results: dict[JobId, tuple[JobState, StateDigest]] = {}
        self._newest_job: JobId | None = None
        """Job of the newest checkpoint, whether provisional or committed."""

        for stored in reversed(list(store.list_checkpoints(on_damaged=lambda _path, _error: None))):
            job = stored.checkpoint.entry.job
            self._newest_job = None if job is None else job.spec.id
            if job is not None and stored.is_provisional:
                self._published_results[job.spec.id] = job, stored.checkpoint.state
                metrics.complete_jobs.add(job.spec.id)
        self._accepted_jobs = set(self._published_results)
        """Jobs whose provisional result is saved or being saved. If this node trains a job's last
        rounds more than once, only the first result counts."""

        self._jobs_on_disk = set(self._published_results)
        """Jobs with a provisional checkpoint, which stays on disk until the committed one is
        written."""

        self._tasks = TaskSet()

    def on_solo_job_finished(self, report: SoloJobFinished, snapshot: Snapshot) -> None:
        """Save a job's final state from its worker, unless this node alone is a quorum."""
        ledger, me, job = self._node.ledger, self._node.me, report.job.spec.id
        if (
            ledger is not None
            and not ledger.config.is_quorum((me,))
            and job not in self._accepted_jobs
        ):
            self._accepted_jobs.add(job)
            self._tasks.start(self._save(report, snapshot), "save a provisional result")

    def on_kept_step(
        self,
        job: JobId,
        report: KeptStepReached,
        snapshot: Snapshot,
        reply: Callable[[PassKeptStep], None],
    ) -> None:
        """Store a kept state for a local script, if its replication would delay the script."""
        ledger, me = self._node.ledger, self._node.me
        running = None if ledger is None else ledger.running_job
        if ledger is None or running is None or running.spec.id != job or me not in ledger.config:
            return
        run = self._history.runs.get(running.spec.run or job)
        needed_us = quorum_transfer_us(ledger.view, ledger.config, me.node, snapshot.nbytes)
        if run is None or run.origin != me.node or needed_us < _SLOW_TRANSFER_US:
            return
        if self._node.is_stopping_job:  # each further state would delay the stop by a segment
            return
        self._post(KeptStepPassed(job, report.rounds_done))

        async def store() -> None:
            if await self._results.keep_uncommitted(
                running, report.rounds_done, report.losses, snapshot
            ):
                reply(PassKeptStep(report.rounds_done))

        self._tasks.start(store(), "store a kept state")

    def is_on_disk(self, job: JobId) -> bool:
        """Return whether a provisional checkpoint was written for a job."""
        return job in self._jobs_on_disk

    def on_checkpoint_requested(self, checkpoint: Checkpoint) -> None:
        """Record a committed checkpoint; warn if it replaces a different provisional result."""
        job = checkpoint.entry.job
        if job is None:
            return
        self._newest_job = job.spec.id
        if job.phase is JobPhase.FINISHED:
            self._accepted_jobs.discard(job.spec.id)
            published = self._published_results.pop(job.spec.id, None)
            if published is not None and published[1] != checkpoint.state:
                self._feed.record(Severity.WARNING, "result replaced", job=job.spec.id)

    def overlay_status(self, jobs: list[JobStatus], name: str) -> list[JobStatus]:
        """Overlay the provisional results on the job list of this node's status.

        ``name`` is the name of this node.
        """
        if (
            self._newest_job in self._published_results
        ):  # version 0.2 could finish a job outside the log
            jobs = sorted(jobs, key=lambda j: (j.state.is_busy, j.id == self._newest_job))
        return [
            self._provisional_status(j, name) if j.id in self._published_results else j
            for j in jobs
        ]

    async def wait_for_commit(self) -> None:
        """Wait until the log ends the provisionally finished job, if there is one.

        The wait also ends after ``STATE_TRANSFER_TIMEOUT_S`` seconds plus the time to transfer a
        large state, or when the cluster cannot make progress.
        """

        def is_settled() -> bool:
            is_busy = any(self._state_of(job).is_busy for job in self._published_results)
            return not is_busy or bool(self._node.submission_blocker(monotonic_us()))

        timeout_s = STATE_TRANSFER_TIMEOUT_S + self._node.transfer_allowance_s
        await _wait_until(is_settled, monotonic_us() + int(timeout_s * 1e6))

    async def require_committed(self, job: JobId) -> None:
        """Wait for the log to commit the end of a provisionally finished job.

        Raises:
            DaemonError: the log did not mark the job as finished.
        """
        if job in self._published_results and self._state_of(job).is_busy:
            await self.wait_for_commit()
        if job in self._published_results and self._state_of(job) is not JobStage.FINISHED:
            raise DaemonError(
                f"job {job} is finished only on this machine: the others have not committed its "
                "last rounds",
                hint=f"greedw jobs {job} shows the reason",
            )

    async def close(self) -> None:
        """Cancel the tasks that are saving results."""
        await self._tasks.close()

    def _provisional_status(self, job: JobStatus, name: str) -> JobStatus:
        finished, state = self._published_results[job.id]
        if job.state is JobStage.FINISHED:
            differs = any(digest != state.hex() for digest in job.digests.values())
            return replace(job, reason=_RESULT_DIFFERS_REASON) if differs else job
        is_busy = job.state.is_busy
        reason = (
            f"{_LOCAL_ONLY_REASON}: on the other machines the job is {job.state} after round "
            f"{job.round:,}"
        )
        if is_busy:
            reason = (
                f"{_TRANSFER_PENDING_REASON}: {job.reason}"
                if job.reason
                else _TRANSFER_PENDING_REASON
            )
        status = job_status(finished.spec, JobStage.FINISHED, finished, {name: state.hex()}, reason)
        outdated = {skip.text for skip in job.skips}
        warnings = [warning for warning in job.warnings if warning not in outdated]
        return replace(
            status, handing_over=is_busy, warnings=(*warnings, *status.warnings), mode=job.mode
        )

    async def _save(self, report: SoloJobFinished, snapshot: Snapshot) -> None:
        spec, ledger = report.job.spec, self._node.ledger
        if ledger is None or not self._state_of(spec.id).is_busy:
            return
        if (running := ledger.running_job) is not None and running.spec.id == spec.id:
            # The worker knows only its last segment; skipped rounds are recorded in the log.
            job = replace(report.job, skipped_rounds=running.skipped_rounds, skips=running.skips)
            report = replace(report, job=job)
        entry = replace(ledger.entry, lineage=NO_LINEAGE, job=report.job)
        view, digest = ledger.view, snapshot.state
        try:
            checkpoint = Checkpoint(entry, view, digest, None)
            await asyncio.to_thread(self._results.space.write_provisional, checkpoint, snapshot)
            if self._state_of(spec.id).is_busy:
                committed_rounds = self._history.completed_rounds(spec.id, self._node.records())
                await self._metrics_log.write_provisional(report, committed_rounds)
            stage = self._state_of(spec.id)
            if not stage.is_busy and stage is not JobStage.FINISHED:
                await asyncio.to_thread(self._store.drop_provisional, spec.id)
                return
        except CheckpointError as error:
            # The job still ends through the log, and its final checkpoint reports the disk error to
            # the user.
            log.warning("cannot save provisional result", job=spec.id, reason=str(error))
            return
        if self._state_of(spec.id).is_busy:
            self._publish(report.job, digest)

    def _publish(self, job: JobState, state: StateDigest) -> None:
        self._published_results[job.spec.id], self._newest_job = (job, state), job.spec.id
        self._jobs_on_disk.add(job.spec.id)
        # Record the job in the history so that it survives a crash. The committed outcome replaces
        # this record.
        reason = f"{_LOCAL_ONLY_REASON}: the daemon exited before the other machines received it"
        self._history.update([JobRecord(replace(job, reason=reason), None)])
        self._feed.record(Severity.INFO, "job trained", job=job.spec.id, round=job.next_round)

    def _state_of(self, job: JobId) -> JobStage:
        """Return a job's state according to the log; an unknown job counts as interrupted."""
        jobs = self._node.jobs(monotonic_us())
        return next((j.state for j in jobs if j.id == job), JobStage.INTERRUPTED)


async def _wait_until(condition: Callable[[], bool], deadline_us: int) -> None:
    while not condition() and monotonic_us() < deadline_us:  # noqa: ASYNC110 - any event can change it
        await asyncio.sleep(POLL_INTERVAL_S)
