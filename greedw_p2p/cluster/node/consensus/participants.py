"""Participant selection: the members of the next attempt, and the edges it may use.

Rules:

1. A participant is a member, in its exact incarnation, that is reachable in both directions and
   capable. A capable member reports that it has a worker, and that it has or is about to have the
   running job's state. A member that the job excludes is not capable.
2. The capable members must be a quorum of the config, because only a node with the previous state
   and the result may acknowledge a round. Otherwise no attempt starts, and the reason lists what
   each of the other members lacks.
3. A tree edge must not join two participants that are unreachable in either direction, or whose
   edge failed during this entry. A member that can be connected only over such edges does not take
   part.
4. A retry is restricted to the participants of the previous attempt if they are a quorum, so that
   they keep their samples and partial sums. Otherwise all samples are reassigned.
5. Standby members (``plan.standby``) do not take part as long as the active set is a quorum and
   includes the leader. No other member is dropped for being slow.
6. A member that has failed on its samples takes part without any, because the quorum may need it.
   Rules 4 and 5 yield if they leave no *substitute*, an unpaused member that has not failed in this
   round. The round waits for a substitute that must first fetch the state, for at most the limit of
   a hold. Without any substitute, the samples are divided as usual.
"""

from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import TypeAlias

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.consensus.holds import hold_limit_us
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.progress import JobState
from greedw_p2p.ids import EntryIndex, JobId, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.costs.broadcast import rounding_signatures_of
from greedw_p2p.plan.costs.network import unreachable_peers
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.view import RoundingSignatures, View
from greedw_p2p.wire.messages import ATTEMPTS_KEPT, Heartbeat, NodePair, Participants

LAG_MAX = 4
"""Maximum lag in entries that a participant's newest heartbeat may show; commits may be in transit.
"""

FIRST_REPORT_US = 8 * TICK_US
"""Time after a job's start within which each member must report whether it can compute. A member
that has not committed the start by then is incapable: its worker may hang in the previous job."""

STAR_FROM_ATTEMPT = 2
"""Number of attempts at one entry after which all participants send directly to the root."""

_BlockedEdges: TypeAlias = dict[NodeId, set[NodeId]]
"""For each node, the nodes with which it cannot share a tree edge. The relation is symmetric."""


@dataclass(frozen=True, slots=True)
class SelectedParticipants:
    """The participants of the next attempt; ``fault`` is the reason if no attempt is possible."""

    participants: Participants = ()
    earlier_participants: tuple[Participants, ...] = ()
    avoid: tuple[NodePair, ...] = ()
    fault: str = ""
    without_samples: Participants = ()
    needs_substitutes: bool = False
    """Whether members have failed, and substitutes either take part or are awaited (rule 6)."""


