"""The peers as this node hears them: connections, heartbeats, silence.

A connection that ends is noticed at once; silence is judged by the detector.
"""

from dataclasses import dataclass, field
from enum import StrEnum

from greedw_p2p.config import Config, Member
from greedw_p2p.ids import EntryIndex, MemberId, NodeId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.membership.detector import Detector
from greedw_p2p.membership.heartbeat import Heartbeat


class Condition(StrEnum):
    """How a peer looks from here."""

    ALIVE = "alive"
    SUSPECTED = "suspected"
    INDIRECT = "indirect"
    """Others reach it; nothing of it comes in here: the link is down, not the node."""

    FAILED = "failed"
    UNKNOWN = "unknown"
    """It was never met, or has not been heard since this node woke up."""


@dataclass(slots=True)
class Peer:
    """One life of another node, and its newest heartbeat."""

    member: Member
    connected: bool = False
    since_us: int = 0
    heard_us: int | None = None
    lost: str = ""
    heartbeat: Heartbeat | None = None
    told_us: int | None = None
    """When its newest heartbeat came in."""

    silent: bool = field(default=False)
    farewell: Heartbeat | None = None
    """Its last heartbeat, if it said that it was leaving, and then closed the connection."""

    elsewhere: bool = field(default=False)
    """It speaks of another lineage, so it takes no part in ours, alive as it is."""

    doubted: bool = field(default=False)
    """It has not answered since this node woke up, or since a later life of it was met."""

    reachable: bool = field(default=False)
    """It is heard, and says that it hears this node: what follows from all of the above."""

    @property
    def committed(self) -> EntryIndex:
        """Its newest committed entry, as it said; 0 before it has spoken."""
        return EntryIndex(0) if self.heartbeat is None else self.heartbeat.committed


