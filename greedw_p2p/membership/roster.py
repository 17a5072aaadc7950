"""The roster: the newest known incarnation and gossiped liveness of every node.

The merge rules follow SWIM (Das et al., DSN 2002):

1. Of two updates about one node, the one about the later incarnation wins.
2. For one incarnation, LEFT is final. Between ALIVE and SUSPECT, the update with the higher version
   wins, and SUSPECT wins a tie.
3. Only a node itself increments its version, to refute a suspicion about it.
"""

from greedw_p2p.config import Member
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.membership.dissemination import TransmitQueue
from greedw_p2p.membership.rumour import Liveness, Rumour

RUMOURS_PER_MESSAGE = 32


def supersedes(new: Rumour, old: Rumour) -> bool:
    """Return whether ``new`` replaces ``old``, an update about the same node."""
    return _rank(new) > _rank(old)


def _rank(rumour: Rumour) -> tuple[int, int, int, int]:
    final = rumour.liveness if rumour.liveness is Liveness.LEFT else 0
    return (rumour.member.incarnation, final, rumour.word, rumour.liveness)


class Roster:
    """The newest gossip update about every known node, including this one."""

    def __init__(self, me: Member) -> None:
        self._me = me
        self._rumours: dict[NodeId, Rumour] = {}
        self._news: TransmitQueue[str, Rumour] = TransmitQueue()
        self.refutations = 0
        """The number of suspicions that this node has refuted."""

        self._learn(Rumour(me, 0, Liveness.ALIVE))

    def merge(self, rumours: tuple[Rumour, ...]) -> tuple[Member, ...]:
        """Merge a peer's updates; return the members that new updates report as alive."""
        learned: list[Member] = []
        for rumour in rumours:
            if rumour.member.node == self._me.node:
                self._refute(rumour)
            elif self._learn(rumour) and rumour.liveness is Liveness.ALIVE:
                learned.append(rumour.member)
        return tuple(learned)

    def saw(self, member: Member) -> None:
        """Record a member as alive because this node has a direct connection to it."""
        self._learn(Rumour(member, self._word_of(member), Liveness.ALIVE))

    def declare(self, member: Member, liveness: Liveness) -> None:
        """Gossip the liveness of another node, at its current version."""
        self._learn(Rumour(member, self._word_of(member), liveness))

    def rumour_of(self, node: NodeId) -> Rumour | None:
        """Return the newest update about a node, or None if the node is unknown."""
        return self._rumours.get(node)

    def __len__(self) -> int:
        return len(self._rumours)

    def least_alive_first(self) -> tuple[NodeId, ...]:
        """Return the other nodes in the order left, suspected, alive."""
        others = (rumour for node, rumour in self._rumours.items() if node != self._me.node)
        order = sorted(others, key=lambda rumour: (-rumour.liveness, rumour.member.node))
        return tuple(rumour.member.node for rumour in order)

    def forget(self, node: NodeId) -> None:
        """Discard the update about a node; later gossip may add it again."""
        self._rumours.pop(node, None)
        self._news.drop(node)

    def everything(self) -> tuple[Rumour, ...]:
        """Return all updates, sorted by node and truncated to fit one message."""
        return tuple(self._rumours[node] for node in sorted(self._rumours)[:MEMBERS_MAX])

    def news(self) -> tuple[Rumour, ...]:
        """Take the next batch of updates to piggyback on one message."""
        return self._news.take(RUMOURS_PER_MESSAGE, len(self._rumours))

    @property
    def has_news(self) -> bool:
        """Whether any update still has to be transmitted."""
        return len(self._news) > 0

    def _word_of(self, member: Member) -> int:
        known = self._rumours.get(member.node)
        if known is None or known.member.incarnation != member.incarnation:
            return 0
        return known.word

    def _learn(self, rumour: Rumour) -> bool:
        known = self._rumours.get(rumour.member.node)
        if known is not None and not supersedes(rumour, known):
            return False
        self._rumours[rumour.member.node] = rumour
        self._news.put(rumour.member.node, rumour)
        return True

    def _refute(self, rumour: Rumour) -> None:
        """Refute a suspicion about this incarnation by gossiping a higher version."""
        mine = self._rumours[self._me.node]
        if rumour.member.incarnation != self._me.incarnation:
            return
        if rumour.liveness is Liveness.SUSPECT and rumour.word >= mine.word:
            self.refutations += 1
            self._learn(Rumour(self._me, rumour.word + 1, Liveness.ALIVE))