class ParticipantSelection:
    """Selects the participants of an attempt, based on heartbeats."""

    def __init__(self, context: Context, lost_workers: Callable[[], Container[MemberId]]) -> None:
        """``lost_workers`` returns the members that will never compute the running job."""
        self._context = context
        self._lost_workers = lost_workers
        self._lag: dict[MemberId, int] = {}
        self._last_contributors: frozenset[MemberId] = frozenset()
        self._job: JobId | None = None
        self._job_start_index: EntryIndex | None = None
        self._first_report_deadline_us = 0

    def on_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> None:
        """Record a member's lag at the time when its heartbeat arrives."""
        ledger = self._context.ledger
        if ledger is not None:
            self._lag[sender] = ledger.index - heartbeat.committed

    def committed(self, entry: Entry) -> None:
        """Record an entry's contributors, and the start of a job: earlier heartbeats predate it."""
        ledger = self._ledger()
        self._last_contributors = frozenset(part.member for part in entry.contributions)
        running = None if ledger.running_job is None else ledger.running_job.spec.id
        if running != self._job:
            self._job, self._job_start_index = running, entry.index
            self._first_report_deadline_us = self._context.now_us + FIRST_REPORT_US
        if len(self._lag) > len(ledger.config.members):
            self._lag = {m: lag for m, lag in self._lag.items() if m in ledger.config}

    def is_capable(self, member: MemberId) -> bool:
        """Return whether a member can compute in the next round, according to its heartbeats."""
        context = self._context
        if member == context.id:
            return context.is_capable
        peer = context.peers.get(member)
        if peer is None or peer.heartbeat is None or not context.peers.is_reachable(member):
            return False
        if context.job_excludes(member.node):
            return False
        predates_job = (
            self._job_start_index is not None and peer.heartbeat.committed < self._job_start_index
        )
        if predates_job and context.now_us < self._first_report_deadline_us:
            return True  # it was ready at the job's start and has not reported since
        is_up_to_date = member in self._last_contributors or self._lag.get(member, 0) <= LAG_MAX
        return peer.heartbeat.capable and is_up_to_date

    def has_state(self, member: MemberId) -> bool:
        """Return whether a member can serve the running job's state, with or without a worker."""
        context = self._context
        if member == context.id:
            return bool(context.state) or context.is_capable
        peer = context.peers.get(member)
        heartbeat = None if peer is None else peer.heartbeat
        reports_state = (
            heartbeat is not None and bool(heartbeat.state) and context.peers.is_reachable(member)
        )
        return reports_state or self.is_capable(member)

    def new_rounding_signatures(self) -> RoundingSignatures | None:
        """Return the rounding signatures for the next entry; None if the view has them already.

        Only a capable member's heartbeat is known to describe the running job.
        """
        context, ledger = self._context, self._ledger()
        job, agreed = ledger.running_job, ledger.view.workload.rounding_signatures
        if job is None:
            return None
        signatures = {} if agreed is None else agreed.by_node()
        if context.is_capable:
            signatures[context.me.node] = context.rounding_signature
        for peer in context.peers.all():
            if peer.heartbeat is not None and peer.heartbeat.capable:
                signatures[peer.member.node] = peer.heartbeat.rounding_signature
        newest = rounding_signatures_of(signatures, ledger.config.nodes, job.spec.payload_bytes)
        return None if newest == agreed else newest or RoundingSignatures()

    def no_round_reason(self) -> str:
        """Return the reason why no node can start a round of the running job, or an empty string.

        The result is also empty if this node reaches the leader but no quorum, because the members
        that it does not reach may be up.
        """
        config, context = self._ledger().config, self._context
        if self._ledger().running_job is None:
            return ""
        if context.leader_has_quorum and not context.reaches_quorum:
            return ""
        capable = tuple(member for member in config.ids if self.is_capable(member))
        if not config.is_quorum(capable):
            return self._no_quorum_reason(capable)
        return self._substitute_wait_reason(capable)

    def select(
        self, entry: OpenEntry, *, among: frozenset[MemberId] | None = None
    ) -> SelectedParticipants:
        """Select the participants of the next attempt at this entry, with this node as the leader.

        If ``among`` is given, only those members are considered.
        """
        context, config = self._context, self._ledger().config
        capable = tuple(member for member in config.ids if self.is_capable(member))
        failed = self._failed_members(entry)
        eligible = tuple(member for member in capable if member not in failed)
        substitutes = self._substitutes().intersection(eligible)

        def has_substitute(members: Container[MemberId]) -> bool:
            return not substitutes or any(member in members for member in substitutes)

        if among is not None and has_substitute(among):
            eligible = tuple(member for member in eligible if member in among)
        if not config.is_quorum(capable):
            return SelectedParticipants(fault=self._no_quorum_reason(capable))
        if context.id not in eligible:
            return SelectedParticipants(
                fault=f"the leader {context.my_name} cannot take part in the round"
            )
        if has_substitute(active := self._without_standby(eligible)):
            eligible = active
        newest = entry.newest_start
        kept = tuple(m for m in eligible if newest is not None and m in newest.participants)
        blocked = self._blocked_edges(entry, kept)
        connected = self._connected_members(kept, blocked)
        if not config.is_quorum(connected) or not has_substitute(connected):
            blocked = self._blocked_edges(entry, eligible)
            connected = self._connected_members(eligible, blocked)
        if reason := self._substitute_wait_reason(connected):
            return SelectedParticipants(fault=reason, needs_substitutes=True)
        present = tuple(member for member in connected if member in substitutes)
        return SelectedParticipants(
            connected,
            _earlier_participants(entry, present or connected),
            self._pairs_to_avoid(blocked, connected),
            without_samples=tuple(m for m in connected if present and m not in substitutes),
            needs_substitutes=bool(present),
        )

    def _substitutes(self) -> frozenset[MemberId]:
        """Return the members that may compute the samples on which others have failed, if any."""
        context, ledger = self._context, self._ledger()
        lacking = context.failed_shares.nodes_in(ledger.running_job)
        if not lacking:
            return frozenset()
        unable = lacking | {speed.node for speed in ledger.view.speeds if not speed.allowed_percent}
        lost = self._lost_workers()
        return frozenset(
            m
            for m in ledger.config.ids
            if m.node not in unable and m not in lost and context.peers.is_reachable(m)
        )

    def _substitute_wait_reason(self, available: Participants) -> str:
        """Return why the round waits for a substitute; empty if it does not."""
        context, job = self._context, self._ledger().running_job
        substitutes = self._substitutes()
        if job is None or not substitutes or not substitutes.isdisjoint(available):
            return ""
        if context.now_us >= context.failed_shares.newest_us + hold_limit_us(job.spec):
            return ""
        names = ", ".join(sorted(context.name_of(member.node) for member in substitutes))
        return f"waiting for {names}, because the other machines have failed on a sample"

    def has_attempt_failed(self, entry: OpenEntry) -> bool:
        """Return whether the current attempt has lost a participant or a tree edge.

        A finished result can still be proposed after such a loss, unless this node lost the state.
        """
        start, attempt = entry.leader_state.start, entry.attempt
        if start is None:
            return False
        if not self._context.is_capable:
            return True
        if entry.leader_state.result is not None:
            return False
        failed = self._failed_members(entry)
        if any(m in failed or not self._context.peers.is_reachable(m) for m in start.participants):
            return True
        if attempt is None or attempt.ballot != start.ballot:
            return False
        return self._has_failed_edge(entry, attempt.plan)

    def _has_failed_edge(self, entry: OpenEntry, plan: Plan) -> bool:
        """Return whether an edge of the plan has failed or joins an unreachable pair."""
        failed_edges, unreachable = (
            entry.leader_state.failed_edges,
            self._context.peers.unreachable_reports,
        )
        if not failed_edges and not unreachable:
            return False
        # Iterate over the edges, not the pairs: there may be thousands of unreachable pairs.
        unreachable_by_node = {member.node: nodes for member, nodes in unreachable.items()}
        return any(
            other in unreachable_by_node.get(one, ()) or _pair(one, other) in failed_edges
            for one, other in plan.edges()
        )

    def _failed_members(self, entry: OpenEntry) -> frozenset[MemberId]:
        """Return the members that failed to compute their share, if the others are a quorum.

        Otherwise all members are tried again after a backoff, because a worker or a stalled machine
        may have recovered.
        """
        failed, config = entry.leader_state.incapable, self._ledger().config
        if not failed:
            return frozenset()
        others = tuple(m for m in config.ids if m not in failed and self.is_capable(m))
        return frozenset(failed) if config.is_quorum(others) else frozenset()

    def _without_standby(self, members: Participants) -> Participants:
        """Return the members without those on standby, unless the standby members are needed."""
        ledger = self._ledger()
        standby, job = ledger.view.standby, ledger.running_job
        if not standby or job is None or needs_trial_round(job, ledger.view):
            return members
        active = tuple(member for member in members if member.node not in standby)
        is_sufficient = self._context.id in active and ledger.config.is_quorum(active)
        return active if is_sufficient else members

    def _blocked_edges(self, entry: OpenEntry, members: Participants) -> _BlockedEdges:
        """Return the pairs that cannot share an edge because it failed or they are unreachable."""
        blocked: _BlockedEdges = {}
        unreachable, nodes = (
            self._context.peers.unreachable_reports,
            {member.node for member in members},
        )
        pairs = [(pair.one, pair.other) for pair in sorted(entry.leader_state.failed_edges)]
        for member in members if unreachable else ():
            pairs += [(member.node, node) for node in unreachable.get(member, ()) if node in nodes]
        for one, other in pairs:
            blocked.setdefault(one, set()).add(other)
            blocked.setdefault(other, set()).add(one)
        return blocked

    def _connected_members(self, members: Participants, blocked: _BlockedEdges) -> Participants:
        """Return the members that usable edges connect to this node, including this node."""
        if self._context.id not in members or not blocked:
            return members if self._context.id in members else ()
        unvisited = {member.node for member in members if member != self._context.id}
        frontier = [self._context.me.node]
        while frontier and unvisited:
            neighbors = unvisited - blocked.get(frontier.pop(), set())
            unvisited -= neighbors
            frontier += neighbors
        return tuple(member for member in members if member.node not in unvisited)

    def _pairs_to_avoid(
        self, blocked: _BlockedEdges, connected: Participants
    ) -> tuple[NodePair, ...]:
        """Return the pairs that the plan must avoid explicitly.

        Pairs that the view marks as unreachable are omitted if all participants can be connected
        without them: 60 machines behind NAT have about 2,000 such pairs.
        """
        if not blocked:
            return ()
        nodes, known_unreachable = (
            {member.node for member in connected},
            unreachable_peers(self._ledger().view),
        )
        both = {node: blocked.get(node, set()) | known_unreachable[node] for node in nodes}
        suffices = self._connected_members(connected, both) == connected
        return tuple(
            NodePair(one, other)
            for one in sorted(nodes)
            for other in sorted(blocked.get(one, set()) & nodes)
            if one < other and not (suffices and other in known_unreachable[one])
        )

    def _no_quorum_reason(self, capable: Participants) -> str:
        """Describe the members that are missing for a round, and what each of them lacks."""
        context, config = self._context, self._ledger().config
        lacking = [
            f"{context.name_of(member.node)} {self._incapable_reason(member)}"
            for member in config.ids
            if member not in capable
        ]
        return (
            f"only {len(capable)} of {len(config.ids)} machines can compute, which is not a "
            "quorum: " + "; ".join(lacking)
        )

    def _incapable_reason(self, member: MemberId) -> str:
        context, job = self._context, self._ledger().running_job
        if job is not None and member.node in job.excluded_nodes:
            return f"is left out ({job.exclusion_cause(member.node)})"
        if not context.peers.is_reachable(member):
            return "is not reachable"
        peer = context.peers.get(member)
        heartbeat = None if peer is None else peer.heartbeat
        capable = (
            context.is_capable
            if member == context.id
            else heartbeat is not None and heartbeat.capable
        )
        return "is behind" if capable else "lacks the job's state or a worker"

    def _ledger(self) -> Ledger:
        assert self._context.ledger is not None, "a member has a ledger"
        return self._context.ledger


def needs_trial_round(job: JobState, view: View) -> bool:
    """Return whether a user's program has yet to run successfully on every machine.

    Until then all members take part, so that errors surface immediately and any member can replace
    a failed trainer. A reported speed counts as proof, because a data-parallel round may take
    minutes on links that call for single-node mode.
    """
    if job.spec.kind != PROGRAM or job.loss is not None:
        return False
    return not {*job.excluded_nodes, *(speed.node for speed in view.speeds)}.issuperset(
        view.members
    )


def _earlier_participants(entry: OpenEntry, computing: Participants) -> tuple[Participants, ...]:
    """Return the computing members of the earlier attempts whose shares are kept, oldest first."""
    newest = entry.newest_start
    if newest is None or not set(computing) <= set(newest.computing):
        return ()
    lists = (*newest.earlier_participants, newest.computing)
    if set(lists[-1]) == set(computing):
        lists = lists[:-1]
    return lists if len(lists) <= ATTEMPTS_KEPT else ()


def _pair(one: NodeId, other: NodeId) -> NodePair:
    return NodePair(min(one, other), max(one, other))
