"""Participants: who computes in the next attempt, and over which edges sums may travel.

Rules:

1. A participant is a member in its exact life that is heard both ways and is capable: it says that
   it has the running job's state, or is about to have it, and a worker. One that the job leaves
   out is not.
2. The capable members must be a quorum of the config, for only who has the state before a round and
   its result may acknowledge it. Otherwise no attempt is started, and the reason names who lacks
   what.
3. No tree edge may join two of them of which one does not hear the other, nor two whose edge failed
   in this entry. Who can be reached only over such edges does not take part.
4. Where an attempt at this entry has been seen, only its participants take part in the next one, if
   they suffice: they keep their samples and their sums. Otherwise all samples are shared out anew.
5. Who rests by the view (``plan.mode``) does not take part while the others suffice, and lead.
   Nobody else is left out for being slow.
"""

from dataclasses import dataclass
from typing import TypeAlias

from greedw_p2p.ids import EntryIndex, JobId, MemberId, NodeId
from greedw_p2p.jobs.spec import JobState
from greedw_p2p.limits import TICK_US
from greedw_p2p.log.entry import Entry
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.context import Context
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.plan.costs.network import shut_members
from greedw_p2p.plan.plan import Plan
from greedw_p2p.view import View
from greedw_p2p.wire.messages import ATTEMPTS_KEPT, Heartbeat, NodePair, Participants

LAG_MAX = 4
"""Entries that a participant may have been behind in its newest heartbeat: some are on the way."""

FIRST_WORD_US = 8 * TICK_US
"""After a job has begun, each member has said by then whether it can compute. One that has not come
that far cannot: its worker may hang over the job before."""

STAR_FROM_ATTEMPT = 2
"""Attempts at one entry after which everybody sends to the root itself."""

_Barred: TypeAlias = dict[NodeId, set[NodeId]]
"""For a node those with which it can share no edge of a tree; both ways round."""


@dataclass(frozen=True, slots=True)
class Muster:
    """Who can take part in the next attempt; ``fault`` says why there can be none."""

    participants: Participants = ()
    before: tuple[Participants, ...] = ()
    avoid: tuple[NodePair, ...] = ()
    fault: str = ""


