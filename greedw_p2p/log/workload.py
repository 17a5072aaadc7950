"""Derive the planner's inputs from a job: its workload per round and its remaining work."""

from functools import lru_cache

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.registry import allows_solo, allows_standby, layout_of
from greedw_p2p.jobs.spec import JobPhase, JobSpec, JobState
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.view import Workload


def workload_after(job: JobState | None) -> Workload:
    """Return the workload of the rounds that follow an entry with this job state.

    A job kind that this version does not know gets a gradient size of 0. This node's view then
    differs from the other nodes' views, which is detected when the next round is planned.
    """
    if job is None or job.phase is not JobPhase.RUNNING:
        return Workload()
    return _workload_of(job.spec, is_fallen_back=job.local_progress.is_fallen_back)


@lru_cache(4)  # called for every entry
def _workload_of(spec: JobSpec, *, is_fallen_back: bool) -> Workload:
    try:
        nbytes = layout_of(spec).gradient.nbytes
        solo_units, standby_units = (
            spec.batch * allows_solo(spec),
            spec.batch * allows_standby(spec),
        )
    except JobError:
        nbytes = solo_units = standby_units = 0
    return Workload(
        nbytes,
        spec.plan,
        spec.micro_batch_size,
        spec.max_share_percent,
        spec.shares,
        solo_units,
        standby_units,
        is_fallen_back=is_fallen_back,
    )


def state_bytes_of(spec: JobSpec) -> int:
    """Return the size of a job's state, or 0 if this version does not know the job's kind."""
    try:
        return layout_of(spec).state_bytes
    except JobError:
        return 0


def remaining_work(job: JobState | None) -> RemainingWork | None:
    """Return the remaining work of a running job that permits single-node mode, else None."""
    if job is None or job.phase is not JobPhase.RUNNING:
        return None
    try:
        if not allows_solo(job.spec):
            return None
        return RemainingWork(job.spec.rounds - job.next_round, layout_of(job.spec).state_bytes)
    except JobError:
        return None
