"""The peer table: connection state, newest heartbeat and reachability of each peer.

A closed connection is noticed immediately; the failure detector handles silence.
"""

from dataclasses import dataclass, field
from enum import StrEnum

from greedw_p2p.cluster.membership.detector import FailureDetector
from greedw_p2p.cluster.membership.heartbeat import Heartbeat
from greedw_p2p.config import Config, Member
from greedw_p2p.ids import EntryIndex, MemberId, NodeId
from greedw_p2p.limits import MEMBERS_MAX


class Condition(StrEnum):
    """A peer's condition as seen from this node."""

    ALIVE = "alive"
    SUSPECTED = "suspected"
    INDIRECT = "indirect"
    """Other nodes reach the peer but this node does not: the link is down, not the peer."""

    FAILED = "failed"
    UNKNOWN = "unknown"
    """The peer was never connected, or has not responded since this node resumed from suspend."""


@dataclass(slots=True)
class Peer:
    """One incarnation of another node, with its newest heartbeat."""

    member: Member
    connected: bool = False
    connected_at_us: int = 0
    last_activity_us: int | None = None
    disconnect_reason: str = ""
    heartbeat: Heartbeat | None = None
    heartbeat_received_us: int | None = None
    """The time at which the peer's newest heartbeat arrived."""

    is_suspected: bool = field(default=False)
    leave_heartbeat: Heartbeat | None = None
    """The peer's last heartbeat, if it announced that it was leaving and then disconnected."""

    is_in_other_lineage: bool = field(default=False)
    """Whether the peer is alive but in another lineage, and so takes no part in this lineage."""

    is_unverified: bool = field(default=False)
    """Whether the peer has yet to respond since this node resumed or saw a later incarnation."""

    reachable: bool = field(default=False)
    """Whether the peer and this node reach each other; derived from the fields above."""

    @property
    def committed(self) -> EntryIndex:
        """The peer's newest committed entry; 0 before its first heartbeat."""
        return EntryIndex(0) if self.heartbeat is None else self.heartbeat.committed


