"""Reachability between members, used to choose a leader that all nodes can reach.

Rules:

1. A link may stay down while both its ends are up. A node that cannot reach the leader can neither
   take part in rounds nor be admitted. The member with the fewest unreachable nodes therefore
   becomes the leader.
2. A node counts as unreachable from this node only after ``UNREACHABLE_GRACE_TICKS``, because
   connections are established one by one and stalls are temporary.
3. Machines behind NAT reach only the nodes that accept inbound connections. They still take part,
   because the leader reaches a quorum and sends them its commits.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.stats.plan_changes import format_names
from greedw_p2p.cluster.node.status import HealthWarning
from greedw_p2p.ids import NO_ENTRY, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.cell import CODE_UNKNOWN
from greedw_p2p.links.table import LinkTable
from greedw_p2p.plan.costs.network import is_unreachable

UNREACHABLE_GRACE_TICKS: Final = 12


def reaches_quorum_or_leader(context: Context) -> bool:
    """Return whether this member reaches a quorum, or a leader that does."""
    return context.reaches_quorum or (context.is_member and context.leader_has_quorum)


def dials_only(context: Context, node: NodeId) -> bool:
    """Return whether a node has published that no peer can dial it."""
    cell = context.links.get(writer=node, peer=node)
    return cell is not None and cell.is_unreachable


def reachable_through(context: Context, node: NodeId) -> tuple[NodeId, ...]:
    """Return the peers that reach a member to which this node has no link in the view.

    The result is empty if this node and the member can connect, or if no reachable peer reaches the
    member.
    """
    ledger, me = context.ledger, context.me.node
    if ledger is None or not is_unreachable(ledger.view, me, node):
        return ()
    return peers_reaching(context, node)


def peers_reaching(context: Context, node: NodeId) -> tuple[NodeId, ...]:
    """Return the reachable peers that report reaching any incarnation of a member.

    Peers that do not follow the log yet are skipped, because they know no members.
    """
    return tuple(
        peer.member.node
        for peer in context.peers.all()
        if peer.reachable
        and peer.member.node != node
        and peer.heartbeat is not None
        and peer.heartbeat.entry_id != NO_ENTRY
        and node not in peer.heartbeat.unreachable
    )


def split_by_reach(
    context: Context, holder: MemberId
) -> tuple[tuple[MemberId, ...], tuple[MemberId, ...]]:
    """Split the members into those that can fetch from ``holder`` and those that cannot.

    A member cannot fetch if either side reports the other as unreachable.
    """
    ids, unreachable = (
        () if context.config is None else context.config.ids,
        context.peers.unreachable_reports,
    )
    cut_off = tuple(
        member
        for member in ids
        if holder.node in unreachable.get(member, ()) or member.node in unreachable.get(holder, ())
    )
    return tuple(member for member in ids if member not in cut_off), cut_off


def connectivity_warnings(context: Context) -> tuple[HealthWarning, ...]:
    """Return a health warning if members are cut off because no dialable machine is left."""
    ledger = context.ledger
    if ledger is None or not context.is_member or reaches_quorum_or_leader(context):
        return ()
    view, me = ledger.view, context.me.node
    unreachable = [node for node in view.members if is_unreachable(view, me, node)]
    if not unreachable:
        return ()
    return (
        HealthWarning(
            "network",
            f"{context.my_name} cannot connect to {format_names(unreachable, context.name_of)} "
            "directly: they "
            "need a machine that all of them can dial, and none is reachable",
            "restart that machine, or make one of these machines accept connections: greedw "
            "doctor on it explains how",
        ),
    )


class LeaderReachability:
    """Counts the live nodes that each leader candidate cannot reach in both directions."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._unreachable_since_us: dict[NodeId, int] = {}

    def tick(self) -> None:
        """On the leader, record since when nodes that others reach have been unreachable."""
        context = self._context
        if context.ledger is None or context.ledger.leader != context.me.node:
            self._unreachable_since_us = {}
            return
        now_us, before = context.now_us, self._unreachable_since_us
        self._unreachable_since_us = {
            node: before.get(node, now_us) for node in self._reached_only_by_others()
        }

    @property
    def misses_joining_nodes(self) -> bool:
        """Whether a joining node that others reach has stayed unreachable from this node."""
        config = self._context.config
        return config is not None and any(
            config.find(node) is None for node in self._persistently_unreachable()
        )

    def best_leader(self, members: Sequence[MemberId]) -> MemberId:
        """Return the candidate with the fewest unreachable live nodes; the first on a tie."""
        context = self._context
        waiting = context.peers.admission_requests(context.config)
        if not (waiting or context.peers.unreachable_reports or self._unreachable_since_us):
            return members[0]
        return min(members, key=lambda member: self._unreachable_count(member, waiting))

    def _unreachable_count(self, member: MemberId, waiting: Sequence[NodeId]) -> int:
        """Return the number of live nodes, joining ones included, that a member does not reach."""
        if member == self._context.id:
            return len(self._persistently_unreachable())
        peers = self._context.peers
        missed = [*peers.unreachable_reports.get(member, ())]
        missed += [
            one.node for one, nodes in peers.unreachable_reports.items() if member.node in nodes
        ]
        theirs = peers.newcomers.get(member, ())
        missed += [node for node in waiting if node not in theirs]
        return len({node for node in missed if self._is_reachable(node)})

    def _persistently_unreachable(self) -> list[NodeId]:
        since_us = self._context.now_us - UNREACHABLE_GRACE_TICKS * TICK_US
        return [
            node for node, missed_us in self._unreachable_since_us.items() if missed_us <= since_us
        ]

    def _reached_only_by_others(self) -> list[NodeId]:
        """Return the members and joining nodes that other members reach but this node does not."""
        peers, config = self._context.peers, self._context.config
        if config is None:
            return []
        others = [m for m in config.ids if m != self._context.id and peers.is_reachable(m)]
        joining = {node: None for other in others for node in peers.newcomers.get(other, ())}
        return [
            node
            for node in (*config.nodes, *(node for node in joining if config.find(node) is None))
            if not self._is_reachable(node)
            and any(
                m.node != node and node not in peers.unreachable_reports.get(m, ()) for m in others
            )
        ]

    def _is_reachable(self, node: NodeId) -> bool:
        peer = self._context.peers.find(node)
        return node == self._context.me.node or (peer is not None and peer.reachable)


def nearest_first(links: LinkTable, me: NodeId, members: Iterable[MemberId]) -> list[MemberId]:
    """Sort members by the cost of their link to this node, then by latency, then by id.

    Measured links come first. Latency is measured long before cost, so on a joining node it
    determines the order.
    """

    def preference(member: MemberId) -> tuple[bool, int, bool, int, MemberId]:
        cell = links.get(writer=me, peer=member.node)
        if cell is None:
            return True, CODE_UNKNOWN, True, CODE_UNKNOWN, member
        no_cost, no_latency = cell.cost == CODE_UNKNOWN, cell.latency == CODE_UNKNOWN
        return no_cost, cell.cost, no_latency, cell.latency, member

    return sorted(members, key=preference)
