"""Derive the planner's inputs from a job: its workload per round and its remaining work."""

from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.repair_schedule import mean_repair_interval
from greedw_p2p.description.round_traffic import overlap_units, sent_bytes
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.mode import RemainingWork
from greedw_p2p.plan.view import ViewDelta, Workload

DISTURBED_ROUNDS: Final = 6
"""Number of rounds after a kept step whose times do not count. A longer evaluation is a real
slowdown of its machine, and the shares follow it."""


def workload_after(job: JobState | None) -> Workload:
    """Return the workload of the rounds that follow an entry with this job state."""
    if job is None or job.phase is not JobPhase.RUNNING:
        return Workload()
    return _workload_of(job.spec, job.excluded_nodes)


@lru_cache(4)  # called for every entry
def _workload_of(spec: JobSpec, excluded: tuple[NodeId, ...]) -> Workload:
    return Workload(
        sent_bytes(spec),
        spec.mode.plan,
        spec.unit_samples,
        spec.mode.max_share_percent,
        spec.mode.shares,
        spec.round_size * spec.allows_solo,
        spec.round_size * spec.allows_solo,
        repair_interval=mean_repair_interval(spec),
        overlap_units=overlap_units(spec),
        excluded_nodes=excluded,
    )


def without_disturbed_times(delta: ViewDelta, job: JobState | None) -> ViewDelta:
    """Return the delta without the work units of a round that a script's evaluation has slowed."""
    if not is_disturbed(job):
        return delta
    return replace(delta, reports=tuple(replace(report, units=0) for report in delta.reports))


def is_disturbed(job: JobState | None) -> bool:
    """Return whether a script may have evaluated or saved during the round that led to ``job``.

    At most half of the rounds count as disturbed, so that a real slowdown is always noticed.
    """
    if job is None or job.spec.script is None:
        return False
    keeps, last = job.spec.keeps_state_after, job.next_round - 1
    for age in range(DISTURBED_ROUNDS):
        if keeps(last - age):
            return not any(keeps(last - age - earlier) for earlier in range(1, 2 * age + 2))
    return False


def remaining_work(job: JobState | None) -> RemainingWork | None:
    """Return the remaining work of a running job that permits single-node mode, else None."""
    if job is None or job.phase is not JobPhase.RUNNING:
        return None
    spec = job.spec
    rounds, intervals = spec.rounds - job.next_round, spec.script.keep_every if spec.script else ()
    steps = spec.optimizer_steps - spec.steps_before(job.next_round)
    kept_states = steps // min(intervals) if intervals else 0
    follows_own_steps = bool(spec.script and spec.script.first_step) and spec.resumed_from is None
    work = RemainingWork(rounds, spec.state_bytes, kept_states, follows_own_steps)
    return work if spec.allows_solo else None
