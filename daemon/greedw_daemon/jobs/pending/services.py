"""The parts of a node that both sides of a pending job use."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.jobs.context import JobContext
from greedw_daemon.jobs.job_table import JobTable
from greedw_daemon.jobs.submissions import JobSubmitter
from greedw_p2p.config import Member
from greedw_p2p.ids import JobId, MemberId
from greedw_p2p.log.history import RunState
from greedw_p2p.node.core import Node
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

    def is_in_log(self, job: JobId) -> bool:
        """Return whether a job is queued, running or has ended."""
        ledger = self.node.ledger
        if ledger is not None and (ledger.queued(job) is not None or ledger.has_job(job)):
            return True
        return any(state.spec.id == job for state in self.history.states())

    def is_active(self, job: JobId) -> bool:
        """Return whether a job is queued or running."""
        ledger = self.node.ledger
        logged = () if ledger is None else (ledger.running_job, *ledger.waiting_jobs)
        return any(one is not None and one.spec.id == job for one in logged)

    def state_of(self, run: JobId) -> RunState | None:
        """Return the state of a run's script, as far as this node knows it."""
        summary = self.history.runs.get(run)
        return None if summary is None else summary.state
