"""Decides whether the running job can continue without a member, at its full speed.

A member is *spare* if all of these hold:

1. It has timed the job, and gets no share. Without a timing, a fast machine would never join.
2. It is not the leader, and the remaining members that hold the current state are a quorum. Standby
   members do not count, because they hold only an older copy.
3. Those members include two machines, so that the loss of one does not lose the job's state. A
   further GPU is no replica in this sense.
"""

from collections.abc import Container

from greedw_p2p.config import Config, Member
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.plan.shares.allocation import round_shares
from greedw_p2p.plan.view import View


def is_spare(
    member: Member, view: View, config: Config, leader: NodeId, capable: Container[MemberId]
) -> bool:
    """Apply the rules. ``capable`` has the members that could take part in the next round."""
    standby = view.standby
    others = (one for one in config.members if one.node != member.node and one.id in capable)
    remaining = [one for one in others if one.node not in standby]
    nodes = [one.node for one in remaining]
    if leader not in nodes or not config.is_quorum(one.id for one in remaining):
        return False
    return _keeps_replicas(member, remaining) and _has_no_share(member.node, view, nodes)


def _keeps_replicas(member: Member, remaining: list[Member]) -> bool:
    return member.is_secondary or sum(not one.is_secondary for one in remaining) >= 2


def _has_no_share(node: NodeId, view: View, remaining: list[NodeId]) -> bool:
    if all(speed.node != node for speed in view.share_speeds):
        return False
    if view.solo_trainer is not None:
        return view.solo_trainer in remaining
    if node in view.standby:
        return True
    nodes = sorted((node, *remaining))
    shares = round_shares(nodes, view.share_speeds, view.workload, view.workload.units)
    return not shares.micro_batches[nodes.index(node)]
