"""What the rounds of a job put on the network."""

from functools import lru_cache

from greedw_p2p.errors import JobError
from greedw_p2p.jobs.registry import layout_of, may_rest, may_train_alone
from greedw_p2p.jobs.spec import JobPhase, JobSpec, JobState
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.view import Traffic


def traffic_after(job: JobState | None) -> Traffic:
    """Return what is summed in each round from here on.

    A kind of job that this version does not know counts as none: the others' view is another one
    then, which shows as soon as a round is to be planned.
    """
    if job is None or job.phase is not JobPhase.RUNNING:
        return Traffic()
    return _traffic_of(job.spec)


@lru_cache(4)  # every entry asks for it
def _traffic_of(spec: JobSpec) -> Traffic:
    try:
        nbytes = layout_of(spec).gradient.nbytes
        alone_units, fewer_units = spec.batch * may_train_alone(spec), spec.batch * may_rest(spec)
    except JobError:
        nbytes = alone_units = fewer_units = 0
    return Traffic(
        nbytes,
        spec.plan,
        spec.grain,
        spec.max_share_percent,
        spec.shares,
        alone_units,
        fewer_units,
    )


def remaining_work(job: JobState | None) -> RemainingWork | None:
    """Return what is left of a running job that one node may train alone."""
    if job is None or job.phase is not JobPhase.RUNNING:
        return None
    try:
        if not may_train_alone(job.spec):
            return None
        return RemainingWork(job.spec.rounds - job.next_round, layout_of(job.spec).state_bytes)
    except JobError:
        return None