class Mustering:
    """Judges from heartbeats who is fit for an attempt."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._lag: dict[MemberId, int] = {}
        self._took_part: frozenset[MemberId] = frozenset()
        self._job: JobId | None = None
        self._job_began: EntryIndex | None = None
        self._silence_ends_us = 0

    def on_heartbeat(self, sender: MemberId, heartbeat: Heartbeat) -> None:
        """Note how far behind a member is at the moment in which it says so."""
        ledger = self._context.ledger
        if ledger is not None:
            self._lag[sender] = ledger.index - heartbeat.committed

    def committed(self, entry: Entry) -> None:
        """Note the entry with which a job begins: no heartbeat before it can know of it."""
        ledger = self._ledger()
        self._took_part = frozenset(part.member for part in entry.contributions)
        running = None if ledger.running_job is None else ledger.running_job.spec.id
        if running != self._job:
            self._job, self._job_began = running, entry.index
            self._silence_ends_us = self._context.now_us + FIRST_WORD_US
        if len(self._lag) > len(ledger.config.members):
            self._lag = {m: lag for m, lag in self._lag.items() if m in ledger.config}

    def is_capable(self, member: MemberId) -> bool:
        """Tell whether a member can compute in the next round, as far as it has said."""
        context = self._context
        if member == context.id:
            return context.is_capable
        peer = context.peers.get(member)
        if peer is None or peer.heartbeat is None or not context.peers.is_reachable(member):
            return False
        if context.leaves_out(member.node):
            return False
        is_before = self._job_began is not None and peer.heartbeat.committed < self._job_began
        if is_before and context.now_us < self._silence_ends_us:
            return True  # it was ready when the job began, and has not spoken since
        on_time = member in self._took_part or self._lag.get(member, 0) <= LAG_MAX
        return peer.heartbeat.capable and on_time

    def has_state(self, member: MemberId) -> bool:
        """Tell whether a member can give the running job's state, be there a worker or not."""
        context = self._context
        if member == context.id:
            return bool(context.state) or context.is_capable
        peer = context.peers.get(member)
        told = None if peer is None else peer.heartbeat
        holds = told is not None and bool(told.state) and context.peers.is_reachable(member)
        return holds or self.is_capable(member)

    def fault(self) -> str:
        """Say why nobody can start a round of the running job; empty if somebody can.

        Who hears the leader and no quorum itself cannot tell: the others may be there.
        """
        config, context = self._ledger().config, self._context
        if self._ledger().running_job is None:
            return ""
        if context.leader_acts and not context.hears_quorum:
            return ""
        capable = tuple(member for member in config.ids if self.is_capable(member))
        return "" if config.is_quorum(capable) else self._why_not(capable)

    def muster(self, entry: OpenEntry, *, among: frozenset[MemberId] | None = None) -> Muster:
        """Return who can take part in the next attempt at this entry, led by this node.

        ``among`` leaves out all others, fit as they may be.
        """
        context, config = self._context, self._ledger().config
        capable = tuple(member for member in config.ids if self.is_capable(member))
        unfit = self._left_out(entry)
        fit = tuple(member for member in capable if member not in unfit)
        if among is not None:
            fit = tuple(member for member in fit if member in among)
        if not config.is_quorum(capable):
            return Muster(fault=self._why_not(capable))
        if context.id not in fit:
            return Muster(fault=f"{context.my_name} cannot take part itself")
        fit = self._awake(fit)
        newest = entry.newest_start
        kept = tuple(m for m in fit if newest is not None and m in newest.participants)
        barred = self._barred(entry, kept)
        joined = self._joined(kept, barred)
        if not config.is_quorum(joined):
            barred = self._barred(entry, fit)
            joined = self._joined(fit, barred)
        return Muster(joined, _before(entry, joined), self._to_avoid(barred, joined))

    def is_torn(self, entry: OpenEntry) -> bool:
        """Tell whether the present attempt has lost somebody, or an edge of its tree.

        What it has come to can still be proposed without them, but not by who lost the state.
        """
        start, attempt = entry.campaign.start, entry.attempt
        if start is None:
            return False
        if not self._context.is_capable:
            return True
        if entry.campaign.result is not None:
            return False
        unfit = self._left_out(entry)
        if any(m in unfit or not self._context.peers.is_reachable(m) for m in start.participants):
            return True
        if attempt is None or attempt.ballot != start.ballot:
            return False
        return self._lacks_an_edge(entry, attempt.plan)

    def _lacks_an_edge(self, entry: OpenEntry, plan: Plan) -> bool:
        """Tell whether two that share an edge of a plan do not hear each other."""
        broken, deaf = entry.campaign.broken_edges, self._context.peers.deaf
        if not broken and not deaf:
            return False
        # Only the edges are looked at: where many cannot connect there are thousands of such pairs.
        deaf_to = {member.node: nodes for member, nodes in deaf.items()}
        return any(
            other in deaf_to.get(one, ()) or _pair(one, other) in broken
            for one, other in plan.edges()
        )

    def _left_out(self, entry: OpenEntry) -> frozenset[MemberId]:
        """Return those that could not compute their part, where the others suffice.

        Where they do not, all are asked again after a pause: a worker may be back, or a machine
        that stood still.
        """
        unfit, config = entry.campaign.unfit, self._ledger().config
        if not unfit:
            return frozenset()
        others = tuple(m for m in config.ids if m not in unfit and self.is_capable(m))
        return frozenset(unfit) if config.is_quorum(others) else frozenset()

    def _awake(self, members: Participants) -> Participants:
        """Return those that do not rest; all, where these are needed."""
        ledger = self._ledger()
        resting, job = ledger.view.resting, ledger.running_job
        if not resting or job is None or is_untried(job, ledger.view):
            return members
        awake = tuple(member for member in members if member.node not in resting)
        suffice = self._context.id in awake and ledger.config.is_quorum(awake)
        return awake if suffice else members

    def _barred(self, entry: OpenEntry, members: Participants) -> _Barred:
        """Return with whom each one shares no edge: one of the two does not hear the other."""
        barred: _Barred = {}
        deaf, nodes = self._context.peers.deaf, {member.node for member in members}
        pairs = [(pair.one, pair.other) for pair in sorted(entry.campaign.broken_edges)]
        for member in members if deaf else ():
            pairs += [(member.node, node) for node in deaf.get(member, ()) if node in nodes]
        for one, other in pairs:
            barred.setdefault(one, set()).add(other)
            barred.setdefault(other, set()).add(one)
        return barred

    def _joined(self, members: Participants, barred: _Barred) -> Participants:
        """Return those that this node reaches, itself included, over the edges that are left."""
        if self._context.id not in members or not barred:
            return members if self._context.id in members else ()
        outside = {member.node for member in members if member != self._context.id}
        ahead = [self._context.me.node]
        while ahead and outside:
            near = outside - barred.get(ahead.pop(), set())
            outside -= near
            ahead += near
        return tuple(member for member in members if member.node not in outside)

    def _to_avoid(self, barred: _Barred, joined: Participants) -> tuple[NodePair, ...]:
        """Return the pairs that the plan must be told to avoid.

        Not those that the view knows to be shut, where all can be joined without them: of sixty
        machines behind routers there are two thousand.
        """
        if not barred:
            return ()
        nodes, shut = {member.node for member in joined}, shut_members(self._ledger().view)
        both = {node: barred.get(node, set()) | shut[node] for node in nodes}
        suffices = self._joined(joined, both) == joined
        return tuple(
            NodePair(one, other)
            for one in sorted(nodes)
            for other in sorted(barred.get(one, set()) & nodes)
            if one < other and not (suffices and other in shut[one])
        )

    def _why_not(self, capable: Participants) -> str:
        """Say who is missing for a round, and what each of them lacks."""
        context, config = self._context, self._ledger().config
        lacking = [
            f"{context.name_of(member.node)} {self._lack_of(member)}"
            for member in config.ids
            if member not in capable
        ]
        return (
            f"{len(capable)} of {len(config.ids)} members can compute, which is no quorum: "
            + "; ".join(lacking)
        )

    def _lack_of(self, member: MemberId) -> str:
        context = self._context
        if context.leaves_out(member.node):
            return "is left out (--without)"
        if not context.peers.is_reachable(member):
            return "is not reachable"
        peer = context.peers.get(member)
        said = None if peer is None else peer.heartbeat
        capable = context.is_capable if member == context.id else said is not None and said.capable
        return "is behind" if capable else "does not have the job's state, or no worker for it"

    def _ledger(self) -> Ledger:
        assert self._context.ledger is not None, "attempts are made by members"
        return self._context.ledger


def is_untried(job: JobState, view: View) -> bool:
    """Tell whether a user's program is still to show on each machine that it works there.

    So its faults are seen at once, and if those that train die, the others can go on. Who has told
    its speed has shown that: a round of all may take minutes on links where one trains alone.
    """
    if job.spec.program is None or job.loss is not None:
        return False
    return not {*job.spec.without, *(speed.node for speed in view.speeds)}.issuperset(view.members)


def _before(entry: OpenEntry, participants: Participants) -> tuple[Participants, ...]:
    """Return the participants of the attempts whose shares are kept, the first attempt first."""
    newest = entry.newest_start
    if newest is None or not set(participants) <= set(newest.participants):
        return ()
    lists = (*newest.before, newest.participants)
    if set(lists[-1]) == set(participants):
        lists = lists[:-1]
    return lists if len(lists) <= ATTEMPTS_KEPT else ()


def _pair(one: NodeId, other: NodeId) -> NodePair:
    return NodePair(min(one, other), max(one, other))
