"""The parts of a node that pending jobs use."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.job_table import JobTable
from greedw_daemon.jobs.submissions import JobSubmitter
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.worker.resources import has_spare_core
from greedw_p2p.cluster.log.job_queue import has_turn
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.pending.facts import Facts, LogPlace
from greedw_p2p.config import Member
from greedw_p2p.ids import JobId, MemberId
from greedw_p2p.wire.pending_messages import JobPending, PendingJobLoaded


@dataclass(frozen=True, slots=True)
class PendingServices:
    """``peers`` returns the connected members."""

    me: Member
    node: Node
    context: JobContext
    jobs: JobTable
    submissions: JobSubmitter
    history: JobHistoryStore
    peers: Callable[[], Sequence[Member]]
    send: Callable[[MemberId, JobPending | PendingJobLoaded], None]
    has_spare_core: bool = field(default_factory=has_spare_core)

    def facts(self, job: JobId, run: JobId | None) -> Facts:
        """Return this node's current knowledge for a job."""
        now_us = monotonic_us()
        ledger = self.node.ledger
        summary = None if run is None else self.history.runs.get(run)
        return Facts(
            now_us,
            self.me,
            tuple(self.peers()),
            config=None if ledger is None else ledger.config,
            view=None if ledger is None else ledger.view,
            place=self.place_of(job),
            run_state=None if summary is None else summary.state,
            can_submit=not self.node.submission_blocker(now_us),
            has_worker=self.jobs.pending(job) is not None,
            is_resubmitted=job in self.jobs.submitted,
            has_new_links=self.node.rank_facts().has_new_links,
            has_spare_core=self.has_spare_core,
            allowed_percent=self.context.throttle.percent,
            whole_run=self.context.device.whole_run,
        )

    def place_of(self, job: JobId) -> LogPlace:
        """Return a job's place in the log."""
        ledger = self.node.ledger
        active = () if ledger is None else (ledger.running_job, *ledger.waiting_jobs)
        if any(one is not None and one.spec.id == job for one in active):
            return LogPlace.ACTIVE
        states = *self.history.states(), *(() if ledger is None else ledger.jobs())
        if any(state.spec.id == job for state in states):
            return LogPlace.ENDED
        is_head = ledger is not None and has_turn(ledger.entry.queue, job)
        return LogPlace.HAS_TURN if is_head else LogPlace.WAITING

    def first_step_of(self, job: JobId) -> int | None:
        """Return the step after which a job has started, if it has."""
        states = *self.history.states(), *(one.state for one in self.node.records())
        scripts = (state.spec.script for state in states if state.spec.id == job)
        return next((script.first_step for script in scripts if script is not None), None)
