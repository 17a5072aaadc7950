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

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, LineageId, MemberId, NodeId
from greedw_p2p.jobs.spec import JobPhase
from greedw_p2p.limits import RECOVER_AFTER_US, TICK_US
from greedw_p2p.log.durable import Succession
from greedw_p2p.log.succession import Lives, needed_configs, qualifies
from greedw_p2p.node.agreement.voting import Voting
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Reply
from greedw_p2p.node.events import CheckpointEnded, Recover
from greedw_p2p.node.noted.outlook import Outlook, look_ahead
from greedw_p2p.node.peers.versions import what_to_upgrade, who_differs
from greedw_p2p.node.recovery.choosing import Choosing
from greedw_p2p.node.recovery.consent import SuccessionAcceptor
from greedw_p2p.node.recovery.lineages import Lineages
from greedw_p2p.node.recovery.rebirth import Rebirth
from greedw_p2p.node.standing import (
    known_record,
    lineage_peers,
    newest_state,
    quorum_is_in_sight,
    round_trip_us,
)
from greedw_p2p.wire import messages as m

RecoveryMessage = (
    m.RecoveryPrepare | m.RecoveryPromise | m.RecoveryAccept | m.RecoveryAck | m.RecoveryNack
)

SETTLE_TICKS = 10
"""Wait before a recovery if all required nodes are reachable."""

ROUND_TRIPS = 20
AGAIN_US = 3_000_000
DOUBLINGS_MAX = 4
STAGGER_TICKS = 2
"""Delay between consecutive nodes, in config order, that could start a recovery."""

