"""The places in the job queue of runs with ranks, and of scripts that compute their own steps.

Such a run has no rounds and no replicated state, so it is not the log's running job. It runs while
its *reservation* is at the head of the queue, which keeps later jobs waiting. A script's pending
job replaces its reservation when it takes over. Reservations are not stored. Their node asks for a
missing one, and removes one whose run has ended.
"""

from collections.abc import Sequence

from greedw_p2p.cluster.log.job_queue import QueuedJob, turn_id
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.peers.reachability import reachable_through
from greedw_p2p.cluster.ranks.effects import ClusterFacts
from greedw_p2p.cluster.ranks.records import RankLinks
from greedw_p2p.description.kinds import RESERVATION, SCRIPT_TURN
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_CONTENT, NO_STATE, JobId, NodeId
from greedw_p2p.wire.messages import Propose, RequestKind


def keep_reservations(
    context: Context, rank_runs: Sequence[JobId], pending_jobs: Sequence[JobId]
) -> None:
    """Ask the leader to make this node's reservations equal to its runs."""
    ledger, me = context.ledger, context.me.node
    if ledger is None or (leader := context.leader) is None:
        return
    kinds = dict.fromkeys(rank_runs, RESERVATION) | {
        turn_id(job): SCRIPT_TURN
        for job in pending_jobs
        if ledger.queued(job) is None and not ledger.has_job(job)
    }
    for job in ledger.waiting_jobs:
        if job.is_reservation and job.origin == me and job.spec.id not in kinds:
            context.out.send(leader, Propose(RequestKind.STOP_JOB, job.spec.id, "it has ended"))
    for name in [name for name in kinds if ledger.queued(name) is None][:1]:
        job = QueuedJob(JobSpec(name, kinds[name], "", NO_CONTENT, 1, 0, 1, 1, None), NO_STATE, me)
        context.out.send(leader, Propose(RequestKind.QUEUE_JOB, name, "", job, ledger.index))


def is_up(context: Context, node: NodeId) -> bool:
    """Return whether a member is this node, or is reachable directly or through a peer."""
    member = None if context.config is None else context.config.find(node)
    return member is not None and (
        context.peers.is_reachable(member.id) or bool(reachable_through(context, node))
    )


def cluster_facts(context: Context) -> ClusterFacts:
    """Return the members, the links and the job whose turn it is."""
    if (ledger := context.ledger) is None:
        return ClusterFacts({})
    first = ledger.running_job or next(iter(ledger.waiting_jobs), None)
    return ClusterFacts(
        {node: context.name_of(node) for node in ledger.config.nodes if is_up(context, node)},
        first.spec.id if first is not None and context.can_serve_requests else None,
        RankLinks(tuple(zip(ledger.view.links, ledger.view.link_updated_at, strict=True))),
    )
