"""Leader takeover: when a node starts a ballot above 0, to retry or to replace the leader.

This module affects only liveness: starting a ballot is safe at any time. It determines how soon a
dead or stalled proposer is replaced, and keeps dueling proposers from preempting each other
forever.

Rules (see "Leader takeover" in docs/protocol.md):

1. An entry's current proposer is the owner of the highest ballot seen, or the leader if none was
   seen. It is suspected if its exact incarnation is not reachable in both directions, if it reports
   that it reaches no quorum, or if it reports that it cannot compute while a job is running, as
   after the loss of its worker.
2. Members replace a suspected proposer in config order, starting from the leader. Each waits two
   round-trip times per position, so that one finishes before the next starts. The wait for a
   reachable proposer restarts with each ballot; otherwise two members that cannot compute would
   keep preempting each other.
3. Progress is a commit, a ``Start`` or ``Accept`` of a new ballot, or an increase of the progress
   counter in any member's heartbeats. If work is pending and there is no progress within a timeout,
   the proposer itself starts a higher ballot, followed by the others in the same order. The timeout
   is derived from the round time and doubles with each failure.
4. Another node's ``Prepare`` is deferred while the current proposer is reachable, reaches a quorum
   and makes progress. It is answered as soon as one of these conditions fails.
5. While this node reaches no quorum, its timeouts and its failure count are reset. The failure
   count is also reset when a member can take part again or a link between two members recovers,
   because a retry may then succeed.
"""

from dataclasses import dataclass

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.log.proposer import BallotPhase
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.ids import Ballot, EntryIndex, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.scale import latency_us
from greedw_p2p.wire.messages import Heartbeat, Prepare

RECENT_PROGRESS_TICKS = 3
"""A reachable proposer is not preempted if there was progress within this number of ticks."""

DEADLINE_TICKS = 9
"""Minimum time without progress after which a ballot counts as failed."""

ROUNDS_PER_DEADLINE = 4
DOUBLINGS_MAX = 4
POSITION_TICKS = 2
"""Delay between consecutive candidates if the proposer is stalled but not suspected."""

UNABLE_TICKS = 2
"""Time that a proposer may report having no quorum, or being unable to compute, before it is
replaced."""

STEP_US_MIN = 20_000
"""Minimum delay between consecutive candidates for a suspected proposer; covers the latency of a
busy event loop."""

SMOOTHING_TENTHS = 3


@dataclass(slots=True)
class _Suspicion:
    """A suspicion of the current proposer: its start, and this node's delay before takeover."""

    proposer: MemberId
    ballot: Ballot | None
    """The ballot that the delay applies to; None if the proposer is unreachable."""

    since_us: int
    wait_us: int


