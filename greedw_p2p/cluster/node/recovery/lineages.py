"""Switching to a successor lineage, and responding to peers in other lineages.

Rules:

1. A message from another lineage never reaches consensus. A message from an older lineage is
   answered with the lineage that replaced it.
2. A node that learns of a successor of its lineage follows it. Its votes become void, and it
   discards all that it computed after the successor's starting point. It keeps its in-memory state
   if the successor starts from exactly that state.
3. A node follows a successor that an operator forced only if it has seen no live quorum of the old
   lineage for ``NO_QUORUM_TICKS``. Otherwise the two lineages stay separate, and both sides report
   the divergence.
4. After a lineage change, no message of the old lineage is sent, either to a peer or to this node.
"""

from collections.abc import Callable

from greedw_p2p.cluster.log.durable import Ancestor, Ancestors, DurableState, Succession
from greedw_p2p.cluster.membership.heartbeat import Heartbeat
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import CancelAttempt, Severity, UnloadJob
from greedw_p2p.cluster.node.lineage_state import is_quorum_visible, known_record, state_in_memory
from greedw_p2p.config import Config
from greedw_p2p.ids import NO_STATE, JobId, LineageId, MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.wire.messages import ControlMessage, NewLineage

NO_QUORUM_TICKS = 10
"""Time without a visible quorum of the old lineage before a forced successor is followed.
Connections come up one by one, so a live quorum may not be visible yet."""

UNKNOWN_LINEAGE_TICKS = 40
"""Time that a peer may use an unknown lineage before it is reported as diverged."""

_UPGRADE = "after a planned upgrade"
_FORCED_REMOTELY = "an operator forced a recovery on the other side"
_FORCED_LOCALLY = "an operator forced a recovery on this side"
_UNRELATED = "neither history replaced the other"
_DIVERGED_ADVICE = (
    "both continue separately until you run greedw leave and greedw join on the machines of one "
    "of them"
)


def recovery_reason(context: Context, *, forced: bool) -> str:
    """Return the reason for replacing the lineage, for log events."""
    if forced:
        return "by greedw recover --force"
    return _UPGRADE if context.follows_upgrade else "a quorum of the members has restarted"


