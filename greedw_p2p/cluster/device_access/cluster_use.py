"""Derives from the log whose turn it is, and whether that run computes on a member's device."""

from collections.abc import Mapping

from greedw_p2p.cluster.log.history import RunSummary
from greedw_p2p.cluster.log.job_queue import QueuedJob, turn_id
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.config import Member
from greedw_p2p.description.kinds import RESERVATION, SCRIPT_TURN
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import JobId

Turn = JobState | QueuedJob
"""The running job, or the head of the queue."""


def turn_before(ledger: Ledger, run: JobId, job: JobId) -> Turn | None:
    """Return the current turn, unless it is this run's reservation or one of its jobs."""
    turn = ledger.running_job or next(iter(ledger.waiting_jobs), None)
    is_own = turn is None or turn.spec.id in {run, turn_id(job)} or turn.spec.run == run
    return None if is_own else turn


def cluster_user(
    member: Member, ledger: Ledger, runs: Mapping[JobId, RunSummary], run: JobId, job: JobId
) -> str:
    """Return the run of ``turn_before`` if it computes on a member's device; otherwise empty."""
    turn = turn_before(ledger, run, job)
    if turn is None or not _computes_on(member, turn, ledger, runs):
        return ""
    return run_of(turn, runs)


def run_of(turn: Turn, runs: Mapping[JobId, RunSummary]) -> str:
    """Return the run that has a turn, or else the job."""
    if turn.spec.kind != SCRIPT_TURN:
        return turn.spec.run or turn.spec.id
    # A run's summary names a further pending job only after the script's next saved state.
    owners = (run.id for run in runs.values() if turn_id(run.job or run.id) == turn.spec.id)
    return next(owners, turn.spec.id.removeprefix(turn_id(JobId(""))))


def _computes_on(
    member: Member, turn: Turn, ledger: Ledger, runs: Mapping[JobId, RunSummary]
) -> bool:
    """Return whether a turn uses a member's device, other than for a script's own steps."""
    if isinstance(turn, JobState):
        # A standby member takes part in the rounds while the active set lacks a quorum.
        if any(part.member == member.id for part in ledger.entry.contributions):
            return True
        view = ledger.view
        is_idle = member.node in (*turn.excluded_nodes, *view.standby)
        return not is_idle and view.solo_trainer in {None, member.node}
    if turn.spec.kind == SCRIPT_TURN:
        return False
    if turn.spec.kind != RESERVATION:
        return member.node not in turn.spec.exclusion
    run = runs.get(turn.spec.id)
    machines = () if run is None or run.ranks is None else run.ranks.machines
    return not machines or member.name in machines
