"""The plan that rounds use now, or that they would use. Diagnostic only.

The view's stripes span all members, but a round has only those that can compute. A participant
knows the round's ``Start``. Between rounds, without a job, and on a node that takes no part, the
heartbeats give the members that the leader would select (``node.consensus.participants``).
"""

from collections.abc import Callable

from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.consensus.attempt_plan import nodes_of
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.peers.reachability import reachable_through
from greedw_p2p.cluster.node.scheduling.submission import JobSubmission
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.stripe_selection import IDLE_BYTES
from greedw_p2p.plan.view import View
from greedw_p2p.wire.messages import Start


def current_plan(
    context: Context,
    entry: OpenEntry | None,
    submission: JobSubmission,
    is_capable: Callable[[MemberId], bool],
) -> Plan | None:
    """Return the plan of a full round; None if this node is no member or knows no participant.

    ``is_capable`` is the leader's test of a member.
    """
    ledger = context.ledger
    if ledger is None or not context.is_member:
        return None
    # Use a full round: an epoch's last round may be smaller and have different shares.
    units = 0 if ledger.job is None else ledger.job.spec.round_samples
    if (start := _running_round(context, entry)) is not None:
        return plan_of_start(ledger.view, start, units)
    nodes = nodes_of(_expected_participants(context, ledger, submission, is_capable))
    return plan_among(ledger.view, nodes, units, ledger.leader) if nodes else None


def plan_of_start(view: View, start: Start, units: int) -> Plan:
    """Return the plan of an attempt, but with the shares of a first attempt of ``units``."""
    return make_plan(
        view,
        nodes_of(start.participants),
        units,
        view.workload.nbytes or IDLE_BYTES,
        start.ballot.owner,
        avoid=[(pair.one, pair.other) for pair in start.avoid],
        star=start.star,
        without_samples=nodes_of(start.without_samples),
    )


def plan_among(view: View, nodes: tuple[NodeId, ...], units: int, leader: NodeId) -> Plan:
    """Return the plan of a first attempt. The leader is its root if it takes part."""
    root = leader if leader in nodes else None
    return make_plan(view, nodes, units, view.workload.nbytes or IDLE_BYTES, root)


def unreachable_members(context: Context, ledger: Ledger) -> tuple[NodeId, ...]:
    """Return the members that neither this node nor a peer reaches."""
    return nodes_of(tuple(one for one in ledger.config.ids if not _is_up(context, one)))


def _running_round(context: Context, entry: OpenEntry | None) -> Start | None:
    """Return the ``Start`` of the round on this node, unless it has lost a participant."""
    start = None if entry is None else entry.newest_start
    if start is None or start.kind is not EntryKind.ROUND:
        return None
    return start if all(_is_up(context, one) for one in start.participants) else None


def _expected_participants(
    context: Context,
    ledger: Ledger,
    submission: JobSubmission,
    is_capable: Callable[[MemberId], bool],
) -> tuple[MemberId, ...]:
    """Return the narrowest quorum: the active set, the capable members, or all that are free."""
    view, config, job = ledger.view, ledger.config, ledger.running_job
    up = tuple(member for member in config.ids if _is_up(context, member))
    if job is None:
        return up
    busy = submission.installations.busy_members(job.spec.id)
    free = tuple(member for member in up if member not in busy and not job.excludes(member.node))
    if view.solo_trainer is not None:  # the followers would catch up before a round
        return free
    # A member without a direct link sends this node no heartbeats.
    capable = tuple(m for m in free if is_capable(m) or not context.peers.is_reachable(m))
    active = tuple(member for member in capable if member.node not in view.standby)
    return next((members for members in (active, capable) if config.is_quorum(members)), free)


def _is_up(context: Context, member: MemberId) -> bool:
    peers = context.peers
    return peers.is_reachable(member) or bool(
        peers.reachable_via(member) or reachable_through(context, member.node)
    )