LONG_SHOT_US = 60_000_000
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
        *,
        forget_held: Callable[[], None],
        greet: Callable[[], None],
    ) -> None:
        self._context = context
        self._rebirth = Rebirth(context, voting)
        self._consent = SuccessionAcceptor(context, self._rebirth)
        self._choosing = Choosing(context, self._rebirth, on_chosen=self._chosen)
        self._lineages = Lineages(context, voting, forget_held=forget_held, greet=greet)
        self._heard: dict[NodeId, int] = {}
        self._grown_to = EntryIndex(0)
        self._changed_us = context.now_us
        self._next_us = 0
        self._long_shot_us = 0

    def tick(self) -> None:
        """Check whether to start a recovery ballot or to end this incarnation."""
        self._lineages.tick()
        self._rebirth.tick()
        self._consent.tick()
        self._watch()
        if quorum_is_in_sight(self._context):
            self._choosing.drop("a quorum is reachable")
            self._choosing.needed = ()
            self._context.outlook = None
            return
        configs = needed_configs([known_record(self._context)])
        if self._choosing.is_running:
            self._choosing.tick()
        elif configs and self._is_due(configs):
            self._begin()
        self._context.outlook = self._outlook(self._choosing.needed or configs) if configs else None

    def restart(self, after: EntryIndex) -> None:
        """Schedule a restart after an entry, so that the upgraded code resumes from that entry."""
        self._rebirth.restart(after)

    def advance(self) -> None:
        """End this incarnation if a scheduled restart has been reached."""
        self._rebirth.advance()

    @property
    def rests(self) -> bool:
        """Whether this node takes part in no further entry, because it is about to restart."""
        return self._rebirth.rests

    def request(self, event: Recover) -> None:
        """Handle an operator's request to abandon the quorum, or to preview the effects."""
        context = self._context
        refusal = self._refusal()
        if refusal:
            context.out.emit(Reply(event.request, refusal, fault=m.RequestFault.BUSY))
            return
        self._choosing.begin(forced=True, request=event.request, is_confirmed=event.is_confirmed)

    def on_message(self, sender: MemberId, message: RecoveryMessage) -> None:
        """Dispatch a recovery message to the proposer and the acceptor."""
        match message:
            case m.RecoveryPrepare(ballot):
                self._choosing.saw(ballot)
                self._consent.on_prepare(sender, message)
            case m.RecoveryPromise():
                self._choosing.on_promise(sender, message)
            case m.RecoveryAccept(ballot):
                self._choosing.saw(ballot)
                self._consent.on_accept(sender, message)
            case m.RecoveryAck():
                self._choosing.on_ack(sender, message)
            case m.RecoveryNack():
                self._choosing.on_nack(message)

    def other_lineage(
        self, sender: MemberId, lineage: LineageId, message: m.ControlMessage
    ) -> None:
        """Answer a message from another lineage, or follow that lineage if it is a successor."""
        before = self._context.lineage
        self._lineages.on_message(sender, lineage, message)
        if self._context.lineage != before:
            self._choosing.drop("a successor was chosen")
            self._choosing.needed = ()

    def checkpoint_ended(self, event: CheckpointEnded) -> None:
        """Resume the steps that were waiting for a checkpoint write."""
        self._consent.checkpoint_ended(event)
        self._rebirth.checkpoint_ended(event)

    # -- scheduling ------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Record signs that the lineage is advancing: new entries and new peer incarnations."""
        context = self._context
        peers = lineage_peers(context)
        lives = {peer.member.node: int(peer.member.incarnation) for peer in peers}
        grown = max([peer.committed for peer in peers], default=EntryIndex(0))
        if context.ledger is not None:
            grown = max(grown, context.ledger.index)
        if grown > self._grown_to or any(self._heard.get(n) != lives[n] for n in sorted(lives)):
            self._changed_us = context.now_us
        self._grown_to = max(self._grown_to, grown)
        self._heard |= lives

    def _is_due(self, configs: tuple[Config, ...]) -> bool:
        """Return whether this node should start a recovery ballot."""
        context = self._context
        if context.leaving or context.now_us < self._next_us:
            return False
        if context.is_member and not self._rebirth.may_end:
            return False
        others_us = self._consent.others_us
        if others_us is not None and context.now_us - others_us < HOLD_OFF_TICKS * TICK_US:
            return False
        if not self._is_possible(configs) and context.now_us < self._long_shot_us:
            return False
        return context.now_us - self._changed_us >= self._wait_us(configs)

    def _is_possible(self, configs: tuple[Config, ...]) -> bool:
        """Return whether enough required nodes are reachable, if the local record is current."""
        lives = self._lives_here()
        return all(
            config.is_quorum(m for m in config.ids if lives.get(m.node, 0) >= m.incarnation)
            for config in configs
        )

    def _wait_us(self, configs: tuple[Config, ...]) -> int:
        """Return the time without changes that must pass before a recovery (rule 2)."""
        context = self._context
        named = {node for config in configs for node in config.nodes}
        here = {context.me.node, *(peer.member.node for peer in lineage_peers(context))}
        here |= context.other_versions.keys()  # waiting is useless: they cannot contribute a state
        if named == {context.me.node}:
            return 0
        is_settled = named <= here or context.is_member
        least_us = SETTLE_TICKS * TICK_US if is_settled else RECOVER_AFTER_US
        nodes = configs[0].nodes
        rank = nodes.index(context.me.node) if context.me.node in nodes else len(nodes)
        return max(least_us, ROUND_TRIPS * round_trip_us(context)) + rank * STAGGER_TICKS * TICK_US

    def _begin(self) -> None:
        context = self._context
        failures = min(self._choosing.failures, DOUBLINGS_MAX)
        pause_us = AGAIN_US << failures
        self._next_us = context.now_us + pause_us + context.rng.randrange(pause_us)
        self._long_shot_us = context.now_us + LONG_SHOT_US
        self._choosing.begin()

    def _chosen(self, value: Succession, forced: bool) -> None:  # noqa: FBT001 - a callback
        self._lineages.succeed(value, forced=forced or value.forced)

    # -- diagnostics -------------------------------------------------------------------------------

    def _refusal(self) -> str:
        """Return why a forced recovery is unnecessary or forbidden, or "" if it is allowed."""
        context = self._context
        if quorum_is_in_sight(context):
            return (
                "a quorum of the members is reachable, so no recovery is needed: wait, or remove "
                "a lost member with greedw evict"
            )
        if context.other_versions:
            return (
                f"{who_differs(context)}: they are running, so they must not be dropped; "
                f"{what_to_upgrade(context)}"
            )
        configs = needed_configs([known_record(context)])
        if not configs:
            return (
                "this node knows no member of its cluster: recover on a machine that was a "
                "member, or wait until a member is reachable"
            )
        if self._choosing.is_running:
            return "the reachable nodes are already recovering: wait a few seconds"
        if qualifies(self._choosing.needed or configs, self._lives_here()):
            return (
                "enough members have restarted for the cluster to recover automatically: wait "
                "until it does (greedw status)"
            )
        return ""

    def _lives_here(self) -> Lives:
        """Return the incarnations of this node and of the reachable peers in its lineage."""
        here = {peer.member.node: peer.member.incarnation for peer in lineage_peers(self._context)}
        return {**here, self._context.me.node: self._context.me.incarnation}

    def _outlook(self, configs: tuple[Config, ...]) -> Outlook:
        """Return the stall reason."""
        context = self._context
        base = newest_state(context)
        job = None if base is None else base.entry.job
        runs = job is not None and job.phase is JobPhase.RUNNING
        lives = self._lives_here()
        # Do not report a ballot as progress if it will fail for lack of the same members.
        is_hopeful = self._choosing.is_running and not self._choosing.needed
        return look_ahead(
            configs,
            reachable=[i for i in configs[0].ids if context.peers.is_reachable(i)],
            lives=lives,
            is_choosing=is_hopeful or qualifies(configs, lives),
            round_number=job.next_round if job is not None and runs else None,
        )