class Peers:
    """All peers that this node has met, by node; the newest life of each."""

    def __init__(self, me: MemberId) -> None:
        self._me = me
        self._peers: dict[NodeId, Peer] = {}
        self._sorted: tuple[Peer, ...] | None = None
        self._now_us = 0
        self._heard_quorum: tuple[Config, bool] | None = None
        """Whether a quorum of a config is heard; forgotten as soon as anybody's reach changes."""

        self.deaf: dict[MemberId, tuple[NodeId, ...]] = {}
        """Whom a peer does not hear, as it has said last: hardly ever does any have to say that."""

        self.newcomers: dict[MemberId, tuple[NodeId, ...]] = {}
        """Who asks a peer to be let in, as it has said last."""

        self.detector = Detector()

    def connected(self, member: Member, now_us: int) -> bool:
        """Note an open connection; False if a later life of the node is known."""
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
        """Note a closed connection; False if it was not of the life in question."""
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
        """Forget a node that was met."""
        known = self._peers.pop(node, None)
        self._sorted = self._heard_quorum = None
        if known is not None:
            self.deaf.pop(known.member.id, None)
            self.newcomers.pop(known.member.id, None)
            self.detector.unwatch(known.member.id)

    def heard(self, sender: MemberId, heartbeat: Heartbeat | None, now_us: int) -> bool:
        """Note that a peer spoke; True if that ends a suspicion or a doubt."""
        known = self.get(sender)
        if known is None:
            return False
        known.elsewhere = False
        if heartbeat is not None:
            known.heartbeat, known.told_us = heartbeat, now_us
        answers_us = None if heartbeat is None else heartbeat.echo_us or None
        return self._heard(known, now_us, answers_us)

    def answered(self, sender: MemberId, sent_us: int, now_us: int) -> bool:
        """Note an answer to what was sent at ``sent_us``; True as above."""
        known = self.get(sender)
        if known is None or not 0 < sent_us <= now_us:
            return False
        comes_back = self._heard(known, now_us, sent_us)
        self.detector.measured(sender, now_us - sent_us, sent_us)
        return comes_back

    def bytes_came(self, node: NodeId, now_us: int) -> bool:
        """Note that bytes of a connected node came in, whole messages or not; True as above."""
        known = self._peers.get(node)
        return known is not None and known.connected and self._heard(known, now_us, None)

    def measured(self, sender: MemberId, rtt_us: int, sent_us: int) -> None:
        """Take in a round trip to a peer: the timers of silence follow from it."""
        self.detector.measured(sender, rtt_us, sent_us)

    def _heard(self, known: Peer, now_us: int, answers_us: int | None) -> bool:
        self._now_us = max(self._now_us, now_us)
        comes_back = self.detector.heard(known.member.id, now_us, answers_us)
        self._look(known)
        if not known.doubted:
            known.heard_us = now_us
        return comes_back

    def _look(self, known: Peer) -> None:
        """Bring what others read to what the detector and the peer itself say.

        To be called after each change of either: the others read it far more often.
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
        """Note that a peer spoke of another lineage: what it said of ours holds no more."""
        known = self.get(sender)
        if known is None:
            return
        known.elsewhere = True
        known.heartbeat = None
        self._heard(known, now_us, None)

    def lineage_changed(self) -> None:
        """Forget what peers said of the lineage that this node has left."""
        for known in self._peers.values():
            known.elsewhere = True
            known.heartbeat = known.farewell = None
            self._look(known)

    def stood_still(self, now_us: int, lag_us: int) -> None:
        """Note for how long this node's own loop stood still; that is no silence of others."""
        self.detector.stood_still(now_us, lag_us)

    def doubt_all(self, now_us: int) -> None:
        """Take nobody for alive that does not answer from now on: this node has slept."""
        self.detector.doubt_all(now_us)
        for known in self._peers.values():
            self._look(known)

    def doubt(self, peer: MemberId, now_us: int) -> None:
        """Take a peer for dead unless it answers now: its node is said to have a later life."""
        self.detector.doubt(peer, now_us)
        known = self.get(peer)
        if known is not None:
            self._look(known)

    def judge(self, now_us: int) -> tuple[tuple[Peer, ...], tuple[Peer, ...]]:
        """Judge silence; return who is late and should be asked, and who is suspected from now."""
        self._now_us = max(self._now_us, now_us)
        found = self.detector.judge(now_us, self._confirmations())
        for peer in found.suspected:
            self._look(self._peers[peer.node])
        late = tuple(self._peers[peer.node] for peer in found.late)
        return late, tuple(self._peers[peer.node] for peer in found.suspected)

    def _confirmations(self) -> dict[MemberId, int]:
        """Return how many of those that are heard say that they do not hear a peer."""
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
        """Return the peer that is exactly this life."""
        known = self._peers.get(member.node)
        return known if known is not None and known.member.id == member else None

    def find(self, node: NodeId) -> Peer | None:
        """Return the newest known life of a node."""
        return self._peers.get(node)

    def condition(self, member: MemberId) -> Condition:
        """Return how one life of a node looks from here; this node itself is alive."""
        if member.node == self._me.node:
            # An older life of this node is as dead as any other.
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
        """Return who said of late that it reaches a peer that is not heard here, sorted."""
        return self.detector.through(member, self._now_us)

    def is_reachable(self, member: MemberId) -> bool:
        """Tell whether this exact life is heard, and says that it hears us."""
        if member.node == self._me.node:
            return member == self._me
        peer = self._peers.get(member.node)
        return peer is not None and peer.reachable and peer.member.id == member

    def hears_quorum(self, config: Config) -> bool:
        """Tell whether this node hears a quorum of the config both ways, itself included."""
        known = self._heard_quorum
        if known is None or known[0] is not config:
            hears = config.is_quorum(tuple(m for m in config.ids if self.is_reachable(m)))
            known = self._heard_quorum = config, hears
        return known[1]

    def is_gone(self, member: MemberId, config: Config) -> bool:
        """Tell whether a quorum of the config does not hear a member, this node among them."""
        # Whom others reach is not gone: it is a link that is down.
        if self.is_reachable(member) or self.through(member):
            return False
        newest = self._peers.get(member.node)
        # Where it has restarted, whom the others hear is a later life.
        has_restarted = newest is not None and newest.member.incarnation > member.incarnation
        return config.is_quorum(
            voter
            for voter in config.ids
            if self.is_reachable(voter)
            and (voter == self._me or has_restarted or member.node in self.deaf.get(voter, ()))
        )

    def deaf_to(self, config: Config) -> tuple[NodeId, ...]:
        """Return the config's nodes that this one does not hear in any life, sorted.

        A node that has restarted is heard, though the life that is a member is not.
        """
        return tuple(sorted(node for node in config.nodes if not self._hears(node)))

    def waiting(self, config: Config | None) -> tuple[NodeId, ...]:
        """Return who is heard, is not in the config and asks to be let in, sorted."""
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
