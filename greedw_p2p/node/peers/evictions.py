"""Evictions: members that are gone for good, removed after a while or at an operator's word.

Rules:

1. Only a member that nobody hears can be evicted: before it is proposed, a quorum of the config,
   the proposer included, says that it does not hear it.
2. Unasked it is removed once that has lasted for ``EVICT_AFTER_US``; where an operator asks, at
   once. The node that is asked must not hear it either: the shell sees to that, for it ends all
   connections to the member first, and has the others do so (``find`` says whether it may).
3. The leader proposes it, or who takes the place of one that is gone.
4. What is removed is one life. To the log a machine that comes back is a newcomer; one that an
   operator evicted does not get so far.
"""

from dataclasses import dataclass

from greedw_p2p.config import Member
from greedw_p2p.ids import MemberId, NodeId, is_node_id
from greedw_p2p.limits import EVICT_AFTER_US, TICK_US
from greedw_p2p.log.entry import Entry
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Reply, Severity
from greedw_p2p.node.events import EvictMember
from greedw_p2p.wire.messages import Evict, RequestFault

ANSWER_WITHIN_US = 15_000_000
"""How long a request waits for a quorum to notice the loss, and for a leader that can act."""

WANTED_TICKS = 8
"""How long a word counts at the leader; whoever was asked repeats it each tick."""


@dataclass(slots=True)
class _Request:
    """An operator's request, made here."""

    member: Member
    deadline_us: int


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why a member cannot be evicted."""

    reason: str
    fault: RequestFault = RequestFault.FAILED


class Evictions:
    """Takes requests to evict, repeats them, and says whom the next entry should remove."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._requests: dict[int, _Request] = {}
        self._wanted_until_us: dict[MemberId, int] = {}
        self._unheard_since_us: dict[MemberId, int] = {}

    def request(self, event: EvictMember) -> None:
        """Take an operator's request, or say why it cannot be."""
        member = self.find(event.who)
        if isinstance(member, Member) and self._context.peers.is_reachable(member.id):
            member = Refusal(f"{event.who} is alive and heard; run greedw leave there")
        if isinstance(member, Refusal):
            self._context.out.emit(Reply(event.request, member.reason, fault=member.fault))
            return
        deadline_us = self._context.now_us + ANSWER_WITHIN_US
        self._requests[event.request] = _Request(member, deadline_us)
        self._context.out.note(
            Severity.WARNING, "eviction asked for", member=self._context.name_of(member.node)
        )
        self._repeat()

    def on_evict(self, message: Evict) -> None:
        """Take what another member's operator wants, for a while."""
        self._wanted_until_us[message.member] = self._context.now_us + WANTED_TICKS * TICK_US

    def tick(self) -> None:
        """Repeat requests; give up those that cannot be carried out; see who is not heard."""
        context = self._context
        self._unheard_since_us = {
            member: self._unheard_since_us.get(member, context.now_us) for member in self._unheard()
        }
        self._wanted_until_us = {
            member: until_us
            for member, until_us in self._wanted_until_us.items()
            if until_us > context.now_us
        }
        self._repeat()
        for request in sorted(self._requests):
            pending = self._requests[request]
            if pending.member.id in self._unheard_since_us and context.leader_will_act:
                pending.deadline_us = context.now_us + ANSWER_WITHIN_US
            elif context.now_us >= pending.deadline_us:
                del self._requests[request]
                context.out.emit(
                    Reply(request, self._why_not(pending.member), fault=RequestFault.UNREACHABLE)
                )

    def due(self) -> tuple[MemberId, ...]:
        """Return the members that an entry may remove now: wanted, and unheard by a quorum."""
        now_us = self._context.now_us
        overdue = [m for m, t in self._unheard_since_us.items() if now_us - t >= EVICT_AFTER_US]
        if not overdue and not self._wanted_until_us:
            return ()
        return tuple(m for m in self._unheard() if m in overdue or m in self._wanted_until_us)

    def committed(self, entry: Entry) -> None:
        """Answer the operators whose member is gone now."""
        for request in sorted(self._requests):
            if self._requests[request].member.id not in entry.config:
                del self._requests[request]
                self._context.out.emit(Reply(request))

    def _unheard(self) -> tuple[MemberId, ...]:
        """Return the members that a quorum of the config does not hear, this node included."""
        config = self._context.config
        if config is None or not self._context.is_member:
            return ()
        return tuple(m for m in config.ids if self._context.peers.is_gone(m, config))

    def _repeat(self) -> None:
        """Tell the leader, and remember here too: this node may have to act itself."""
        context, leader = self._context, self._context.leader
        for request in sorted(self._requests):
            message = Evict(self._requests[request].member.id)
            self.on_evict(message)
            if leader is not None:
                context.out.send_all(context.successors or (leader,), message)

    def find(self, who: str) -> Member | Refusal:
        """Return the member that an operator means, or why it cannot be evicted.

        It may be alive, but those that this node hears must be a quorum without it.
        """
        context = self._context
        config = context.config
        if config is None or not context.is_member:
            return Refusal("this node is no member itself")
        found = [
            member
            for member in config.members
            if who in (member.node, context.name_of(member.node))
        ]
        if len(found) != 1:
            names = ", ".join(context.name_of(member.node) for member in config.members)
            return Refusal(
                f"no member is called {who}; the members are {names}", RequestFault.USAGE
            )
        member = found[0]
        if member.id == context.id:
            return Refusal(
                "a node does not evict itself; greedw leave takes it out", RequestFault.USAGE
            )
        heard = [m for m in config.ids if m != member.id and context.peers.is_reachable(m)]
        if not config.is_quorum(heard):
            return Refusal(f"{who} cannot be evicted: without it, this node does not hear a quorum")
        return member

    def evictable(self, who: str) -> tuple[NodeId, ...]:
        """Return the member that an operator may evict by that name or id; none if it may not."""
        member = self.find(who)
        return (member.node,) if isinstance(member, Member) else ()

    def outsider(self, who: str) -> NodeId | None:
        """Return the node that an operator means, if it is no member: gone, or not admitted yet.

        One that this node has never heard of goes by its id alone.
        """
        context = self._context
        members = () if context.config is None else context.config.nodes
        if who in members or who in map(context.name_of, members) or who == context.me.node:
            return None
        others = (context.roster.rumour_of(node) for node in context.roster.least_alive_first())
        named = [
            rumour.member.node
            for rumour in others
            if rumour is not None
            and rumour.member.node not in members
            and who in (rumour.member.node, rumour.member.name, context.name_of(rumour.member.node))
        ]
        if len(named) == 1:
            return named[0]
        return NodeId(who) if not named and is_node_id(who) else None

    def _why_not(self, member: Member) -> str:
        context = self._context
        name = context.name_of(member.node)
        if not context.hears_quorum:
            return f"{name} cannot be evicted: this node does not hear a quorum of the members"
        return f"{name} was not evicted within 15 s: other members still hear it, or do not answer"
