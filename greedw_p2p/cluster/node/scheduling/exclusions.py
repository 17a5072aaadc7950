"""The quorum of a job that leaves members out.

A member that is left out has no state, and cannot acknowledge a round. The remaining members must
therefore be a quorum. Rules:

1. If they are not, a config entry suspends the votes of enough left-out members. This is as safe as
   removing them: a quorum of the previous config persists and decides the change.
2. The votes follow the members and the running job, but change only if the new quorum is reachable.
   A job's end therefore does not freeze the cluster while the suspended members sleep.
3. Suspensions last until the next queued job starts, because that job may need them too.
4. A recovered lineage starts without suspensions, and its leader applies rule 1 again.
5. Members whose devices have whole runs count as left out for as long as the quorum needs that. The
   running job restores votes only when the members that can compute are a quorum with them.
"""

from collections.abc import Callable, Collection

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.config import Config, config_for_job
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.ids import MemberId, NodeId


def with_job_quorum(
    context: Context,
    config: Config,
    job: JobState | None,
    busy: Collection[MemberId],
    is_capable: Callable[[MemberId], bool],
) -> Config:
    """Return the next entry's config, with the votes that its job needs."""
    ledger = context.ledger
    running = job if job is not None and job.phase is JobPhase.RUNNING else None
    if ledger is None or (running is None and ledger.waiting_jobs):
        return config
    if running is None:
        wanted = config_for_job(config, ())
    else:
        wanted = config_without_busy(config, running.excluded_nodes, busy)
    if wanted is config:
        return config
    is_training = running is not None and ledger.running_job is not None
    restores_votes = set(wanted.suspended) < set(config.suspended)
    if is_training and restores_votes and not wanted.is_quorum(filter(is_capable, config.ids)):
        return config
    present = filter(context.peers.is_reachable, ledger.config.ids)
    return wanted if wanted.is_quorum(present) else config


def config_without_busy(
    config: Config, excluded: tuple[NodeId, ...], busy: Collection[MemberId]
) -> Config:
    """Return the config in which a job can run while whole runs use the ``busy`` members."""
    for_job = config_for_job(config, excluded)
    absent = excluded + tuple(member.node for member in busy)
    free = [machine.id for machine in config.machines if machine.node not in absent]
    return config_for_job(config, absent) if free and not for_job.is_quorum(free) else for_job


def exclusion_error(
    config: Config, without: Collection[NodeId], name_of: Callable[[NodeId], str]
) -> str:
    """Return why a job cannot run without these nodes; empty if it can."""
    if any(machine.node not in without for machine in config.machines):
        return ""
    named = " and ".join(name_of(node) for node in config.nodes if node in without)
    if all(node in without for node in config.nodes):
        return f"without {named}, no machine would be left"
    return f"without {named}, only further GPUs would be left, and a job needs a machine's first"
