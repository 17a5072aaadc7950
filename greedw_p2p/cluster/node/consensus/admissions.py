"""Admission of joining nodes.

Rules:

1. Without a running job, a joining node is ready once it knows the log. With a running job, it is
   ready once it has the newest state; until then it follows the log and reports each entry that it
   has committed. A node that will be on standby needs no state.
2. One entry admits at most as many voters as there are reachable remaining voters, so that those
   alone are a quorum of the new config.
"""

from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.membership.peers import Peer
from greedw_p2p.cluster.node.consensus.holds import Holds
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.scheduling.timings import unpublished_timings
from greedw_p2p.config import Member
from greedw_p2p.ids import NO_ENTRY, MemberId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.plan.view import ViewDelta

IDLE_LAG = 4
"""Maximum lag, in entries, of a joining node at its admission while no job is running."""

RUNNING_LAG = 1
"""Maximum lag, in entries, while a job is running and the leader does not pause rounds for the node
(``holds.py``)."""

STANDBY_LAG = 32
"""Maximum lag, in entries, of a joining node that will be on standby."""


class Admissions:
    """Selects the nodes to admit and to send commits to."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.holds = Holds(context)
        self._placed_at = NO_ENTRY
        self._is_placed_on_standby: dict[MemberId, bool] = {}

    def ready(self, removed: tuple[MemberId, ...]) -> tuple[Member, ...]:
        """Return the ready joining nodes, within the limit of rule 2."""
        context = self._context
        ledger = context.ledger
        if ledger is None:
            return ()
        ready = [
            peer.member for peer in self._joining_peers(ledger) if self._is_ready(peer, ledger)
        ]
        kept = [m for m in ledger.config.ids if m not in removed and context.peers.is_reachable(m)]
        free = MEMBERS_MAX - len(ledger.config.members)
        voters = [m for m in ready if not m.is_secondary]
        del voters[len(ledger.config.voter_ids.intersection(kept)) :]
        return (*voters, *(m for m in ready if m.is_secondary))[:free]

    def followers(self) -> tuple[MemberId, ...]:
        """Return the non-members that follow the running job and are sent every commit."""
        ledger = self._context.ledger
        if ledger is None or ledger.running_job is None:
            return ()
        return tuple(
            peer.member.id
            for peer in self._joining_peers(ledger)
            if peer.heartbeat is not None and (peer.heartbeat.requests_hold or peer.heartbeat.state)
        )

    def _joining_peers(self, ledger: Ledger) -> list[Peer]:
        context = self._context
        return [
            peer
            for peer in context.peers.all()
            if peer.heartbeat is not None
            and peer.heartbeat.requests_admission
            and peer.member.id not in ledger.config
            and context.peers.is_reachable(peer.member.id)
        ]

    def _is_ready(self, peer: Peer, ledger: Ledger) -> bool:
        """Return whether a joining node is sufficiently up to date to become a member."""
        heartbeat = peer.heartbeat
        if heartbeat is None or not heartbeat.entry_id:
            return False
        if ledger.running_job is None:
            return peer.committed + IDLE_LAG >= ledger.index
        if self._will_be_on_standby(peer, ledger):
            return peer.committed + STANDBY_LAG >= ledger.index
        # While the next round waits for this node, it is about to have the newest result. Requiring
        # that result keeps its first round from stalling on it.
        lag = 0 if self.holds.is_granted(peer.member.node) else RUNNING_LAG
        return heartbeat.capable and peer.committed + lag >= ledger.index

    def _will_be_on_standby(self, peer: Peer, ledger: Ledger) -> bool:
        """Return whether rounds are faster without a joining node, by its timing and links."""
        context = self._context
        member = peer.member
        view = ledger.view
        if member.node in view.members:
            return member.node in view.standby
        is_timed = peer.heartbeat is not None and peer.heartbeat.timing is not None
        if not is_timed or view.workload.min_share or len(view.members) >= MEMBERS_MAX:
            return False
        # This runs after every event, and a view with other members is expensive.
        if self._placed_at != ledger.entry_id:
            self._placed_at = ledger.entry_id
            self._is_placed_on_standby.clear()
        if member.id not in self._is_placed_on_standby:
            config = ledger.config.changed(joined=(member,))
            links = context.links.newer_than(view.links, config.nodes)
            delta = ViewDelta(links, timings=unpublished_timings(context, config))
            after = ledger.view_after(config, delta, ledger.job)
            self._is_placed_on_standby[member.id] = member.node in after.standby
        return self._is_placed_on_standby[member.id]
