"""Control connections between simulated hosts: dialing, message delivery and disconnects.

When a process is killed, its peers receive the messages in flight and then an end of file. When a
machine loses power, its peers receive nothing until it restarts and resets the stale connections.
"""

import functools
import random
from collections import deque
from dataclasses import dataclass

from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.node import effects, events
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import Action, Direction, SimNetwork
from greedw_p2p.testing.transfers import CHANNEL as CONTENT
from greedw_p2p.testing.transfers import Transfers

CONTROL = "control"
BULK = "bulk"
DIAL_US = 300
DIAL_TIMEOUT_US = 1_000_000
RECENT_KEPT = 6


@dataclass(frozen=True, slots=True, eq=False)
class _Link:
    """One connection, with the incarnation at each end."""

    lives: dict[NodeId, MemberId]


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
        self._dialling: set[Direction] = set()
        self._recent: dict[Direction, deque[Action]] = {}
        self.repeats_percent = 0
        """Probability, in percent, that a connection's last messages are delivered again on the
        next connection."""

    def connects(self, one: NodeId, other: NodeId) -> bool:
        """Return whether two hosts are connected."""
        return (one, other) in self._links

    def send(self, source: NodeId, target: NodeId, deliver: Action) -> None:
        """Send a message in order on an open connection."""
        if self.repeats_percent:
            kept = self._recent.setdefault((source, target), deque(maxlen=RECENT_KEPT))
            kept.append(deliver)
        self._network.send(source, target, CONTROL, deliver)

    def dial(self, host: SimHost, target: SimHost) -> None:
        """Connect two hosts after the dial delay, if the target is running and reachable."""
        pair = (host.node_id, target.node_id)
        if pair in self._links or pair in self._dialling:
            return
        self._dialling.add(pair)
        life = host.member.id
        silent = target.has_no_power or self._network.is_blocked(*pair)

        def connect() -> None:
            self._dialling.discard(pair)
            if not host.is_up or host.member.id != life or pair in self._links:
                return
            if silent or target.has_no_power or self._network.is_blocked(*pair):
                host.deliver(events.DialFailed(target.node_id, "connection timed out"))
            elif target.is_up:
                self._connected(host, target)
            else:
                host.deliver(events.DialFailed(target.node_id, "connection refused"))

        self._network.agenda.after(DIAL_TIMEOUT_US if silent else DIAL_US, connect)

    def reset(self, one: NodeId, other: NodeId) -> None:
        """Reset a control connection; only some of the messages in flight are delivered."""
        self._end(one, other, "connection reset by peer", keep=self._rng.randrange(4))

    def reset_bulk(self, one: NodeId, other: NodeId) -> None:
        """Reset a bulk connection; only some of the items in flight are delivered."""
        for deliver in self._network.cut(one, other, BULK, keep=self._rng.randrange(3)):
            deliver()
        self._hosts[one].bulk_lost(other)
        self._hosts[other].bulk_lost(one)

    def given_up(self, host: SimHost, effect: effects.GiveUpOn) -> None:
        """Abort a host's transfers with one incarnation of a peer, and disconnect if asked."""
        far = self._hosts[effect.peer.node]
        if far.member.id != effect.peer and far.is_up:
            return  # a later incarnation has replaced it
        self._transfers.given_up(host, far, effect.reason)
        self._network.cut(host.node_id, far.node_id, BULK)
        host.bulk_lost(far.node_id)
        lost = functools.partial(far.bulk_lost, host.node_id)
        self._network.send(host.node_id, far.node_id, BULK, lost)
        link = self._links.get((host.node_id, far.node_id))
        if effect.hang_up and link is not None and link.lives[far.node_id] == effect.peer:
            self._end(host.node_id, far.node_id, "the other side hung up")

    def closed(self, host: SimHost) -> None:
        """Close an exited process's connections, after the messages in flight are delivered."""
        for one, other in sorted(self._links):
            if one == host.node_id:
                close = functools.partial(self._close, one, other, self._links[one, other])
                self._network.send(one, other, CONTROL, close)
        for other_host in self._hosts.values():
            if other_host is not host:
                lost = functools.partial(other_host.bulk_lost, host.node_id)
                self._network.send(host.node_id, other_host.node_id, BULK, lost)
        self._transfers.forget(host)

    def vanished(self, host: SimHost) -> None:
        """Drop the traffic in flight of a host that lost power, without notifying its peers."""
        for other in self._hosts:
            for channel in (CONTROL, BULK, CONTENT):
                self._network.cut(host.node_id, other, channel)
        self._transfers.forget(host)

    def refused(self, host: SimHost) -> None:
        """Reset the connections that peers still hold to a host's previous incarnation."""
        for one, other in sorted(self._links):
            if one == host.node_id:
                self._end(one, other, "connection reset by peer")
        for other_host in self._hosts.values():
            if other_host is not host:
                self._network.cut(host.node_id, other_host.node_id, BULK)
                other_host.bulk_lost(host.node_id)

    def _connected(self, host: SimHost, target: SimHost) -> None:
        one, other = host.node_id, target.node_id
        link = _Link({one: host.member.id, other: target.member.id})
        self._links[one, other] = self._links[other, one] = link
        host.acquaintances.add(other)
        target.acquaintances.add(one)
        host.deliver(events.PeerConnected(target.member))
        target.deliver(events.PeerConnected(host.member))
        for source, to in ((one, other), (other, one)):
            recent = self._recent.pop((source, to), None)
            if recent is not None and self._rng.randrange(100) < self.repeats_percent:
                for deliver in recent:
                    self._network.send(source, to, CONTROL, deliver)

    def _close(self, one: NodeId, other: NodeId, link: _Link) -> None:
        if self._links.get((one, other)) is link:
            self._end(one, other, "connection closed by peer")

    def _end(self, one: NodeId, other: NodeId, reason: str, *, keep: int = 0) -> None:
        """Close a connection; deliver only the first ``keep`` messages in each direction."""
        link = self._links.pop((one, other), None)
        if link is None:
            return
        del self._links[other, one]
        for deliver in self._network.cut(one, other, CONTROL, keep=keep):
            self._network.agenda.after(0, deliver)
        for near, far in ((one, other), (other, one)):
            self._network.cut(near, far, CONTENT)
            self._transfers.given_up(self._hosts[near], self._hosts[far], reason)
            self._hosts[near].later(0, events.PeerDisconnected(link.lives[far], reason))
