"""Recovery scheduling: when this node proposes a successor for a stalled lineage.

``log/succession.py`` has the protocol that chooses the successor, and its safety argument. This
module only decides when to start it, which does not affect safety.

Rules (see "Recovery after a quorum restarts" in docs/protocol.md):

1. A non-member starts a recovery after a period without any sign that the lineage is advancing. A
   member starts one if it may end its incarnation (``may_end``), as when its config can never
   choose another entry. While a live quorum is visible, no node starts or answers a recovery
   ballot.
2. A node whose durable record names no other node does not wait. If all named nodes are reachable,
   it waits ``SETTLE_TICKS``, and so does a member. Otherwise it waits ``RECOVER_AFTER_US``, so that
   a node that is merely late can contribute its state. A wait is never shorter than 20 round-trip
   times, or joining nodes would end their incarnations repeatedly.
3. A node backs off after its own ballot has failed, and after another node's ballot.
4. An operator may abandon a permanently lost quorum, but not if a live quorum is visible or
   recovery is possible without force.
"""

from collections.abc import Callable

from greedw_p2p.cluster.log.durable import Succession
from greedw_p2p.cluster.log.succession import Incarnations, qualifies, required_configs
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Reply
from greedw_p2p.cluster.node.events import CheckpointEnded, Recover
from greedw_p2p.cluster.node.lineage_state import (
    is_quorum_visible,
    known_record,
    lineage_peers,
    newest_state,
    round_trip_us,
)
from greedw_p2p.cluster.node.peers.versions import describe_mismatch, upgrade_advice
from greedw_p2p.cluster.node.recovery.acceptor import RecoveryAcceptor
from greedw_p2p.cluster.node.recovery.lineages import LineageTracker
from greedw_p2p.cluster.node.recovery.lost_state import LostStateMonitor
from greedw_p2p.cluster.node.recovery.proposer import RecoveryProposer
from greedw_p2p.cluster.node.recovery.reincarnation import Reincarnation
from greedw_p2p.cluster.node.stats.stall_reason import StallReason, diagnose_stall
from greedw_p2p.config import Config
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.ids import EntryIndex, LineageId, MemberId, NodeId
from greedw_p2p.limits import RECOVER_AFTER_US, TICK_US
from greedw_p2p.wire import messages as m

RecoveryMessage = (
    m.RecoveryPrepare | m.RecoveryPromise | m.RecoveryAccept | m.RecoveryAck | m.RecoveryNack
)

SETTLE_TICKS = 10
"""Wait before a recovery if all required nodes are reachable."""

WAIT_ROUND_TRIPS_MIN = 20
RETRY_US = 3_000_000
DOUBLINGS_MAX = 4
STAGGER_TICKS = 2
"""Delay between consecutive nodes, in config order, that could start a recovery."""

UNLIKELY_RETRY_US = 60_000_000
"""Retry interval if too few nodes are reachable according to the local record, which may be stale.
"""

HOLD_OFF_TICKS = 20
"""Backoff after another node's ballot."""

assert RECOVER_AFTER_US > SETTLE_TICKS * TICK_US


