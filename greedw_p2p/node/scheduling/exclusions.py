"""The quorum of a job that leaves members out.

A member that is left out has no state, and cannot acknowledge a round. The remaining members must
therefore be a quorum. If they lack only the tie-breaking vote, a config entry gives it to the
oldest of them. A tie-breaker that a user has chosen gets it back when the job has ended
(``node/peers/tie_breaker.py``).
"""

from collections.abc import Callable, Collection

from greedw_p2p.config import Config, config_for_job
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.ids import NodeId
from greedw_p2p.node.context import Context


def with_job_quorum(context: Context, config: Config, job: JobState | None) -> Config:
    """Return the next entry's config, with the vote moved if its job needs that.

    The vote moves only to a current member, and only if the new quorum is reachable.
    """
    if job is None or job.phase is not JobPhase.RUNNING or context.config is None:
        return config
    if (moved := config_for_job(config, job.excluded_nodes)) is config:
        return config
    present = tuple(filter(context.peers.is_reachable, context.config.ids))
    return moved if moved.tie_breaker.id in present and moved.is_quorum(present) else config


def exclusion_error(
    config: Config, without: Collection[NodeId], name_of: Callable[[NodeId], str]
) -> str:
    """Return why a job cannot run without these nodes; empty if it can."""
    remaining = [member.id for member in config.voters if member.node not in without]
    if config_for_job(config, without).is_quorum(remaining):
        return ""
    named = " and ".join(name_of(node) for node in config.nodes if node in without)
    return (
        f"without {named}, {len(remaining)} of {len(config.voters)} members would be left, and a "
        f"job needs {config.quorum_size}"
    )
