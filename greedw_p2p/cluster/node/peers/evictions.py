"""Eviction of permanently lost members, after a timeout or on an operator's request.

Rules:

1. Only an unreachable member can be evicted. Before its removal is proposed, a quorum of the config
   that includes the proposer must report it as unreachable.
2. The member is removed automatically after ``EVICT_AFTER_US`` of unreachability, and immediately
   on an operator's request. The member must also be unreachable from the node that receives the
   request. Therefore, if ``find`` allows the eviction, the daemon first closes all connections to
   the member and has the other members do the same.
3. The removal is proposed by the leader, or by the member that takes over from a failed leader.
4. The entry removes one incarnation. The log treats a returning machine as a joining node. A
   machine that an operator evicted is rejected before it can ask to join.
5. A request also covers the secondary nodes of the member's machine.
"""

from dataclasses import dataclass

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Reply, Severity
from greedw_p2p.cluster.node.events import EvictMember
from greedw_p2p.config import Member
from greedw_p2p.ids import MemberId, NodeId, is_node_id
from greedw_p2p.limits import EVICT_AFTER_US, TICK_US
from greedw_p2p.wire.messages import Evict, RequestFault

REQUEST_TIMEOUT_US = 15_000_000
"""Time that a request waits for a quorum to detect the loss, and for a working leader."""

REQUEST_TTL_TICKS = 8
"""Lifetime of a request at the leader. The requesting node repeats it every tick."""


@dataclass(slots=True)
class _Request:
    """An operator's eviction request on this node."""

    member: Member
    deadline_us: int


@dataclass(frozen=True, slots=True)
class EvictionRefusal:
    """The reason why a member cannot be evicted."""

    reason: str
    fault: RequestFault = RequestFault.FAILED


