"""The tie-breaking vote: a user's choice of a node, and the transfer of the vote to that node.

The first voter of a config breaks ties, so the vote moves with an ordinary config change. Rules:

1. The config names the chosen node, whether or not it is a member. The leader moves that node to
   the front whenever it is a member elsewhere in the config, as after a restart or a recovery.
2. The vote moves only to a reachable member that knows of its admission and is not leaving, and
   only if the running job keeps a quorum of members that can compute. A node that fails while it
   joins therefore never takes the quorum with it.
3. A request is repeated until the log contains it. The leader ignores a request that predates the
   newest choice, so a delayed message cannot undo a later request.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Reply
from greedw_p2p.cluster.node.events import ChooseTieBreaker
from greedw_p2p.config import Config, Member
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.wire.messages import RequestFault, TieBreakerRequest

REQUEST_TIMEOUT_US: Final = 15_000_000
"""Time that a request waits for a quorum, and for its node to become an eligible member."""

UNKNOWN_NAME_TIMEOUT_US: Final = 3_000_000
"""Time that a request waits for a node with its name to connect."""

REQUEST_TTL_US: Final = 8 * TICK_US
"""Lifetime of a request at the leader. The requesting node repeats it every tick."""


@dataclass(slots=True)
class _Request:
    name_or_id: str
    blocked_since_us: int


class TieBreaker:
    """Forwards users' requests, and decides when an entry moves the tie-breaking vote."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._requests: dict[int, _Request] = {}
        self._received: tuple[NodeId, int] | None = None
        """The node in the newest request that this node may propose, and the request's expiry."""

        self._newest = None if context.ledger is None else context.ledger.entry
        self._chosen_at = 0
        """The newest entry that changed the choice, or that follows skipped entries."""

    def request(self, event: ChooseTieBreaker) -> None:
        """Accept a user's request."""
        self._requests[event.request] = _Request(event.name_or_id, self._context.now_us)
        self.tick()

    def on_request(self, message: TieBreakerRequest) -> None:
        """Record a request from any node, unless it predates the newest choice."""
        if message.known >= self._chosen_at:
            self._received = message.node, self._context.now_us + REQUEST_TTL_US

    def tick(self) -> None:
        """Reply to the requests that have succeeded or timed out, and repeat the others."""
        for number in sorted(self._requests):
            if (reply := self._advance(number, self._requests[number])) is not None:
                del self._requests[number]
                self._context.out.emit(reply)

    def committed(self, entry: Entry) -> None:
        """Record a change of the choice, and complete the requests for it."""
        before, self._newest = self._newest, entry
        if (
            before is None
            or (before.lineage, before.index + 1) != (entry.lineage, entry.index)
            or before.config.chosen_tie_breaker != entry.config.chosen_tie_breaker
        ):
            self._chosen_at, self._received = entry.index, None
        self.tick()

    def pending(self, config: Config) -> NodeId | None:
        """Return the node to which the next entry should give the vote, if any."""
        node = config.chosen_tie_breaker
        if self._received is not None and self._context.now_us < self._received[1]:
            node = self._received[0]
        member = None if node is None else config.find(node)
        if member is None or member.is_secondary or _has_vote_by_choice(config, member):
            return None
        return None if self._obstacle(config, member) else node

    def _advance(self, number: int, request: _Request) -> Reply | None:
        """Send a request to the leader if it can be served; return its reply once it has ended."""
        context, ledger, leader = self._context, self._context.ledger, self._context.leader
        fault, timeout_us = RequestFault.UNREACHABLE, REQUEST_TIMEOUT_US
        if ledger is None or leader is None or not context.can_serve_requests:
            reason = f"{context.my_name} does not reach a quorum; start the missing members first"
        elif (member := self._find(ledger.config, request.name_or_id)) is None:
            names = ", ".join(map(context.name_of, ledger.config.nodes))
            reason = f"no member has that name or id; the members are {names}"
            fault, timeout_us = RequestFault.USAGE, UNKNOWN_NAME_TIMEOUT_US
        elif member.is_secondary:
            reason = "it runs a further GPU and has no vote; name its machine instead"
            fault, timeout_us = RequestFault.USAGE, 0
        elif _has_vote_by_choice(ledger.config, member):
            return Reply(number)
        elif not (reason := self._obstacle(ledger.config, member)):
            request.blocked_since_us = context.now_us
            message = TieBreakerRequest(member.node, ledger.index)
            self.on_request(message)  # this node takes over if the leader cannot reach the member
            context.out.send_all(context.takeover_candidates or (leader,), message)
        if context.now_us - request.blocked_since_us < timeout_us:
            return None
        error = f"{request.name_or_id} cannot get the tie-breaking vote: {reason}"
        return Reply(number, error, fault=fault)

    def _find(self, config: Config, name_or_id: str) -> Member | None:
        """Return the member or the joining node with a display name or an id."""
        context = self._context
        connected = (peer.member for peer in context.peers.all() if peer.connected)
        known = (*config.members, context.me, *connected)
        return next((m for m in known if name_or_id in (m.node, context.name_of(m.node))), None)

    def _obstacle(self, config: Config, member: Member) -> str:
        """Return why a node cannot get the vote now (rule 2), or an empty string."""
        context = self._context
        is_joining, is_leaving = member.id not in config, context.leaving
        if member.id != context.id:
            peer = context.peers.get(member.id)
            if peer is None or peer.heartbeat is None or not context.peers.is_reachable(member.id):
                return f"{context.my_name} cannot reach it; try again when it is back"
            is_joining |= peer.heartbeat.requests_admission
            is_leaving = peer.heartbeat.leaving
        if is_leaving:
            return "it is leaving the cluster"
        if is_joining:
            return "it has not been admitted yet; try again when it is a member"
        job = None if context.ledger is None else context.ledger.running_job
        if job is None or self._can_compute(member.id):
            return ""
        if config.with_tie_breaker(member.node).is_quorum(filter(self._can_compute, config.ids)):
            return ""
        return (
            f"it does not compute job {job.spec.id}, which would lose its quorum; try again when "
            "that job has ended"
        )

    def _can_compute(self, member: MemberId) -> bool:
        context = self._context
        if member == context.id:
            return context.is_capable
        peer = context.peers.get(member) if context.peers.is_reachable(member) else None
        is_capable = peer is not None and peer.heartbeat is not None and peer.heartbeat.capable
        return is_capable and not context.job_excludes(member.node)


def _has_vote_by_choice(config: Config, member: Member) -> bool:
    return config.is_tie_breaker_chosen and config.machines[0] == member