class LineageTracker:
    """Follows successor lineages, notifies peers of them, and reports diverged peers."""

    def __init__(
        self,
        context: Context,
        voting: Voting,
        *,
        discard_buffered: Callable[[], None],
        announce: Callable[[], None],
    ) -> None:
        self._context = context
        self._voting = voting
        self._discard_buffered = discard_buffered
        self._announce = announce
        self._quorum_seen_us = context.now_us
        self._succession: Succession | None = None
        self._answered_us: dict[NodeId, int] = {}
        self._unknown_since_us: dict[NodeId, int] = {}

    def tick(self) -> None:
        """Record when a quorum was last visible, and prune the records of diverged peers."""
        context = self._context
        if context.is_member:
            context.follows_upgrade = False
        if is_quorum_visible(context):
            self._quorum_seen_us = context.now_us
        for known in (self._answered_us, self._unknown_since_us):
            for node in [n for n in known if not self._is_in_other_lineage(n)]:
                del known[node]
        diverged = context.diverged_nodes
        context.diverged_nodes = {
            node: diverged[node] for node in sorted(diverged) if self._is_in_other_lineage(node)
        }

    def on_message(self, sender: MemberId, lineage: LineageId, message: ControlMessage) -> None:
        """Handle a message from another lineage."""
        context = self._context
        context.peers.record_other_lineage(sender, context.now_us)
        if isinstance(message, NewLineage):
            self._on_new_lineage(sender, message)
        elif any(ancestor.lineage == lineage for ancestor in context.durable.ancestors):
            self._send_new_lineage(sender, lineage)
            self._report_live_ancestor(sender, lineage, message)
        else:
            self._report_unknown_lineage(sender, lineage)

    def follow_chosen(self, value: Succession, *, forced: bool) -> None:
        """Follow the chosen successor, and announce it to all connected peers."""
        context = self._context
        ancestors = (*context.durable.ancestors, Ancestor(context.lineage, forced))
        old = context.lineage
        self._begin(value, ancestors)
        for peer in context.peers.all():
            if peer.connected:
                self._send_new_lineage(peer.member.id, old)

    def _on_new_lineage(self, sender: MemberId, message: NewLineage) -> None:
        context = self._context
        replaced = [ancestor.lineage for ancestor in message.ancestors]
        before = [ancestor.lineage for ancestor in context.durable.ancestors]
        if message.old != context.lineage or context.lineage not in replaced:
            return
        if message.new in before or message.new == context.lineage:
            return
        position = replaced.index(context.lineage)
        forced = any(ancestor.forced for ancestor in message.ancestors[position:])
        if forced and not self._may_follow_forced():
            self._report_forced_successor(sender)
            return
        value = message.succession or self._accepted_successor(message.new)
        if value is not None and value.old == context.lineage and value.new == message.new:
            self._begin(value, message.ancestors)
        else:
            self._follow(message)

    def _may_follow_forced(self) -> bool:
        if is_quorum_visible(self._context):
            return False
        return self._context.now_us - self._quorum_seen_us >= NO_QUORUM_TICKS * TICK_US

    def _accepted_successor(self, lineage: LineageId) -> Succession | None:
        """Return the successor that this node accepted, if it starts ``lineage``."""
        vote = self._context.durable.succession
        return vote.value if vote is not None and vote.value.new == lineage else None

    def _begin(self, value: Succession, ancestors: Ancestors) -> None:
        """Start a lineage at its first entry."""
        context = self._context
        genesis = value.genesis
        base = state_in_memory(context)
        keeps_state = (
            base is not None
            and base.entry.id() == genesis.entry.previous
            and base.state == genesis.entry.state
        )
        reported = context.reported_state
        job = genesis.entry.job
        durable = context.durable.with_lineage(
            value.new, genesis.index, value.config, ancestors, genesis.entry.queue
        )
        before = self._member_names()
        self._leave(durable, keep_job=None if job is None else job.spec.id)
        self._succession = value
        self._voting.adopt(genesis.entry, genesis.view)
        assert context.ledger is not None, "the lineage has started"
        context.ledger.trail = genesis.trail
        if keeps_state:
            context.state, context.reported_state = genesis.entry.state, reported
            context.lacks_state = False
        self._announce_switch(durable, "lineage begun")
        self._log_dropped_members(before, value.config)

    def _follow(self, message: NewLineage) -> None:
        """Switch to a lineage without its first entry; peers supply its log later."""
        durable = self._context.durable.with_lineage(
            message.new, message.index, message.config, message.ancestors, message.queue
        )
        before = self._member_names()
        self._leave(durable, keep_job=None)
        self._succession = None
        self._announce_switch(durable, "lineage followed")
        self._log_dropped_members(before, message.config)

    def _leave(self, durable: DurableState, *, keep_job: JobId | None) -> None:
        """Discard the old lineage's votes, messages and state, but keep ``keep_job`` loaded."""
        context = self._context
        context.out.discard_messages()
        self._discard_buffered()
        open_entry = self._voting.open
        if open_entry is not None and open_entry.attempt is not None:
            context.out.emit(CancelAttempt(open_entry.index, open_entry.attempt.ballot))
        job = None if context.ledger is None else context.ledger.running_job
        if job is not None and job.spec.id != keep_job:
            context.out.emit(UnloadJob(job.spec.id, None))
        self._voting.open = None
        context.ledger = None
        context.state = NO_STATE
        context.reported_state = NO_STATE
        context.lacks_state = context.awaits_state = False
        context.lineage = durable.lineage
        context.write(durable)
        context.peers.lineage_changed()
        context.stall_reason = None
        self._quorum_seen_us = context.now_us

    def _announce_switch(self, durable: DurableState, event: str) -> None:
        """Announce and log the new lineage; peers ignore nodes of other lineages."""
        config = durable.config
        forced = bool(durable.ancestors) and durable.ancestors[-1].forced
        reason = recovery_reason(self._context, forced=forced)
        self._announce()
        self._context.out.log(
            Severity.INFO if reason == _UPGRADE else Severity.WARNING,
            event,
            lineage=durable.lineage,
            replaces=durable.ancestors[-1].lineage if durable.ancestors else None,
            members=0 if config is None else len(config.members),
            entry=durable.index,
            forced=int(forced),
            reason=reason,
        )

    def _member_names(self) -> dict[NodeId, str]:
        """Return the members' names; a dropped member's name is unavailable after the switch."""
        config = known_record(self._context).config
        return {} if config is None else {n: self._context.name_of(n) for n in config.nodes}

    def _log_dropped_members(self, before: dict[NodeId, str], after: Config) -> None:
        """Log the members that the new lineage drops; they may rejoin as new members."""
        dropped = [before[node] for node in sorted(before) if node not in after.nodes]
        if dropped:
            named = ", ".join(sorted(dropped))
            self._context.out.log(Severity.WARNING, "members left out", members=named)

    def _send_new_lineage(self, to: MemberId, old: LineageId) -> None:
        """Send a peer the lineage that replaced ``old``, at most once per tick."""
        context = self._context
        durable, ledger = context.durable, context.ledger
        last_us = self._answered_us.get(to.node)
        if last_us is not None and context.now_us - last_us < TICK_US:
            return
        index, config, queue = durable.index, durable.config, durable.queue
        if ledger is not None and ledger.index >= index:
            index, config, queue = ledger.index, ledger.config, ledger.entry.queue
        if config is None:
            return
        self._answered_us[to.node] = context.now_us
        succession = self._succession
        is_at_genesis = (
            succession is not None
            and ledger is not None
            and succession.old == old
            and ledger.index == succession.genesis.index
        )
        context.out.send(
            to,
            NewLineage(
                old,
                durable.lineage,
                index,
                config,
                durable.ancestors,
                succession if is_at_genesis else None,
                queue,
            ),
        )

    def _report_live_ancestor(
        self, sender: MemberId, lineage: LineageId, message: ControlMessage
    ) -> None:
        if not isinstance(message, Heartbeat) or not message.reaches_quorum:
            return
        if self._context.durable.was_forced_since(lineage):
            self._report_divergence(
                sender,
                "old history lives",
                _FORCED_LOCALLY,
                "the peer reaches a quorum of the history that an operator abandoned on this "
                f"side; {_DIVERGED_ADVICE}",
            )

    def _report_forced_successor(self, sender: MemberId) -> None:
        if is_quorum_visible(self._context):
            self._report_divergence(
                sender,
                "history forced apart",
                _FORCED_REMOTELY,
                "an operator forced a new history on the peer's side, but a quorum of this "
                f"history is still running; {_DIVERGED_ADVICE}",
            )

    def _report_unknown_lineage(self, sender: MemberId, lineage: LineageId) -> None:
        now_us = self._context.now_us
        since_us = self._unknown_since_us.setdefault(sender.node, now_us)
        if now_us - since_us >= UNKNOWN_LINEAGE_TICKS * TICK_US:
            self._report_divergence(
                sender,
                "other history met",
                _UNRELATED,
                f"the peer follows lineage {lineage}, which is neither a successor nor an "
                f"ancestor of this one; {_DIVERGED_ADVICE}",
            )

    def _report_divergence(self, peer: MemberId, event: str, cause: str, reason: str) -> None:
        if peer.node not in self._context.diverged_nodes:
            self._context.diverged_nodes[peer.node] = cause
            name = self._context.name_of(peer.node)
            self._context.out.log(Severity.ERROR, event, peer=name, reason=reason)

    def _is_in_other_lineage(self, node: NodeId) -> bool:
        peer = self._context.peers.find(node)
        return peer is not None and peer.connected and peer.is_in_other_lineage