class LeaderTakeover:
    """Monitors the open entry and decides when this node should start a higher ballot."""

    def __init__(self, context: Context, voting: Voting) -> None:
        self._context = context
        self._voting = voting
        self._suspicion: _Suspicion | None = None
        self._last_active_us: dict[NodeId, int] = {}
        self._progress_counters: dict[MemberId, int] = {}
        self._observed_ballot: tuple[EntryIndex, Ballot | None] | None = None
        self._leader: NodeId | None = None if context.ledger is None else context.ledger.leader
        self._progress_us = context.now_us
        self._started_us = context.now_us
        self._ballot_active_us = context.now_us
        self._round_us = 0
        self._failures = 0
        self._available_members: frozenset[MemberId] = frozenset()
        self._unreachable_pairs: frozenset[tuple[MemberId, NodeId]] = frozenset()

    @property
    def is_idle(self) -> bool:
        """Whether this node has seen no ballot activity for the open entry."""
        entry = self._voting.open
        return entry is None or (entry.active_ballot is None and entry.proposer.ballot is None)

    def tick(self, *, has_no_work: bool) -> None:
        """Update progress tracking; the timeout does not run while ``has_no_work``."""
        context = self._context
        self._record_progress(context.id, context.progress)
        self._reset_failures_on_recovery()
        if not context.reaches_quorum:
            self._reset_timeouts()
        elif has_no_work:
            self._progress_us = context.now_us

    def on_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> None:
        """Record a member's progress counter and whether it can compute."""
        config = self._context.config
        if config is not None and sender in config:
            self._record_progress(sender, heartbeat.progress)
            if self._cannot_compute(sender):
                self._available_members -= {sender}
            elif sender not in self._available_members:
                self._reset_failures_on_recovery()

    def committed(self, entry: Entry) -> None:
        """Record a commit as progress by the entry's leader, and update the round time's EWMA."""
        now_us = self._context.now_us
        seen = self._observed_ballot
        has_started = seen is not None and seen[0] == entry.index and seen[1] is not None
        if entry.kind.trains and has_started and not self._failures:
            elapsed_us = now_us - self._ballot_active_us
            before_us = self._round_us or elapsed_us
            self._round_us = before_us + SMOOTHING_TENTHS * (elapsed_us - before_us) // 10
        self._failures = 0
        self._progress_us = now_us
        self._last_active_us = {} if self._leader is None else {self._leader: now_us}
        self._leader = entry.leader

    def observe(self, entry: OpenEntry) -> None:
        """Record progress if a new ballot has become active since the previous call."""
        seen = (entry.index, entry.active_ballot)
        if seen == self._observed_ballot:
            return
        self._observed_ballot = seen
        if entry.active_ballot is not None:
            now_us = self._context.now_us
            self._progress_us = self._ballot_active_us = now_us
            self._last_active_us[entry.active_ballot.owner] = now_us

    def back_off_us(self) -> int:
        """Return a random backoff for use after a rejection or a failed attempt."""
        return self._context.rng.randrange(TICK_US << min(self._failures, DOUBLINGS_MAX))

    def started(self, *, after_failure: bool) -> None:
        """Record the start of a higher ballot, and count a failure if ``after_failure``."""
        self._failures += after_failure
        self._started_us = self._context.now_us

    def try_defer(self, sender: MemberId, message: Prepare) -> bool:
        """Return whether a ``Prepare`` is deferred, because the current proposer makes progress."""
        entry = self._voting.open
        if entry is None or sender == self._context.id:
            return False
        self.observe(entry)
        if entry.acceptor.refuses(message.ballot) or not self._has_other_active_proposer(
            entry, sender
        ):
            return False
        waiting = entry.deferred_prepare
        if waiting is None or waiting[1].ballot <= message.ballot:
            entry.deferred_prepare = (sender, message)
        return True

    def pop_deferred(self) -> tuple[MemberId, Prepare] | None:
        """Pop the deferred ``Prepare`` if the reason for deferring it has ended."""
        entry = self._voting.open
        waiting = None if entry is None else entry.deferred_prepare
        if entry is None or waiting is None or self._has_other_active_proposer(entry, waiting[0]):
            return None
        entry.deferred_prepare = None
        return waiting

    def should_start_ballot(self, entry: OpenEntry) -> bool:
        """Return whether this node, which must be a member, should start a higher ballot."""
        context = self._context
        if context.now_us < entry.leader_state.retry_us:
            return False
        # This runs after every event, so the most expensive check comes last.
        return self._is_turn(entry) and context.reaches_quorum

    def _is_turn(self, entry: OpenEntry) -> bool:
        """Return whether the current proposer has timed out and it is this node's turn."""
        context = self._context
        current = self._current_proposer(entry)
        if current == context.id:
            if entry.proposer.phase is BallotPhase.IDLE:
                return not self._is_other_ballot_progressing(entry)
            return self._is_stalled(self._timeout_us())
        suspicion = self._update_suspicion(current, entry.acceptor.promised)
        if suspicion is None:
            usual_us = self._timeout_us() * 3 // 2
            step_us = POSITION_TICKS * TICK_US
            return self._is_stalled(usual_us) and self._is_stalled(
                usual_us + step_us * self._position(current)
            )
        due_us = suspicion.since_us + suspicion.wait_us
        last_active_us = self._last_active_us.get(current.node, 0)
        if last_active_us > suspicion.since_us:
            # The proposer is active; only this node cannot reach it.
            due_us = max(due_us, last_active_us + RECENT_PROGRESS_TICKS * TICK_US)
        return context.now_us >= due_us

    def _current_proposer(self, entry: OpenEntry) -> MemberId:
        """Return the owner of the highest ballot seen, or the leader if none was seen."""
        ledger, newest = self._ledger(), entry.active_ballot
        promised = entry.acceptor.promised
        if promised is not None and (newest is None or newest < promised):
            newest = promised
        member = ledger.config.find(ledger.leader if newest is None else newest.owner)
        assert member is not None, "ballot owners and the leader are members"
        return member.id

    def _record_progress(self, member: MemberId, counter: int) -> None:
        if counter > self._progress_counters.get(member, 0):
            self._progress_us = self._context.now_us
        self._progress_counters[member] = counter

    def _reset_failures_on_recovery(self) -> None:
        """Reset the failure count when a member can take part again or a link recovers."""
        context, entry = self._context, self._voting.open
        if context.ledger is None or entry is None:
            return
        fit = (m for m in context.ledger.config.ids if not self._cannot_compute(m))
        able = frozenset(m for m in fit if not self._is_unreachable(m))
        unreachable = frozenset(
            (m, node) for m, nodes in context.peers.unreachable_reports.items() for node in nodes
        )
        if able - self._available_members or self._unreachable_pairs - unreachable:
            self._failures = 0
            entry.leader_state.retry_us = min(entry.leader_state.retry_us, context.now_us)
        self._available_members, self._unreachable_pairs = able, unreachable

    def _reset_timeouts(self) -> None:
        """Reset the timeouts and the failure count while no quorum is reachable."""
        self._failures = 0
        self._suspicion = None
        self._progress_us = self._started_us = self._context.now_us
        entry = self._voting.open
        if entry is not None:
            entry.leader_state.retry_us = 0

    def _has_other_active_proposer(self, entry: OpenEntry, sender: MemberId) -> bool:
        """Return whether a proposer other than ``sender`` is reachable and makes progress.

        A proposer that has only received promises does not count, so the higher of two competing
        ballots wins. A node that reaches no quorum cannot make progress, and assumes that no other
        proposer can.
        """
        if not self._context.reaches_quorum:
            return False
        ledger = self._ledger()
        acting = ledger.config.find(
            ledger.leader if entry.active_ballot is None else entry.active_ballot.owner
        )
        if acting is None or acting.id == sender:
            return False
        able = not self._is_unreachable(acting.id) and self._can_lead(acting.id)
        return able and self._has_recent_progress()

    def _has_recent_progress(self) -> bool:
        return self._context.now_us - self._progress_us < RECENT_PROGRESS_TICKS * TICK_US

    def _is_other_ballot_progressing(self, entry: OpenEntry) -> bool:
        """Return whether another node owns the active ballot and there was recent progress."""
        active = entry.active_ballot
        return (
            active is not None
            and active.owner != self._context.me.node
            and self._has_recent_progress()
        )

    def _is_stalled(self, wait_us: int) -> bool:
        return self._context.now_us - max(self._progress_us, self._started_us) >= wait_us

    def _timeout_us(self) -> int:
        usual_us = max(DEADLINE_TICKS * TICK_US, ROUNDS_PER_DEADLINE * self._round_us)
        return usual_us << min(self._failures, DOUBLINGS_MAX)

    def _update_suspicion(self, current: MemberId, promised: Ballot | None) -> _Suspicion | None:
        """Return the suspicion of the current proposer, or None if it is not suspected."""
        lost = self._is_unreachable(current)
        if not lost and self._can_lead(current):
            self._suspicion = None
            return None
        known, ballot = self._suspicion, None if lost else promised
        if known is None or (known.proposer, known.ballot) != (current, ballot):
            position, step_us = self._position(current), self._step_us()
            wait_us = 0 if lost else UNABLE_TICKS * TICK_US + step_us
            if position:
                wait_us += position * step_us + self._context.rng.randrange(step_us)
            known = self._suspicion = _Suspicion(current, ballot, self._context.now_us, wait_us)
        return known

    def _is_unreachable(self, member: MemberId) -> bool:
        return not self._context.peers.is_reachable(member)

    def _reaches_quorum(self, member: MemberId) -> bool:
        """Return whether a reachable member reaches a quorum; assume so without a heartbeat."""
        if member == self._context.id:
            return self._context.reaches_quorum
        peer = self._context.peers.get(member)
        return peer is None or peer.heartbeat is None or peer.heartbeat.reaches_quorum

    def _can_lead(self, proposer: MemberId) -> bool:
        """Return whether a reachable proposer can advance the entry, judging by its heartbeat."""
        context = self._context
        if proposer == context.id:
            return context.reaches_quorum
        peer = context.peers.get(proposer)
        heartbeat = None if peer is None else peer.heartbeat
        if heartbeat is None or not heartbeat.reaches_quorum:
            return heartbeat is None
        ledger = self._ledger()
        # A heartbeat from before the job started, or about an older round, is no evidence for this
        # round.
        return ledger.running_job is None or heartbeat.capable or heartbeat.committed < ledger.index

    def _position(self, current: MemberId) -> int:
        """Return this node's position among the candidates to replace the current proposer.

        Candidates are ranked in config order, starting from the leader. While a job is running,
        members that cannot compute come last, because all they can do is name another leader.
        """
        context, ledger = self._context, self._ledger()
        ids = ledger.config.ids
        start = ledger.config.nodes.index(ledger.leader)
        places = [
            (self._cannot_compute(member), position)
            for position, member in enumerate((*ids[start:], *ids[:start]))
            if member == context.id
            or (
                member != current
                and not self._is_unreachable(member)
                and self._reaches_quorum(member)
            )
        ]
        mine = (len(ids) - start + ids.index(context.id)) % len(ids)
        return sorted(places).index((self._cannot_compute(context.id), mine))

    def _cannot_compute(self, member: MemberId) -> bool:
        if self._ledger().running_job is None:
            return False
        if member == self._context.id:
            return not self._context.is_capable
        peer = self._context.peers.get(member)
        return peer is None or peer.heartbeat is None or not peer.heartbeat.capable

    def _step_us(self) -> int:
        """Return the delay per position: two round-trip times to the farthest measured member."""
        context, config = self._context, self._ledger().config
        cells = [context.links.get(writer=context.me.node, peer=node) for node in config.nodes]
        longest_us = max(
            (latency_us(cell.latency) for cell in cells if cell is not None), default=0
        )
        return max(4 * longest_us, STEP_US_MIN)

    def _ledger(self) -> Ledger:
        assert self._context.ledger is not None, "a candidate is a member, so it knows the log"
        return self._context.ledger
