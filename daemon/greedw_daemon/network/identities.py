"""Track which process represents each node, and detect duplicated identities.

Each process identifies itself in every handshake by a random number drawn at startup. Rules:

1. A restarted node is a newer incarnation in a different process. It replaces the older incarnation
   once the old connection has ended or has been silent for ``SILENCE_TIMEOUT_S``.
2. If the older process is still sending, the new one is a duplicate that runs on a copy of the
   state directory. It is refused, and the error names both processes.
3. An incarnation never has two processes: its number is incremented on disk before a process sends
   anything.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from greedw_p2p.config import Member
from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.limits import MEMBERS_MAX

SILENCE_TIMEOUT_S: Final = 2.0
"""Time without data (eight heartbeats) after which a process can be replaced."""

IN_FLIGHT_S: Final = 0.15
"""How long data from a dead process may still arrive after the Hello of the restarted one."""

_POLL_INTERVAL_S: Final = 0.02

DUPLICATE_HINT: Final = (
    "One of the two runs on a copy of the other's state directory. Stop the copy, start it with a "
    "new, empty state directory (--state-dir), then run greedw join TOKEN there"
)


class ConnectedPeer(Protocol):
    """A connected peer's incarnation, process and time of last activity."""

    @property
    def member(self) -> Member:
        """The peer's incarnation, as a member record."""
        ...

    @property
    def process(self) -> bytes:
        """The random number that identifies the peer's process."""
        ...

    @property
    def last_received_s(self) -> float:
        """Event loop time at which bytes last arrived from the peer."""
        ...


class Identities:
    """Decides whether a process may represent a node."""

    def __init__(self, me: Member, connected: Callable[[NodeId], ConnectedPeer | None]) -> None:
        self._me = me
        self._connected = connected
        self._newest: dict[NodeId, tuple[Member, bytes]] = {}

    def record(self, member: Member, process: bytes) -> None:
        """Record the incarnation and the process that represent a node."""
        self._newest.pop(member.node, None)
        self._newest[member.node] = (member, process)
        while len(self._newest) > 4 * MEMBERS_MAX:
            # Bound the table against unauthenticated clients; keep the most recent nodes.
            del self._newest[next(iter(self._newest))]

    def newest_incarnation(self, node: NodeId) -> Incarnation:
        """Return the newest known incarnation of a node, or 0 if the node is unknown."""
        known = self._newest.get(node)
        return Incarnation(0) if known is None else known[0].incarnation

    def outdated_reason(self, member: Member) -> str:
        """Return an error message if a newer incarnation of the node is known, else empty."""
        if member.incarnation >= self.newest_incarnation(member.node):
            return ""
        newest = self._newest[member.node][0]
        return (
            f"a newer incarnation ({newest.incarnation}) of this node was seen at "
            f"{newest.address}; yours is {member.incarnation}. Was the state directory copied, or "
            f"restored from a backup? {DUPLICATE_HINT}"
        )

    def is_me(self, member: Member) -> bool:
        """Return whether ``member`` has this node's id."""
        return member.node == self._me.node

    def is_connected(self, member: Member, process: bytes) -> bool:
        """Return whether this exact incarnation and process has a control connection."""
        peer = self._connected(member.node)
        return peer is not None and peer.member.id == member.id and peer.process == process

    async def conflict_of(self, member: Member, process: bytes, source: str) -> str:
        """Return the reason why a process may not represent its node, or empty if it may.

        Wait up to ``SILENCE_TIMEOUT_S`` to determine whether the node's previous process is still
        running. ``source`` is the source address of the new connection.
        """
        if self.is_me(member):
            return _duplicate_message(self._me, member, source)
        known = self._newest.get(member.node)
        if known is not None and known[0].id == member.id and known[1] != process:
            return _duplicate_message(known[0], member, source)
        loop = asyncio.get_running_loop()
        arrived_s = loop.time()
        while (old := self._connected(member.node)) is not None and old.process != process:
            if old.last_received_s > arrived_s + IN_FLIGHT_S:
                return _duplicate_message(old.member, member, source)
            if loop.time() - old.last_received_s >= SILENCE_TIMEOUT_S:
                break
            # Poll until the old connection ends, delivers data or times out.
            await asyncio.sleep(_POLL_INTERVAL_S)
        return ""


def _duplicate_message(one: Member, other: Member, source: str) -> str:
    return (
        f"two processes run as node {one.name} ({one.node}): one is at {one.address}, the other, "
        f"called {other.name}, at {other.address} (its connection comes from {source}). "
        f"{DUPLICATE_HINT}"
    )