class Evictions:
    """Tracks and forwards eviction requests, and selects the members to remove."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._requests: dict[int, _Request] = {}
        self._requested_until_us: dict[MemberId, int] = {}
        self._unreachable_since_us: dict[MemberId, int] = {}

    def request(self, event: EvictMember) -> None:
        """Accept an operator's request, or reply with the reason for refusing it."""
        member = self.find(event.name_or_id)
        if isinstance(member, Member) and self._context.peers.is_reachable(member.id):
            member = EvictionRefusal(
                f"{event.name_or_id} is alive and reachable; run greedw leave there"
            )
        if isinstance(member, EvictionRefusal):
            self._context.out.emit(Reply(event.request, member.reason, fault=member.fault))
            return
        deadline_us = self._context.now_us + REQUEST_TIMEOUT_US
        self._requests[event.request] = _Request(member, deadline_us)
        self._context.out.log(
            Severity.WARNING, "eviction asked for", member=self._context.name_of(member.node)
        )
        self._resend_requests()

    def on_evict(self, message: Evict) -> None:
        """Record an eviction request for ``REQUEST_TTL_TICKS``."""
        for member in self._with_secondaries(message.member):
            self._requested_until_us[member] = self._context.now_us + REQUEST_TTL_TICKS * TICK_US

    def _with_secondaries(self, member: MemberId) -> tuple[MemberId, ...]:
        config = self._context.config
        secondaries = () if config is None else config.secondaries_of(member.node)
        return member, *(secondary.id for secondary in secondaries)

    def tick(self) -> None:
        """Track unreachable members, resend pending requests, and fail those that timed out."""
        context = self._context
        self._unreachable_since_us = {
            member: self._unreachable_since_us.get(member, context.now_us)
            for member in self._unreachable_members()
        }
        self._requested_until_us = {
            member: until_us
            for member, until_us in self._requested_until_us.items()
            if until_us > context.now_us
        }
        self._resend_requests()
        for request in sorted(self._requests):
            pending = self._requests[request]
            if pending.member.id in self._unreachable_since_us and context.can_serve_requests:
                pending.deadline_us = context.now_us + REQUEST_TIMEOUT_US
            elif context.now_us >= pending.deadline_us:
                del self._requests[request]
                context.out.emit(
                    Reply(
                        request,
                        self._timeout_reason(pending.member),
                        fault=RequestFault.UNREACHABLE,
                    )
                )

    def removable(self) -> tuple[MemberId, ...]:
        """Return the members that an entry may remove now.

        They are unreachable from a quorum, and their eviction was requested or is overdue.
        """
        now_us = self._context.now_us
        overdue = [m for m, t in self._unreachable_since_us.items() if now_us - t >= EVICT_AFTER_US]
        if not overdue and not self._requested_until_us:
            return ()
        return tuple(
            m for m in self._unreachable_members() if m in overdue or m in self._requested_until_us
        )

    def committed(self, entry: Entry) -> None:
        """Complete the requests whose member is not in the entry's config."""
        for request in sorted(self._requests):
            if self._requests[request].member.id not in entry.config:
                del self._requests[request]
                self._context.out.emit(Reply(request))

    def _unreachable_members(self) -> tuple[MemberId, ...]:
        """Return the members that are unreachable from a quorum that includes this node."""
        config = self._context.config
        if config is None or not self._context.is_member:
            return ()
        return tuple(
            m for m in config.ids if self._context.peers.is_unreachable_from_quorum(m, config)
        )

    def _resend_requests(self) -> None:
        """Send pending requests to the leader, and record them in case this node takes over."""
        context, leader = self._context, self._context.leader
        for request in sorted(self._requests):
            message = Evict(self._requests[request].member.id)
            self.on_evict(message)
            if leader is not None:
                context.out.send_all(context.takeover_candidates or (leader,), message)

    def find(self, name_or_id: str) -> Member | EvictionRefusal:
        """Return the member with the given name or id, or the reason why it cannot be evicted.

        The member may be alive, but the reachable members must be a quorum without it.
        """
        context = self._context
        config = context.config
        if config is None or not context.is_member:
            return EvictionRefusal("this node is not a member")
        matches = [
            member
            for member in config.members
            if name_or_id in (member.node, context.name_of(member.node))
        ]
        if len(matches) != 1:
            names = ", ".join(context.name_of(member.node) for member in config.members)
            return EvictionRefusal(
                f"no member is named {name_or_id}; the members are {names}", RequestFault.USAGE
            )
        member = matches[0]
        if member.id == context.id:
            return EvictionRefusal(
                "a node cannot evict itself; use greedw leave instead", RequestFault.USAGE
            )
        reachable = [m for m in config.ids if m != member.id and context.peers.is_reachable(m)]
        if not config.is_quorum(reachable):
            return EvictionRefusal(
                f"{name_or_id} cannot be evicted: without it, this node does not reach a quorum"
            )
        return member

    def evictable(self, name_or_id: str) -> tuple[NodeId, ...]:
        """Return the named member and its secondary nodes; empty if it cannot be evicted."""
        member = self.find(name_or_id)
        return (
            tuple(m.node for m in self._with_secondaries(member.id))
            if isinstance(member, Member)
            else ()
        )

    def find_non_member(self, name_or_id: str) -> NodeId | None:
        """Return the non-member with the given name or id: a removed or a joining node.

        A node that is not in the roster can only be identified by its id.
        """
        context = self._context
        members = () if context.config is None else context.config.nodes
        if (
            name_or_id in members
            or name_or_id in map(context.name_of, members)
            or name_or_id == context.me.node
        ):
            return None
        others = (context.roster.update_of(node) for node in context.roster.least_alive_first())
        matches = [
            update.member.node
            for update in others
            if update is not None
            and update.member.node not in members
            and name_or_id
            in (update.member.node, update.member.name, context.name_of(update.member.node))
        ]
        if len(matches) == 1:
            return matches[0]
        return NodeId(name_or_id) if not matches and is_node_id(name_or_id) else None

    def _timeout_reason(self, member: Member) -> str:
        context = self._context
        name = context.name_of(member.node)
        if not context.reaches_quorum:
            return f"{name} cannot be evicted: this node does not reach a quorum of the members"
        seconds = REQUEST_TIMEOUT_US // 1_000_000
        return (
            f"{name} was not evicted within {seconds} s: other members still reach it, or do not "
            "respond"
        )
