"""Admission of joining nodes, and pacing of rounds for nodes that are catching up.

Rules:

1. Without a running job, a joining node is ready once it knows the log. With a running job, it is
   ready once it has the newest state; until then it follows the log and reports each entry that it
   has committed. A node that will be on standby needs no state.
2. One entry admits at most as many nodes as there are reachable remaining members, so that those
   members alone are a quorum of the new config.
3. A node can only catch up if it applies rounds faster than the cluster produces them. The next
   round therefore waits until all such nodes have the newest entry, or until the interval that they
   request has passed since the previous round started. A round with their participation would take
   about as long. Pacing for a node lasts ``PACED_ROUNDS_MAX`` rounds and then pauses for
   ``IGNORED_US``.
4. After a long round that interval has already passed, but a non-participant must still fetch the
   result and would miss every next round. It therefore gets a fraction of the round's duration for
   the fetch.
"""

from dataclasses import dataclass

from greedw_p2p.config import Member
from greedw_p2p.ids import EntryIndex, MemberId
from greedw_p2p.limits import MEMBERS_MAX
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.membership.peers import Peer
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import WakeAfter

IDLE_LAG = 4
"""Maximum lag, in entries, of a joining node at its admission while no job is running."""

RUNNING_LAG = 1
"""Maximum lag, in entries, while a job is running whose rounds take longer to compute than to
apply."""

RESTING_LAG = 32
"""Maximum lag, in entries, of a standby member's new incarnation, which will also be on standby and
needs no state."""

PACED_ROUNDS_MAX = 64
"""Maximum number of consecutive rounds that wait for one node to catch up."""

IGNORED_US = 300_000_000
"""Time for which no round waits for a node that has used up ``PACED_ROUNDS_MAX``."""

PACE_US_MAX = 30_000_000
"""Longest requested interval that rounds wait for, unless the rounds themselves are long."""

FETCHING_PARTS = 4
"""After a round, lagging nodes get up to a quarter of its duration to fetch the result."""

APPLYING_US = 1_000_000
"""Allowance, beyond the fetch time, for applying a result and reporting the commit."""


@dataclass(slots=True)
class _Patience:
    """The number of rounds that have waited for a node, and the end of its pacing cooldown."""

    rounds: int = 0
    ignored_until_us: int = 0


class Admissions:
    """Selects the nodes to admit and to send commits to, and paces the start of rounds."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._begun_us: int | None = None
        self._ended: tuple[EntryIndex, int] | None = None
        """The newest entry's index, and its local commit time."""

        self._wakes_us: int | None = None
        self._patience: dict[MemberId, _Patience] = {}

    def ready(self, removed: tuple[MemberId, ...]) -> tuple[Member, ...]:
        """Return the ready joining nodes, at most as many as the reachable remaining members."""
        context = self._context
        ledger = context.ledger
        if ledger is None:
            return ()
        ready = [peer.member for peer in self._newcomers(ledger) if self._is_ready(peer, ledger)]
        kept = [m for m in ledger.config.ids if m not in removed and context.peers.is_reachable(m)]
        free = MEMBERS_MAX - len(ledger.config.members)
        return tuple(ready[: max(0, min(len(kept), free))])

    def followers(self) -> tuple[MemberId, ...]:
        """Return the non-members that follow the running job and are sent every commit."""
        ledger = self._context.ledger
        if ledger is None or ledger.running_job is None:
            return ()
        return tuple(
            peer.member.id
            for peer in self._newcomers(ledger)
            if peer.heartbeat is not None and (peer.heartbeat.pace_us or peer.heartbeat.state)
        )

    def pace_us(self) -> int:
        """Return the longest round interval requested by a node that rounds wait for."""
        told = [peer.heartbeat.pace_us for peer in self._waited_for() if peer.heartbeat]
        return max(told, default=0)

    def may_start_round(self) -> bool:
        """Return whether pacing allows the next round to start."""
        ledger = self._context.ledger
        if ledger is not None and (self._ended is None or self._ended[0] != ledger.index):
            self._ended = ledger.index, self._context.now_us
        waited_for = self._waited_for()
        if ledger is None or not waited_for:
            return True
        if all(peer.committed >= ledger.index for peer in waited_for):
            return True
        return not self._is_waiting(self.pace_us())

    def wake_in_time(self) -> None:
        """Schedule a wake-up for the end of the next round's pacing delay.

        Waiting for the next tick instead would stall the round several times as long.
        """
        if self._begun_us is None or self.may_start_round():
            return
        due_us = self._waits_until_us(self._begun_us, self.pace_us())
        if due_us != self._wakes_us:
            self._wakes_us = due_us
            self._context.out.emit(WakeAfter(due_us - self._context.now_us))

    def round_started(self) -> None:
        """Record the start of a round, and charge it to every node that rounds wait for."""
        now_us = self._context.now_us
        self._begun_us = now_us
        for peer in self._waited_for():
            patience = self._patience.setdefault(peer.member.id, _Patience())
            patience.rounds += 1
            if patience.rounds >= PACED_ROUNDS_MAX:
                self._patience[peer.member.id] = _Patience(0, now_us + IGNORED_US)
        known = {peer.member.id for peer in self._context.peers.all()}
        self._patience = {m: p for m, p in self._patience.items() if m in known}

    def _newcomers(self, ledger: Ledger) -> list[Peer]:
        context = self._context
        return [
            peer
            for peer in context.peers.all()
            if peer.heartbeat is not None
            and peer.heartbeat.wants_in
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
        if peer.member.node in ledger.view.resting:
            return peer.committed + RESTING_LAG >= ledger.index
        # While the next round waits for this node, it is about to have the newest result. Requiring
        # that result keeps its first round from stalling on it.
        lag = 0 if self._is_waiting(heartbeat.pace_us) else RUNNING_LAG
        return heartbeat.capable and peer.committed + lag >= ledger.index

    def _is_waiting(self, pace_us: int) -> bool:
        """Return whether the next round may still wait for a node that requests this interval."""
        begun_us = self._begun_us
        return begun_us is not None and self._context.now_us < self._waits_until_us(
            begun_us, pace_us
        )

    def _waits_until_us(self, begun_us: int, pace_us: int) -> int:
        ended_us = begun_us if self._ended is None else max(self._ended[1], begun_us)
        fetching_us = min(pace_us + APPLYING_US, (ended_us - begun_us) // FETCHING_PARTS)
        return max(begun_us + pace_us, ended_us + fetching_us)

    def _waited_for(self) -> list[Peer]:
        """Return the reachable nodes that are catching up and that rounds still wait for."""
        context = self._context
        found: list[Peer] = []
        most_us = PACE_US_MAX
        if self._ended is not None and self._begun_us is not None:
            most_us = max(most_us, (self._ended[1] - self._begun_us) // FETCHING_PARTS)
        for peer in context.peers.all():
            heartbeat = peer.heartbeat
            if heartbeat is None or not 0 < heartbeat.pace_us <= most_us:
                continue
            patience = self._patience.get(peer.member.id, _Patience())
            waits = context.now_us >= patience.ignored_until_us
            if waits and context.peers.is_reachable(peer.member.id):
                found.append(peer)
        return found
