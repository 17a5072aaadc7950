"""Config changes that users request: this node's leave, evictions and the tie-breaking vote."""

import asyncio

from greedw_daemon.network.exclusions import EVICTED, Evictor
from greedw_daemon.network.identity_alarm import IdentityAlarm
from greedw_daemon.pending_requests import Requests
from greedw_p2p.cluster.node import events
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.cluster.node.effects import Stopped
from greedw_p2p.errors import DaemonError, Exit


class Removals:
    """Removes nodes and moves the tie-breaking vote, during one incarnation of this node."""

    def __init__(
        self,
        node: Node,
        evictor: Evictor,
        requests: Requests,
        alarm: IdentityAlarm,
        ended: asyncio.Future[Stopped],
    ) -> None:
        """Set up removals; ``ended`` completes when the node leaves or its incarnation ends."""
        self._node = node
        self._evictor = evictor
        self._requests = requests
        self._alarm = alarm
        self._ended = ended

    async def evict(self, name_or_id: str) -> bool:
        """Evict a node permanently: disconnect it immediately, then remove it from the config.

        Return whether the node was a member.

        Raises:
            DaemonError: no node has that name or id, or there is no quorum without it.
        """
        evictions = self._node.evictions
        non_member = evictions.find_non_member(name_or_id)
        if non_member is not None:
            self._evictor.evict((non_member,))
            return False
        self._evictor.evict(evictions.evictable(name_or_id))
        await self._requests.make(lambda number: events.EvictMember(number, name_or_id))
        return True

    async def choose_tie_breaker(self, name_or_id: str) -> None:
        """Give a member the tie-breaking vote, and wait until that is committed.

        Raises:
            DaemonError: no member has that name or id, it is unavailable, or there is no quorum.
        """
        self.check_not_evicted()
        await self._requests.make(lambda number: events.ChooseTieBreaker(number, name_or_id))

    async def leave(self) -> None:
        """Remove this node from the cluster, and wait until it may stop.

        Raises:
            DaemonError: the other members cannot currently commit the removal, or have evicted this
                node.
        """
        self.check_not_evicted()
        await self._requests.make(events.Leave)
        await asyncio.shield(self._ended)

    def check_not_evicted(self) -> None:
        """Check for eviction locally, since the other members reject an evicted node.

        Raises:
            DaemonError: this node was evicted.
        """
        if self._alarm.is_evicted:
            raise DaemonError(EVICTED, exit_code=Exit.REFUSED)