class Recovery:
    """Coordinates this node's roles in the recovery of its lineage."""

    def __init__(
        self,
        context: Context,
        voting: Voting,
        lost_state: LostStateMonitor,
        *,
        discard_buffered: Callable[[], None],
        announce: Callable[[], None],
    ) -> None:
        self._context = context
        self._reincarnation = Reincarnation(context, voting, lost_state)
        self._acceptor = RecoveryAcceptor(context, self._reincarnation)
        self._proposer = RecoveryProposer(context, self._reincarnation, on_chosen=self._on_chosen)
        self._lineages = LineageTracker(
            context, voting, discard_buffered=discard_buffered, announce=announce
        )
        self._seen_incarnations: dict[NodeId, int] = {}
        self._highest_index = EntryIndex(0)
        self._last_activity_us = context.now_us
        self._next_ballot_us = 0
        self._unlikely_retry_us = 0

    def tick(self) -> None:
        """Check whether to start a recovery ballot or to end this incarnation."""
        self._lineages.tick()
        self._reincarnation.tick()
        self._acceptor.tick()
        self._track_activity()
        if is_quorum_visible(self._context):
            self._proposer.abort("a quorum is reachable")
            self._proposer.required_configs = ()
            self._context.stall_reason = None
            return
        configs = required_configs([known_record(self._context)])
        if self._proposer.is_running:
            self._proposer.tick()
        elif configs and self._should_start(configs):
            self._begin()
        self._context.stall_reason = (
            self._stall_reason(self._proposer.required_configs or configs) if configs else None
        )

    def restart(self, after: EntryIndex) -> None:
        """Schedule a restart after an entry, so that the upgraded code resumes from that entry."""
        self._reincarnation.restart(after)

    def advance(self) -> None:
        """End this incarnation if a scheduled restart has been reached."""
        self._reincarnation.advance()

    @property
    def is_restarting(self) -> bool:
        """Whether this node takes part in no further entry, because it is about to restart."""
        return self._reincarnation.is_restarting

    def request(self, event: Recover) -> None:
        """Handle an operator's request to abandon the quorum, or to preview the effects."""
        context = self._context
        refusal = self._refusal_reason()
        if refusal:
            context.out.emit(Reply(event.request, refusal, fault=m.RequestFault.BUSY))
            return
        self._proposer.begin(forced=True, request=event.request, is_confirmed=event.is_confirmed)

    def on_message(self, sender: MemberId, message: RecoveryMessage) -> None:
        """Dispatch a recovery message to the proposer and the acceptor."""
        match message:
            case m.RecoveryPrepare(ballot):
                self._proposer.record_ballot(ballot)
                self._acceptor.on_prepare(sender, message)
            case m.RecoveryPromise():
                self._proposer.on_promise(sender, message)
            case m.RecoveryAccept(ballot):
                self._proposer.record_ballot(ballot)
                self._acceptor.on_accept(sender, message)
            case m.RecoveryAck():
                self._proposer.on_ack(sender, message)
            case m.RecoveryNack():
                self._proposer.on_nack(message)

    def on_other_lineage(
        self, sender: MemberId, lineage: LineageId, message: m.ControlMessage
    ) -> None:
        """Answer a message from another lineage, or follow that lineage if it is a successor."""
        before = self._context.lineage
        self._lineages.on_message(sender, lineage, message)
        if self._context.lineage != before:
            self._proposer.abort("a successor was chosen")
            self._proposer.required_configs = ()

    def checkpoint_ended(self, event: CheckpointEnded) -> None:
        """Resume the steps that were waiting for a checkpoint write."""
        self._acceptor.checkpoint_ended(event)
        self._reincarnation.checkpoint_ended(event)

    # -- scheduling ------------------------------------------------------------------------------

    def _track_activity(self) -> None:
        """Record signs that the lineage is advancing: new entries and new peer incarnations."""
        context = self._context
        peers = lineage_peers(context)
        incarnations = {peer.member.node: int(peer.member.incarnation) for peer in peers}
        highest = max([peer.committed for peer in peers], default=EntryIndex(0))
        if context.ledger is not None:
            highest = max(highest, context.ledger.index)
        if highest > self._highest_index or any(
            self._seen_incarnations.get(n) != incarnations[n] for n in sorted(incarnations)
        ):
            self._last_activity_us = context.now_us
        self._highest_index = max(self._highest_index, highest)
        self._seen_incarnations |= incarnations

    def _should_start(self, configs: tuple[Config, ...]) -> bool:
        """Return whether this node should start a recovery ballot."""
        context = self._context
        if context.leaving or context.now_us < self._next_ballot_us:
            return False
        if context.is_member and not self._reincarnation.may_end:
            return False
        peer_prepare_us = self._acceptor.last_peer_prepare_us
        if (
            peer_prepare_us is not None
            and context.now_us - peer_prepare_us < HOLD_OFF_TICKS * TICK_US
        ):
            return False
        if not self._is_possible(configs) and context.now_us < self._unlikely_retry_us:
            return False
        return context.now_us - self._last_activity_us >= self._wait_us(configs)

    def _is_possible(self, configs: tuple[Config, ...]) -> bool:
        """Return whether enough required nodes are reachable, if the local record is current."""
        incarnations = self._reachable_incarnations()
        return all(
            config.is_quorum(m for m in config.ids if incarnations.get(m.node, 0) >= m.incarnation)
            for config in configs
        )

    def _wait_us(self, configs: tuple[Config, ...]) -> int:
        """Return the time without changes that must pass before a recovery (rule 2)."""
        context = self._context
        named = {node for config in configs for node in config.nodes}
        present = {context.me.node, *(peer.member.node for peer in lineage_peers(context))}
        present |= (
            context.other_versions.keys()
        )  # waiting for them is useless: they cannot contribute a state
        if named == {context.me.node}:
            return 0
        is_settled = named <= present or context.is_member
        min_wait_us = SETTLE_TICKS * TICK_US if is_settled else RECOVER_AFTER_US
        nodes = configs[0].nodes
        position = nodes.index(context.me.node) if context.me.node in nodes else len(nodes)
        return (
            max(min_wait_us, WAIT_ROUND_TRIPS_MIN * round_trip_us(context))
            + position * STAGGER_TICKS * TICK_US
        )

    def _begin(self) -> None:
        context = self._context
        failures = min(self._proposer.failures, DOUBLINGS_MAX)
        pause_us = RETRY_US << failures
        self._next_ballot_us = context.now_us + pause_us + context.rng.randrange(pause_us)
        self._unlikely_retry_us = context.now_us + UNLIKELY_RETRY_US
        self._proposer.begin()

    def _on_chosen(self, value: Succession, forced: bool) -> None:  # noqa: FBT001 - a callback
        self._lineages.follow_chosen(value, forced=forced or value.forced)

    # -- diagnostics -------------------------------------------------------------------------------

    def _refusal_reason(self) -> str:
        """Return why a forced recovery is unnecessary or forbidden, or "" if it is allowed."""
        context = self._context
        if is_quorum_visible(context):
            return (
                "a quorum of the members is reachable, so no recovery is needed: wait, or remove "
                "a lost member with greedw evict"
            )
        if context.other_versions:
            return (
                f"{describe_mismatch(context)}: they are running, so they must not be dropped; "
                f"{upgrade_advice(context)}"
            )
        configs = required_configs([known_record(context)])
        if not configs:
            return (
                "this node knows no member of its cluster: recover on a machine that was a "
                "member, or wait until a member is reachable"
            )
        if self._proposer.is_running:
            return "the reachable nodes are already recovering: wait a few seconds"
        if qualifies(self._proposer.required_configs or configs, self._reachable_incarnations()):
            return (
                "enough members have restarted for the cluster to recover automatically: wait "
                "until it does (greedw status)"
            )
        return ""

    def _reachable_incarnations(self) -> Incarnations:
        """Return the incarnations of this node and of the reachable peers in its lineage."""
        present = {
            peer.member.node: peer.member.incarnation for peer in lineage_peers(self._context)
        }
        return {**present, self._context.me.node: self._context.me.incarnation}

    def _stall_reason(self, configs: tuple[Config, ...]) -> StallReason:
        """Diagnose why the log is stalled, given the configs that a recovery requires."""
        context = self._context
        base = newest_state(context)
        job = None if base is None else base.entry.job
        runs = job is not None and job.phase is JobPhase.RUNNING
        incarnations = self._reachable_incarnations()
        # Do not report a ballot as progress if it will fail for lack of the same members.
        may_succeed = self._proposer.is_running and not self._proposer.required_configs
        return diagnose_stall(
            configs,
            reachable=[i for i in configs[0].ids if context.peers.is_reachable(i)],
            incarnations=incarnations,
            is_recovering=may_succeed or qualifies(configs, incarnations),
            round_number=job.next_round if job is not None and runs else None,
        )
