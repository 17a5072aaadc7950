"""The peer table: connection state, newest heartbeat and reachability of each peer.

A closed connection is noticed immediately; the failure detector handles silence.
"""

from dataclasses import dataclass, field
from enum import StrEnum

from greedw_p2p.config import Config, Member
from greedw_p2p.ids import EntryIndex, MemberId, NodeId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.membership.detector import Detector
from greedw_p2p.membership.heartbeat import Heartbeat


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
    since_us: int = 0
    heard_us: int | None = None
    lost: str = ""
    heartbeat: Heartbeat | None = None
    told_us: int | None = None
    """The time at which the peer's newest heartbeat arrived."""

    silent: bool = field(default=False)
    farewell: Heartbeat | None = None
    """The peer's last heartbeat, if it announced that it was leaving and then disconnected."""

    elsewhere: bool = field(default=False)
    """Whether the peer is in another lineage, so it takes no part in this one although alive."""

    doubted: bool = field(default=False)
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
        self._heard_quorum: tuple[Config, bool] | None = None
        """Cached result of ``hears_quorum``; cleared whenever a peer's reachability changes."""

        self.deaf: dict[MemberId, tuple[NodeId, ...]] = {}
        """The nodes that each peer last reported as unreachable; usually empty."""

        self.newcomers: dict[MemberId, tuple[NodeId, ...]] = {}
        """The nodes that each peer last reported as requesting admission."""

        self.detector = Detector()

    def connected(self, member: Member, now_us: int) -> bool:
        """Record an open connection; return False if a later incarnation is already known."""
        known = self._peers.get(member.node)
        if known is not None and known.member.incarnation > member.incarnation:
            return False
        if known is None or known.member.incarnation < member.incarnation:
            self.forget(member.node)
            known = self._peers[member.node] = Peer(member)
            self._sorted = None
        self._now_us = max(self._now_us, now_us)
        self.detector.watch(member.id, now_us)
        known.member = member
        known.connected = True
        known.since_us = known.heard_us = now_us
        known.farewell = None
        known.elsewhere = False
        known.lost = ""
        self._look(known)
        return True

    def disconnected(self, peer: MemberId, reason: str) -> bool:
        """Record a closed connection; return False if this incarnation was not connected."""
        known = self.get(peer)
        if known is None or not known.connected:
            return False
        self.detector.unwatch(peer)
        known.connected = False
        known.lost = reason
        is_leaving = known.heartbeat is not None and known.heartbeat.leaving
        known.farewell = known.heartbeat if is_leaving else None
        known.heartbeat = None
        self._look(known)
        return True

    def forget(self, node: NodeId) -> None:
        """Discard all state of a node."""
        known = self._peers.pop(node, None)
        self._sorted = self._heard_quorum = None
        if known is not None:
            self.deaf.pop(known.member.id, None)
            self.newcomers.pop(known.member.id, None)
            self.detector.unwatch(known.member.id)

    def heard(self, sender: MemberId, heartbeat: Heartbeat | None, now_us: int) -> bool:
        """Record a message from a peer; return whether it was suspected or unverified before."""
        known = self.get(sender)
        if known is None:
            return False
        known.elsewhere = False
        if heartbeat is not None:
            known.heartbeat, known.told_us = heartbeat, now_us
        answers_us = None if heartbeat is None else heartbeat.echo_us or None
        return self._heard(known, now_us, answers_us)

    def answered(self, sender: MemberId, sent_us: int, now_us: int) -> bool:
        """Record a response to a message sent at ``sent_us``; the result is as for ``heard``."""
        known = self.get(sender)
        if known is None or not 0 < sent_us <= now_us:
            return False
        comes_back = self._heard(known, now_us, sent_us)
        self.detector.measured(sender, now_us - sent_us, sent_us)
        return comes_back

    def bytes_came(self, node: NodeId, now_us: int) -> bool:
        """Record any received bytes, even a partial message; the result is as for ``heard``."""
        known = self._peers.get(node)
        return known is not None and known.connected and self._heard(known, now_us, None)

    def measured(self, sender: MemberId, rtt_us: int, sent_us: int) -> None:
        """Record a round-trip time to a peer; the detector derives its timeouts from these."""
        self.detector.measured(sender, rtt_us, sent_us)

    def _heard(self, known: Peer, now_us: int, answers_us: int | None) -> bool:
        self._now_us = max(self._now_us, now_us)
        comes_back = self.detector.heard(known.member.id, now_us, answers_us)
        self._look(known)
        if not known.doubted:
            known.heard_us = now_us
        return comes_back

    def _look(self, known: Peer) -> None:
        """Recompute a peer's derived state from the detector and the peer's heartbeat.

        Call this after either changes. The state is cached because it is read far more often.
        """
        life = known.member.id
        known.silent = self.detector.is_suspected(life)
        known.doubted = self.detector.is_doubted(life)
        deaf = () if known.heartbeat is None else known.heartbeat.deaf
        if deaf:
            self.deaf[life] = deaf
        elif self.deaf:
            self.deaf.pop(life, None)
        newcomers = () if known.heartbeat is None else known.heartbeat.newcomers
        if newcomers:
            self.newcomers[life] = newcomers
        elif self.newcomers:
            self.newcomers.pop(life, None)
        reachable = (
            known.connected
            and not (known.silent or known.doubted or known.elsewhere)
            and self._me.node not in deaf
        )
        if reachable != known.reachable:
            known.reachable = reachable
            self._heard_quorum = None

    def heard_elsewhere(self, sender: MemberId, now_us: int) -> None:
        """Record a message from a peer in another lineage, and discard the peer's heartbeat."""
        known = self.get(sender)
        if known is None:
            return
        known.elsewhere = True
        known.heartbeat = None
        self._heard(known, now_us, None)

    def lineage_changed(self) -> None:
        """Discard the peers' heartbeats, which refer to the lineage that this node has left."""
        for known in self._peers.values():
            known.elsewhere = True
            known.heartbeat = known.farewell = None
            self._look(known)

    def stood_still(self, now_us: int, lag_us: int) -> None:
        """Record a stall of this node's loop, which must not count as silence of its peers."""
        self.detector.stood_still(now_us, lag_us)

    def doubt_all(self, now_us: int) -> None:
        """Mark all peers as unverified until they respond; called after a suspend."""
        self.detector.doubt_all(now_us)
        for known in self._peers.values():
            self._look(known)

    def doubt(self, peer: MemberId, now_us: int) -> None:
        """Suspect a peer unless it responds now: a later incarnation of it was reported."""
        self.detector.doubt(peer, now_us)
        known = self.get(peer)
        if known is not None:
            self._look(known)

    def judge(self, now_us: int) -> tuple[tuple[Peer, ...], tuple[Peer, ...]]:
        """Run the detector; return the late peers to ping and the newly suspected peers."""
        self._now_us = max(self._now_us, now_us)
        found = self.detector.judge(now_us, self._confirmations())
        for peer in found.suspected:
            self._look(self._peers[peer.node])
        late = tuple(self._peers[peer.node] for peer in found.late)
        return late, tuple(self._peers[peer.node] for peer in found.suspected)

    def _confirmations(self) -> dict[MemberId, int]:
        """Return, for each peer, the number of reachable peers that report it as unreachable."""
        counts: dict[MemberId, int] = {}
        for witness, deaf in self.deaf.items():
            for node in deaf if self.is_reachable(witness) else ():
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
            # An earlier incarnation of this node has failed, like that of any other node.
            return Condition.ALIVE if member == self._me else Condition.FAILED
        peer = self.get(member)
        if peer is None:
            newer = self._peers.get(member.node)
            return Condition.UNKNOWN if newer is None else Condition.FAILED
        if peer.connected and not peer.silent:
            return Condition.UNKNOWN if peer.doubted else Condition.ALIVE
        if self.through(member):
            return Condition.INDIRECT
        return Condition.SUSPECTED if peer.connected else Condition.FAILED

    def through(self, member: MemberId) -> tuple[MemberId, ...]:
        """Return the nodes that recently reported that they can reach a silent peer, sorted."""
        return self.detector.through(member, self._now_us)

    def is_reachable(self, member: MemberId) -> bool:
        """Return whether this node and exactly this incarnation reach each other."""
        if member.node == self._me.node:
            return member == self._me
        peer = self._peers.get(member.node)
        return peer is not None and peer.reachable and peer.member.id == member

    def hears_quorum(self, config: Config) -> bool:
        """Return whether this node reaches a quorum in both directions, counting itself."""
        known = self._heard_quorum
        if known is None or known[0] is not config:
            hears = config.is_quorum(tuple(m for m in config.ids if self.is_reachable(m)))
            known = self._heard_quorum = config, hears
        return known[1]

    def is_gone(self, member: MemberId, config: Config) -> bool:
        """Return whether a member is unreachable from a quorum that includes this node."""
        # If other nodes reach the member, only a link is down.
        if self.is_reachable(member) or self.through(member):
            return False
        newest = self._peers.get(member.node)
        # After a restart, the node that the others reach is a later incarnation.
        has_restarted = newest is not None and newest.member.incarnation > member.incarnation
        return config.is_quorum(
            voter
            for voter in config.ids
            if self.is_reachable(voter)
            and (voter == self._me or has_restarted or member.node in self.deaf.get(voter, ()))
        )

    def deaf_to(self, config: Config) -> tuple[NodeId, ...]:
        """Return the config's nodes from which this node receives no heartbeats, sorted.

        A restarted node is not listed, although the incarnation that is a member is unreachable.
        """
        return tuple(sorted(node for node in config.nodes if not self._hears(node)))

    def waiting(self, config: Config | None) -> tuple[NodeId, ...]:
        """Return the reachable nodes outside the config that request admission, sorted."""
        return tuple(
            peer.member.node
            for peer in self.all()
            if peer.reachable
            and peer.heartbeat is not None
            and peer.heartbeat.wants_in
            and (config is None or config.find(peer.member.node) is None)
        )[:MEMBERS_MAX]

    def _hears(self, node: NodeId) -> bool:
        newest = self._peers.get(node)
        if newest is None or node == self._me.node:
            return node == self._me.node
        return newest.connected and not newest.silent and not newest.doubted
