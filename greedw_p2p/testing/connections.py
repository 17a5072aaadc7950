"""Control connections between simulated hosts: dialing, message delivery and disconnects.

When a process is killed, its peers receive the messages in flight and then an end of file. When a
machine loses power, its peers receive nothing until it restarts and resets the stale connections.
"""

import functools
import random
from collections import deque
from dataclasses import dataclass

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import Action, Direction, SimNetwork
from greedw_p2p.testing.transfers import CHANNEL as CONTENT
from greedw_p2p.testing.transfers import Transfers

CONTROL = "control"
BULK = "bulk"
DIAL_US = 300
DIAL_TIMEOUT_US = 1_000_000
REDELIVERED_MAX = 6


@dataclass(frozen=True, slots=True, eq=False)
class _Link:
    """One connection, with the incarnation at each end."""

    incarnations: dict[NodeId, MemberId]


class Connections:
    """The control connections between all pairs of hosts."""

    def __init__(
        self,
        network: SimNetwork,
        transfers: Transfers,
        hosts: dict[NodeId, SimHost],
        rng: random.Random,
    ) -> None:
        self._network = network
        self._transfers = transfers
        self._hosts = hosts
        self._rng = rng
        self._links: dict[Direction, _Link] = {}
        self._dialing: set[Direction] = set()
        self._recent: dict[Direction, deque[Action]] = {}
        self.redelivery_percent = 0
        """Probability, in percent, that a connection's last messages are delivered again on the
        next connection."""

    def is_connected(self, one: NodeId, other: NodeId) -> bool:
        """Return whether two hosts are connected."""
        return (one, other) in self._links

    def send(self, source: NodeId, target: NodeId, deliver: Action) -> None:
        """Send a message in order on an open connection."""
        if self.redelivery_percent:
            kept = self._recent.setdefault((source, target), deque(maxlen=REDELIVERED_MAX))
            kept.append(deliver)
        self._network.send(source, target, CONTROL, deliver)

    def dial(self, host: SimHost, target: SimHost) -> None:
        """Connect two hosts after the dial delay, if the target is running and reachable."""
        pair = (host.node_id, target.node_id)
        if pair in self._links or pair in self._dialing:
            return
        self._dialing.add(pair)
        incarnation = host.member.id
        times_out = target.is_powered_off or self._network.is_blocked(*pair)

        def connect() -> None:
            self._dialing.discard(pair)
            if not host.is_up or host.member.id != incarnation or pair in self._links:
                return
            if times_out or target.is_powered_off or self._network.is_blocked(*pair):
                host.deliver(events.DialFailed(target.node_id, "connection timed out"))
            elif target.is_up:
                self._establish(host, target)
            else:
                host.deliver(events.DialFailed(target.node_id, "connection refused"))

        self._network.agenda.after(DIAL_TIMEOUT_US if times_out else DIAL_US, connect)

    def reset(self, one: NodeId, other: NodeId) -> None:
        """Reset a control connection; only some of the messages in flight are delivered."""
        self._disconnect(one, other, "connection reset by peer", keep=self._rng.randrange(4))

    def reset_bulk(self, one: NodeId, other: NodeId) -> None:
        """Reset a bulk connection; only some of the items in flight are delivered."""
        for deliver in self._network.cut(one, other, BULK, keep=self._rng.randrange(3)):
            deliver()
        self._hosts[one].on_bulk_connection_lost(other)
        self._hosts[other].on_bulk_connection_lost(one)

    def abort_transfers(self, host: SimHost, effect: effects.GiveUpOn) -> None:
        """Abort a host's transfers with one incarnation of a peer, and disconnect if asked."""
        remote = self._hosts[effect.peer.node]
        if remote.member.id != effect.peer and remote.is_up:
            return  # a later incarnation has replaced it
        self._transfers.abort(host, remote, effect.reason)
        self._network.cut(host.node_id, remote.node_id, BULK)
        host.on_bulk_connection_lost(remote.node_id)
        lost = functools.partial(remote.on_bulk_connection_lost, host.node_id)
        self._network.send(host.node_id, remote.node_id, BULK, lost)
        link = self._links.get((host.node_id, remote.node_id))
        if effect.hang_up and link is not None and link.incarnations[remote.node_id] == effect.peer:
            self._disconnect(host.node_id, remote.node_id, "the other side hung up")

    def on_process_exit(self, host: SimHost) -> None:
        """Close an exited process's connections, after the messages in flight are delivered."""
        for one, other in sorted(self._links):
            if one == host.node_id:
                close = functools.partial(self._close, one, other, self._links[one, other])
                self._network.send(one, other, CONTROL, close)
        for other_host in self._hosts.values():
            if other_host is not host:
                lost = functools.partial(other_host.on_bulk_connection_lost, host.node_id)
                self._network.send(host.node_id, other_host.node_id, BULK, lost)
        self._transfers.cancel_all(host)

    def on_power_loss(self, host: SimHost) -> None:
        """Drop the traffic in flight of a host that lost power, without notifying its peers."""
        for other in self._hosts:
            for channel in (CONTROL, BULK, CONTENT):
                self._network.cut(host.node_id, other, channel)
        self._transfers.cancel_all(host)

    def reset_stale(self, host: SimHost) -> None:
        """Reset the connections that peers still hold to a host's previous incarnation."""
        for one, other in sorted(self._links):
            if one == host.node_id:
                self._disconnect(one, other, "connection reset by peer")
        for other_host in self._hosts.values():
            if other_host is not host:
                self._network.cut(host.node_id, other_host.node_id, BULK)
                other_host.on_bulk_connection_lost(host.node_id)

    def _establish(self, host: SimHost, target: SimHost) -> None:
        one, other = host.node_id, target.node_id
        link = _Link({one: host.member.id, other: target.member.id})
        self._links[one, other] = self._links[other, one] = link
        host.known_peers.add(other)
        target.known_peers.add(one)
        host.deliver(events.PeerConnected(target.member))
        target.deliver(events.PeerConnected(host.member))
        for source, to in ((one, other), (other, one)):
            recent = self._recent.pop((source, to), None)
            if recent is not None and self._rng.randrange(100) < self.redelivery_percent:
                for deliver in recent:
                    self._network.send(source, to, CONTROL, deliver)

    def _close(self, one: NodeId, other: NodeId, link: _Link) -> None:
        if self._links.get((one, other)) is link:
            self._disconnect(one, other, "connection closed by peer")

    def _disconnect(self, one: NodeId, other: NodeId, reason: str, *, keep: int = 0) -> None:
        """Close a connection; deliver only the first ``keep`` messages in each direction."""
        link = self._links.pop((one, other), None)
        if link is None:
            return
        del self._links[other, one]
        for deliver in self._network.cut(one, other, CONTROL, keep=keep):
            self._network.agenda.after(0, deliver)
        for local, remote in ((one, other), (other, one)):
            self._network.cut(local, remote, CONTENT)
            self._transfers.abort(self._hosts[local], self._hosts[remote], reason)
            self._hosts[local].deliver_later(
                0, events.PeerDisconnected(link.incarnations[remote], reason)
            )
