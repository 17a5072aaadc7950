"""Permanently evicted nodes: a grow-only set of node ids, replicated to all members.

The set needs no consensus, because grow-only sets can be merged in any order. A node that learns of
an eviction persists it, closes its connections to the evicted node and notifies its connected
peers. Other peers are notified when they connect. An eviction thus takes effect as soon as one
member announces it, even before the others have committed an entry without the evicted node.
"""

from collections.abc import Callable, Collection, Iterator
from typing import Final

from greedw_daemon.network.identity_alarm import IdentityAlarm
from greedw_daemon.network.mesh import Mesh
from greedw_daemon.system.log_setup import get_logger
from greedw_p2p.errors import StateDirError
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import EVICTED_MAX
from greedw_p2p.wire.messages import Evicted

EVICTED: Final = (
    "this node was evicted from its cluster; to come back, it needs a new state directory "
    "(--state-dir) and a new invitation"
)

log = get_logger()


class Exclusions:
    """One node's set of evicted nodes. ``write`` persists additions before they take effect."""

    def __init__(
        self,
        nodes: Collection[NodeId] = (),
        write: Callable[[tuple[NodeId, ...]], None] = lambda _: None,
    ) -> None:
        self._nodes = dict.fromkeys(nodes)
        self._write = write

    def __contains__(self, node: object) -> bool:
        return node in self._nodes

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._nodes)

    def add(self, nodes: Collection[NodeId]) -> tuple[NodeId, ...]:
        """Add nodes and return the ones that were not in the set.

        Once the set holds ``EVICTED_MAX`` nodes, further ones are ignored; none is ever dropped.

        Raises:
            StateDirError: the set cannot be written.
        """
        room = EVICTED_MAX - len(self._nodes)
        new = tuple(node for node in dict.fromkeys(nodes) if node not in self._nodes)[:room]
        if new:
            self._write((*self._nodes, *new))
            self._nodes |= dict.fromkeys(new)
        return new

    def clear(self) -> None:
        """Clear the set, for use in a different cluster."""
        self._nodes.clear()


class Evictor:
    """Enforces evictions on one incarnation's connections and propagates them to peers."""

    def __init__(
        self,
        exclusions: Exclusions,
        mesh: Mesh,
        send: Callable[[MemberId, Evicted], None],
        on_evicted: Callable[[NodeId, str], None],
        alarm: IdentityAlarm,
    ) -> None:
        """Set up the evictor. ``on_evicted`` is called to end all other work with an evicted node.

        ``alarm`` is raised if this node itself is evicted.
        """
        self._exclusions = exclusions
        self._mesh = mesh
        self._send = send
        self._on_evicted = on_evicted
        self._alarm = alarm

    def evict(self, nodes: Collection[NodeId]) -> None:
        """Evict the nodes, notify all peers and close the connections to the evicted nodes.

        Raises:
            StateDirError: the eviction could not be persisted and has not taken effect.
        """
        new = self._exclusions.add([node for node in nodes if node != self._mesh.me.node])
        if new:
            for peer in self._mesh.members():
                self._send(peer.id, Evicted(new))
        for node in new:
            member = self._mesh.member_of(node)
            if member is not None:
                self._mesh.disconnect(member.id, "it was evicted")
            self._on_evicted(node, "it was evicted")

    def peer_connected(self, peer: MemberId) -> None:
        """Send all known evictions to a newly connected peer."""
        known = tuple(self._exclusions)
        if known:
            self._send(peer, Evicted(known))

    def handle_message(self, message: Evicted) -> None:
        """Apply the evictions that a peer announces."""
        if self._mesh.me.node in message.nodes:
            self._alarm.report_conflict("the cluster", EVICTED, is_mine=True, is_evicted=True)
        try:
            self.evict(message.nodes)
        except StateDirError as error:
            log.warning("eviction could not be kept", reason=str(error))