class Peers:
    """The newest known incarnation of every peer that has connected, by node id."""

    def __init__(self, me: MemberId) -> None:
        self._me = me
        self._peers: dict[NodeId, Peer] = {}
        self._sorted: tuple[Peer, ...] | None = None
        self._now_us = 0
        self._quorum_cache: tuple[Config, bool] | None = None
        """Cached result of ``reaches_quorum``; cleared whenever a peer's reachability changes."""

        self.unreachable_reports: dict[MemberId, tuple[NodeId, ...]] = {}
        """The nodes that each peer last reported as unreachable; usually empty."""

        self.newcomers: dict[MemberId, tuple[NodeId, ...]] = {}
        """The nodes that each peer last reported as requesting admission."""

        self.detector = FailureDetector()

    def record_connect(self, member: Member, now_us: int) -> bool:
        """Record an open connection; return False if a later incarnation is already known."""
        known = self._peers.get(member.node)
        if known is not None and known.member.incarnation > member.incarnation:
            return False
        if known is None or known.member.incarnation < member.incarnation:
            self.discard(member.node)
            known = self._peers[member.node] = Peer(member)
            self._sorted = None
        self._now_us = max(self._now_us, now_us)
        self.detector.watch(member.id, now_us)
        known.member = member
        known.connected = True
        known.connected_at_us = known.last_activity_us = now_us
        known.leave_heartbeat = None
        known.is_in_other_lineage = False
        known.disconnect_reason = ""
        self._refresh(known)
        return True

    def record_disconnect(self, peer: MemberId, reason: str) -> bool:
        """Record a closed connection; return False if this incarnation was not connected."""
        known = self.get(peer)
        if known is None or not known.connected:
            return False
        self.detector.unwatch(peer)
        known.connected = False
        known.disconnect_reason = reason
        is_leaving = known.heartbeat is not None and known.heartbeat.leaving
        known.leave_heartbeat = known.heartbeat if is_leaving else None
        known.heartbeat = None
        self._refresh(known)
        return True

    def discard(self, node: NodeId) -> None:
        """Discard all state of a node."""
        known = self._peers.pop(node, None)
        self._sorted = self._quorum_cache = None
        if known is not None:
            self.unreachable_reports.pop(known.member.id, None)
            self.newcomers.pop(known.member.id, None)
            self.detector.unwatch(known.member.id)

    def record_message(self, sender: MemberId, heartbeat: Heartbeat | None, now_us: int) -> bool:
        """Record a message from a peer; return whether it was suspected or unverified before."""
        known = self.get(sender)
        if known is None:
            return False
        known.is_in_other_lineage = False
        if heartbeat is not None:
            known.heartbeat, known.heartbeat_received_us = heartbeat, now_us
        request_sent_us = None if heartbeat is None else heartbeat.echo_us or None
        return self._record_activity(known, now_us, request_sent_us)

    def record_response(self, sender: MemberId, sent_us: int, now_us: int) -> bool:
        """Record a response to a message sent at ``sent_us``.

        Return whether the peer was suspected or unverified before.
        """
        known = self.get(sender)
        if known is None or not 0 < sent_us <= now_us:
            return False
        has_recovered = self._record_activity(known, now_us, sent_us)
        self.detector.record_rtt(sender, now_us - sent_us, sent_us)
        return has_recovered

    def record_bytes(self, node: NodeId, now_us: int) -> bool:
        """Record received bytes, even of a partial message.

        Return whether the peer was suspected or unverified before.
        """
        known = self._peers.get(node)
        return known is not None and known.connected and self._record_activity(known, now_us, None)

    def record_rtt(self, sender: MemberId, rtt_us: int, sent_us: int) -> None:
        """Record a round-trip time to a peer, from which the detector derives its timeouts."""
        self.detector.record_rtt(sender, rtt_us, sent_us)

    def _record_activity(self, known: Peer, now_us: int, request_sent_us: int | None) -> bool:
        self._now_us = max(self._now_us, now_us)
        has_recovered = self.detector.record_activity(known.member.id, now_us, request_sent_us)
        self._refresh(known)
        if not known.is_unverified:
            known.last_activity_us = now_us
        return has_recovered

    def _refresh(self, known: Peer) -> None:
        """Recompute a peer's derived state from the detector and the peer's heartbeat.

        Call this after either changes. The state is cached because it is read far more often.
        """
        member_id = known.member.id
        known.is_suspected = self.detector.is_suspected(member_id)
        known.is_unverified = self.detector.is_unverified(member_id)
        unreachable = () if known.heartbeat is None else known.heartbeat.unreachable
        if unreachable:
            self.unreachable_reports[member_id] = unreachable
        elif self.unreachable_reports:
            self.unreachable_reports.pop(member_id, None)
        newcomers = () if known.heartbeat is None else known.heartbeat.newcomers
        if newcomers:
            self.newcomers[member_id] = newcomers
        elif self.newcomers:
            self.newcomers.pop(member_id, None)
        reachable = (
            known.connected
            and not (known.is_suspected or known.is_unverified or known.is_in_other_lineage)
            and self._me.node not in unreachable
        )
        if reachable != known.reachable:
            known.reachable = reachable
            self._quorum_cache = None

    def record_other_lineage(self, sender: MemberId, now_us: int) -> None:
        """Record a message from a peer in another lineage, and discard the peer's heartbeat."""
        known = self.get(sender)
        if known is None:
            return
        known.is_in_other_lineage = True
        known.heartbeat = None
        self._record_activity(known, now_us, None)

    def lineage_changed(self) -> None:
        """Discard the peers' heartbeats, which refer to the lineage that this node has left."""
        for known in self._peers.values():
            known.is_in_other_lineage = True
            known.heartbeat = known.leave_heartbeat = None
            self._refresh(known)

    def record_stall(self, now_us: int, lag_us: int) -> None:
        """Record a stall of this node's loop, which must not count as silence of its peers."""
        self.detector.record_stall(now_us, lag_us)

    def mark_all_unverified(self, now_us: int) -> None:
        """Mark all peers as unverified until they respond; called after a suspend."""
        self.detector.mark_all_unverified(now_us)
        for known in self._peers.values():
            self._refresh(known)

    def mark_replaced(self, peer: MemberId, now_us: int) -> None:
        """Suspect a peer unless it responds now: a later incarnation of it was reported."""
        self.detector.mark_replaced(peer, now_us)
        known = self.get(peer)
        if known is not None:
            self._refresh(known)

    def detect_failures(self, now_us: int) -> tuple[tuple[Peer, ...], tuple[Peer, ...]]:
        """Run the detector; return the late peers to ping and the newly suspected peers."""
        self._now_us = max(self._now_us, now_us)
        found = self.detector.detect(now_us, self._confirmations())
        for peer in found.suspected:
            self._refresh(self._peers[peer.node])
        late = tuple(self._peers[peer.node] for peer in found.late)
        return late, tuple(self._peers[peer.node] for peer in found.suspected)

    def _confirmations(self) -> dict[MemberId, int]:
        """Return, for each peer, the number of reachable peers that report it as unreachable."""
        counts: dict[MemberId, int] = {}
        for witness, unreachable in self.unreachable_reports.items():
            for node in unreachable if self.is_reachable(witness) else ():
                target = self._peers.get(node)
                if target is not None:
                    counts[target.member.id] = counts.get(target.member.id, 0) + 1
        return counts

    def all(self) -> tuple[Peer, ...]:
        """Return the peers, sorted by node."""
        if self._sorted is None:
            self._sorted = tuple(self._peers[node] for node in sorted(self._peers))
        return self._sorted

    def get(self, member: MemberId) -> Peer | None:
        """Return the peer with exactly this node id and incarnation, or None."""
        known = self._peers.get(member.node)
        return known if known is not None and known.member.id == member else None

    def find(self, node: NodeId) -> Peer | None:
        """Return the newest known incarnation of a node, or None."""
        return self._peers.get(node)

    def condition(self, member: MemberId) -> Condition:
        """Return a member's condition as seen from this node, which itself counts as alive."""
        if member.node == self._me.node:
            # An earlier incarnation of this node counts as failed, as it does for any other node.
            return Condition.ALIVE if member == self._me else Condition.FAILED
        peer = self.get(member)
        if peer is None:
            newer = self._peers.get(member.node)
            return Condition.UNKNOWN if newer is None else Condition.FAILED
        if peer.connected and not peer.is_suspected:
            return Condition.UNKNOWN if peer.is_unverified else Condition.ALIVE
        if self.reachable_via(member):
            return Condition.INDIRECT
        return Condition.SUSPECTED if peer.connected else Condition.FAILED

    def reachable_via(self, member: MemberId) -> tuple[MemberId, ...]:
        """Return the nodes that recently reported that they can reach a silent peer, sorted."""
        return self.detector.reachable_via(member, self._now_us)

    def is_reachable(self, member: MemberId) -> bool:
        """Return whether this node and exactly this incarnation reach each other."""
        if member.node == self._me.node:
            return member == self._me
        peer = self._peers.get(member.node)
        return peer is not None and peer.reachable and peer.member.id == member

    def reaches_quorum(self, config: Config) -> bool:
        """Return whether this node reaches a quorum in both directions, counting itself."""
        known = self._quorum_cache
        if known is None or known[0] is not config:
            is_quorum = config.is_quorum(tuple(m for m in config.ids if self.is_reachable(m)))
            known = self._quorum_cache = config, is_quorum
        return known[1]

    def is_unreachable_from_quorum(self, member: MemberId, config: Config) -> bool:
        """Return whether a member is unreachable from a quorum that includes this node."""
        # If other nodes reach the member, only a link is down.
        if self.is_reachable(member) or self.reachable_via(member):
            return False
        newest = self._peers.get(member.node)
        # After a restart, the node that the others reach is a later incarnation.
        has_restarted = newest is not None and newest.member.incarnation > member.incarnation
        return config.is_quorum(
            voter
            for voter in config.ids
            if self.is_reachable(voter)
            and (
                voter == self._me
                or has_restarted
                or member.node in self.unreachable_reports.get(voter, ())
            )
        )

    def unreachable_nodes(self, config: Config) -> tuple[NodeId, ...]:
        """Return the config's nodes from which this node receives no heartbeats, sorted.

        A restarted node is not listed, although the incarnation that is a member is unreachable.
        """
        return tuple(sorted(node for node in config.nodes if not self._receives_from(node)))

    def admission_requests(self, config: Config | None) -> tuple[NodeId, ...]:
        """Return the reachable nodes outside the config that request admission, sorted."""
        return tuple(
            peer.member.node
            for peer in self.all()
            if peer.reachable
            and peer.heartbeat is not None
            and peer.heartbeat.requests_admission
            and (config is None or config.find(peer.member.node) is None)
        )[:MEMBERS_MAX]

    def _receives_from(self, node: NodeId) -> bool:
        newest = self._peers.get(node)
        if newest is None or node == self._me.node:
            return node == self._me.node
        return newest.connected and not newest.is_suspected and not newest.is_unverified
