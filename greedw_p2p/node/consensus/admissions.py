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
   ``PACING_COOLDOWN_US``.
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

STANDBY_LAG = 32
"""Maximum lag, in entries, of a standby member's new incarnation, which will also be on standby and
needs no state."""

PACED_ROUNDS_MAX = 64
"""Maximum number of consecutive rounds that wait for one node to catch up."""

PACING_COOLDOWN_US = 300_000_000
"""Time for which no round waits for a node that has used up ``PACED_ROUNDS_MAX``."""

ROUND_INTERVAL_US_MAX = 30_000_000
"""Longest requested interval that rounds wait for, unless the rounds themselves are long."""

FETCH_TIME_DIVISOR = 4
"""After a round, lagging nodes get up to a quarter of its duration to fetch the result."""

APPLY_ALLOWANCE_US = 1_000_000
"""Allowance, beyond the fetch time, for applying a result and reporting the commit."""


@dataclass(slots=True)
class _PacingBudget:
    """The number of rounds that have waited for a node, and the end of its pacing cooldown."""

    rounds: int = 0
    ignored_until_us: int = 0


class Admissions:
    """Selects the nodes to admit and to send commits to, and paces the start of rounds."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._round_started_us: int | None = None
        self._last_commit: tuple[EntryIndex, int] | None = None
        """The newest entry's index, and its local commit time."""

        self._wake_at_us: int | None = None
        self._budgets: dict[MemberId, _PacingBudget] = {}

    def ready(self, removed: tuple[MemberId, ...]) -> tuple[Member, ...]:
        """Return the ready joining nodes, at most as many as the reachable remaining members."""
        context = self._context
        ledger = context.ledger
        if ledger is None:
            return ()
        ready = [
            peer.member for peer in self._joining_peers(ledger) if self._is_ready(peer, ledger)
        ]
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
            for peer in self._joining_peers(ledger)
            if peer.heartbeat is not None
            and (peer.heartbeat.min_round_interval_us or peer.heartbeat.state)
        )

    def min_round_interval_us(self) -> int:
        """Return the longest round interval requested by a node that rounds wait for."""
        requested = [
            peer.heartbeat.min_round_interval_us for peer in self._lagging_peers() if peer.heartbeat
        ]
        return max(requested, default=0)

    def may_start_round(self) -> bool:
        """Return whether pacing allows the next round to start."""
        ledger = self._context.ledger
        if ledger is not None and (
            self._last_commit is None or self._last_commit[0] != ledger.index
        ):
            self._last_commit = ledger.index, self._context.now_us
        lagging = self._lagging_peers()
        if ledger is None or not lagging:
            return True
        if all(peer.committed >= ledger.index for peer in lagging):
            return True
        return not self._is_waiting(self.min_round_interval_us())

    def schedule_wake(self) -> None:
        """Schedule a wake-up for the end of the next round's pacing delay.

        Waiting for the next tick instead would stall the round several times as long.
        """
        if self._round_started_us is None or self.may_start_round():
            return
        due_us = self._waits_until_us(self._round_started_us, self.min_round_interval_us())
        if due_us != self._wake_at_us:
            self._wake_at_us = due_us
            self._context.out.emit(WakeAfter(due_us - self._context.now_us))

    def round_started(self) -> None:
        """Record the start of a round, and count it against each lagging node's pacing budget."""
        now_us = self._context.now_us
        self._round_started_us = now_us
        for peer in self._lagging_peers():
            budget = self._budgets.setdefault(peer.member.id, _PacingBudget())
            budget.rounds += 1
            if budget.rounds >= PACED_ROUNDS_MAX:
                self._budgets[peer.member.id] = _PacingBudget(0, now_us + PACING_COOLDOWN_US)
        known = {peer.member.id for peer in self._context.peers.all()}
        self._budgets = {m: p for m, p in self._budgets.items() if m in known}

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
        if peer.member.node in ledger.view.standby:
            return peer.committed + STANDBY_LAG >= ledger.index
        # While the next round waits for this node, it is about to have the newest result. Requiring
        # that result keeps its first round from stalling on it.
        lag = 0 if self._is_waiting(heartbeat.min_round_interval_us) else RUNNING_LAG
        return heartbeat.capable and peer.committed + lag >= ledger.index

    def _is_waiting(self, interval_us: int) -> bool:
        """Return whether the next round may still wait for a node that requests this interval."""
        started_us = self._round_started_us
        return started_us is not None and self._context.now_us < self._waits_until_us(
            started_us, interval_us
        )

    def _waits_until_us(self, started_us: int, interval_us: int) -> int:
        ended_us = (
            started_us if self._last_commit is None else max(self._last_commit[1], started_us)
        )
        fetching_us = min(
            interval_us + APPLY_ALLOWANCE_US, (ended_us - started_us) // FETCH_TIME_DIVISOR
        )
        return max(started_us + interval_us, ended_us + fetching_us)

    def _lagging_peers(self) -> list[Peer]:
        """Return the reachable nodes that are catching up and that rounds still wait for."""
        context = self._context
        lagging: list[Peer] = []
        max_interval_us = ROUND_INTERVAL_US_MAX
        if self._last_commit is not None and self._round_started_us is not None:
            max_interval_us = max(
                max_interval_us,
                (self._last_commit[1] - self._round_started_us) // FETCH_TIME_DIVISOR,
            )
        for peer in context.peers.all():
            heartbeat = peer.heartbeat
            if heartbeat is None or not 0 < heartbeat.min_round_interval_us <= max_interval_us:
                continue
            budget = self._budgets.get(peer.member.id, _PacingBudget())
            is_paced = context.now_us >= budget.ignored_until_us
            if is_paced and context.peers.is_reachable(peer.member.id):
                lagging.append(peer)
        return lagging
