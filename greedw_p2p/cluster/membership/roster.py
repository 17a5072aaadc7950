"""The roster: the newest known incarnation and gossiped liveness of every node.

The merge rules follow SWIM (Das et al., DSN 2002):

1. Of two updates about one node, the one about the later incarnation wins.
2. For one incarnation, LEFT is final. Between ALIVE and SUSPECT, the update with the higher version
   wins, and SUSPECT wins a tie.
3. Only a node itself increments its version, to refute a suspicion about it.
"""

from greedw_p2p.cluster.membership.dissemination import TransmitQueue
from greedw_p2p.cluster.membership.gossip_update import GossipUpdate, Liveness
from greedw_p2p.config import Member
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MEMBERS_MAX

UPDATES_PER_MESSAGE = 32


def supersedes(new: GossipUpdate, old: GossipUpdate) -> bool:
    """Return whether ``new`` replaces ``old``, an update about the same node."""
    return _precedence(new) > _precedence(old)


def _precedence(update: GossipUpdate) -> tuple[int, int, int, int]:
    final = update.liveness if update.liveness is Liveness.LEFT else 0
    return (update.member.incarnation, final, update.version, update.liveness)


class Roster:
    """The newest gossip update about every known node, including this one."""

    def __init__(self, me: Member) -> None:
        self._me = me
        self._updates: dict[NodeId, GossipUpdate] = {}
        self._transmit_queue: TransmitQueue[str, GossipUpdate] = TransmitQueue()
        self.refutations = 0
        """The number of suspicions that this node has refuted."""

        self._apply_update(GossipUpdate(me, 0, Liveness.ALIVE))

    def merge(self, updates: tuple[GossipUpdate, ...]) -> tuple[Member, ...]:
        """Merge a peer's updates; return the members that new updates report as alive."""
        learned: list[Member] = []
        for update in updates:
            if update.member.node == self._me.node:
                self._refute(update)
            elif self._apply_update(update) and update.liveness is Liveness.ALIVE:
                learned.append(update.member)
        return tuple(learned)

    def record_alive(self, member: Member) -> None:
        """Record a member as alive because this node has a direct connection to it."""
        self._apply_update(GossipUpdate(member, self._version_of(member), Liveness.ALIVE))

    def declare(self, member: Member, liveness: Liveness) -> None:
        """Gossip the liveness of another node, at its current version."""
        self._apply_update(GossipUpdate(member, self._version_of(member), liveness))

    def update_of(self, node: NodeId) -> GossipUpdate | None:
        """Return the newest update about a node, or None if the node is unknown."""
        return self._updates.get(node)

    def __len__(self) -> int:
        return len(self._updates)

    def least_alive_first(self) -> tuple[NodeId, ...]:
        """Return the other nodes: first those that left, then suspected ones, then live ones."""
        others = (update for node, update in self._updates.items() if node != self._me.node)
        order = sorted(others, key=lambda update: (-update.liveness, update.member.node))
        return tuple(update.member.node for update in order)

    def discard(self, node: NodeId) -> None:
        """Discard the update about a node; later gossip may add it again."""
        self._updates.pop(node, None)
        self._transmit_queue.drop(node)

    def all_updates(self) -> tuple[GossipUpdate, ...]:
        """Return all updates, sorted by node and truncated to fit one message."""
        return tuple(self._updates[node] for node in sorted(self._updates)[:MEMBERS_MAX])

    def take_updates(self) -> tuple[GossipUpdate, ...]:
        """Take the next batch of updates to piggyback on one message."""
        return self._transmit_queue.take(UPDATES_PER_MESSAGE, len(self._updates))

    @property
    def has_pending_updates(self) -> bool:
        """Whether any update still has to be transmitted."""
        return len(self._transmit_queue) > 0

    def _version_of(self, member: Member) -> int:
        known = self._updates.get(member.node)
        if known is None or known.member.incarnation != member.incarnation:
            return 0
        return known.version

    def _apply_update(self, update: GossipUpdate) -> bool:
        known = self._updates.get(update.member.node)
        if known is not None and not supersedes(update, known):
            return False
        self._updates[update.member.node] = update
        self._transmit_queue.put(update.member.node, update)
        return True

    def _refute(self, update: GossipUpdate) -> None:
        """Refute a suspicion about this incarnation by gossiping a higher version."""
        mine = self._updates[self._me.node]
        if update.member.incarnation != self._me.incarnation:
            return
        if update.liveness is Liveness.SUSPECT and update.version >= mine.version:
            self.refutations += 1
            self._apply_update(GossipUpdate(self._me, update.version + 1, Liveness.ALIVE))
