"""Peer probing (SWIM): direct and indirect pings before suspicion, and stall handling.

Rules:

1. A peer whose heartbeat is overdue is pinged every tick, directly and through up to
   ``INDIRECT_PROBE_PEERS`` reachable peers. A suspected peer is pinged only every
   ``SLOW_PROBE_INTERVAL_TICKS``. So is a disconnected member, through other peers.
2. A node that receives an indirect probe pings the target, and replies once any message from the
   target arrives.
3. A suspicion is gossiped, so that the suspected node can refute it. A peer that others reach is
   not suspected: only its link to this node is down.
4. If gossip reports a newer incarnation of a peer, this node immediately stops waiting for the old
   one, which counts as dead unless it answers a new ping.
5. A node that stalled for longer than the suspicion timeout aborts its attempt, and treats no peer
   as alive until that peer answers a new ping. It must first catch up on what it missed.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.membership.gossip_update import GossipUpdate, Liveness
from greedw_p2p.cluster.membership.peers import Condition, Peer
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import GiveUpOn, Severity
from greedw_p2p.cluster.node.lineage_state import quorum_needed
from greedw_p2p.config import Member
from greedw_p2p.ids import LineageId, MemberId, NodeId
from greedw_p2p.limits import SUSPECT_AFTER_TICKS, TICK_US
from greedw_p2p.wire.messages import IndirectPing, IndirectPong, Ping, Pong

INDIRECT_PROBE_PEERS: Final = 3
"""SWIM's k: the number of peers that probe a silent peer indirectly."""

SLOW_PROBE_INTERVAL_TICKS: Final = 4
"""Interval between probes of a suspected or disconnected peer."""

QUORUM_LOSS_TICKS: Final = 2
"""Ticks without a quorum before the loss is logged. Just after resuming from a suspension, a node
reaches no peer."""

DISCONNECTED_PROBES_MAX: Final = 8
"""Maximum number of disconnected members that are probed at a time, in round-robin order."""

STALL_THRESHOLD_US: Final = SUSPECT_AFTER_TICKS * TICK_US
"""Stall duration after which peers suspect this node and its knowledge of them is stale."""

RELAY_TIMEOUT_US: Final = 4_000_000
"""Timeout of an indirect probe."""

RELAYS_MAX: Final = 1024


@dataclass(frozen=True, slots=True)
class _RelayedProbe:
    """A pending indirect probe that this node performs for another node."""

    nonce: int
    until_us: int


class PeerProber:
    """Sends and answers direct and indirect pings, and reports lost peers."""

    def __init__(
        self,
        context: Context,
        on_lost: Callable[[Member, str], None],
        on_resume: Callable[[str], None],
    ) -> None:
        self._context = context
        self._on_lost = on_lost
        self._on_resume = on_resume
        self._relayed_probes: dict[MemberId, dict[MemberId, _RelayedProbe]] = {}
        self._indirect_peers: set[MemberId] = set()
        self._duplicates: set[Member] = set()
        self._seen_refutations = 0
        self._quorum_lineage: LineageId | None = None
        self._ticks_without_quorum = 0
        self._ticks = 0
        self._probe_offset = 0

    def tick(self, lag_us: int, active_nodes: tuple[NodeId, ...]) -> None:
        """Run the failure detector, and ping the peers whose heartbeats are overdue."""
        context = self._context
        self._ticks += 1
        context.peers.record_stall(context.now_us, lag_us)
        if lag_us >= STALL_THRESHOLD_US:
            self._handle_stall(lag_us)
        for node in active_nodes:
            peer = context.peers.find(node)
            if peer is not None and context.peers.record_bytes(node, context.now_us):
                self._log_recovery(peer.member)
        self._update_local_health()
        late, suspected = context.peers.detect_failures(context.now_us)
        for peer in suspected:
            self._mark_lost(peer)
        self._ping_overdue(late)
        self._probe_disconnected()
        self._log_indirect_peers()
        self._log_quorum_change()
        self._expire_relayed_probes()

    def record_message(self, sender: MemberId, *, has_recovered: bool) -> None:
        """Answer pending indirect probes of a message's sender, and log the end of a suspicion."""
        context = self._context
        probes = self._relayed_probes.pop(sender, None)
        for requester, probe in sorted(probes.items()) if probes else ():
            context.out.send(requester, IndirectPong(probe.nonce, sender))
        peer = context.peers.get(sender) if has_recovered else None
        if peer is not None:
            self._log_recovery(peer.member)

    def on_message(
        self, sender: MemberId, message: Ping | Pong | IndirectPing | IndirectPong
    ) -> None:
        """Answer a ping, relay an indirect probe, or record a reply."""
        context = self._context
        match message:
            case Ping(nonce):
                context.out.send(sender, Pong(nonce))
            case Pong(nonce):
                # The nonce is this node's clock at the time of the ping, so pings need no state.
                if context.peers.record_response(sender, nonce, context.now_us):
                    self.record_message(sender, has_recovered=True)
            case IndirectPing(nonce, target):
                self._relay(sender, nonce, target)
            case IndirectPong(nonce, target):
                if 0 <= context.now_us - nonce <= RELAY_TIMEOUT_US:
                    context.peers.detector.record_indirect_ack(target, sender, context.now_us)

    def on_gossip_updates(self, updates: tuple[GossipUpdate, ...]) -> None:
        """Check gossip for replaced incarnations, and for a second process with this node's id."""
        for update in updates:
            if update.member.node == self._context.me.node:
                self._check_duplicate_identity(update.member)
            else:
                self._check_replaced(update)

    def _check_replaced(self, update: GossipUpdate) -> None:
        context = self._context
        peer = context.peers.find(update.member.node)
        if peer is None or not peer.connected:
            return
        newer = update.member.incarnation > peer.member.incarnation
        if newer and not context.peers.detector.is_replaced(peer.member.id):
            context.peers.mark_replaced(peer.member.id, context.now_us)
            context.peers.detector.record_ping(peer.member.id, context.now_us)
            context.out.send(peer.member.id, Ping(context.now_us))
            context.out.emit(GiveUpOn(peer.member.id, "its daemon has restarted", hang_up=False))

    def _check_duplicate_identity(self, member: Member) -> None:
        """Log an error if a later incarnation or another address uses this node's id."""
        context = self._context
        mine = context.me
        is_later = member.incarnation > mine.incarnation
        is_elsewhere = member.incarnation == mine.incarnation and member.address != mine.address
        if (not is_later and not is_elsewhere) or member in self._duplicates:
            return
        self._duplicates.add(member)
        context.out.log(
            Severity.ERROR,
            "identity met elsewhere",
            address=str(member.address),
            incarnation=member.incarnation,
            reason=(
                "two processes are running on copies of one state directory: stop one of them, "
                "and restart it with a new, empty directory"
            ),
        )

    def _handle_stall(self, lag_us: int) -> None:
        context = self._context
        seconds = lag_us / 1e6
        context.out.log(Severity.WARNING, "woke up", seconds=round(seconds, 1))
        context.peers.mark_all_unverified(context.now_us)
        self._on_resume(f"this machine was stalled for {seconds:.1f} s")

    def _update_local_health(self) -> None:
        """Lower this node's local health (Lifeguard) if peers suspected it: it may be slow."""
        refutations = self._context.roster.refutations
        if refutations > self._seen_refutations:
            self._context.peers.detector.health.penalize(self._context.now_us)
        self._seen_refutations = refutations

    def _mark_lost(self, peer: Peer) -> None:
        context = self._context
        update = context.roster.update_of(peer.member.node)
        is_replaced = update is not None and update.member.incarnation > peer.member.incarnation
        relays = context.peers.reachable_via(peer.member.id)
        if not relays and not is_replaced:
            context.roster.declare(peer.member, Liveness.SUSPECT)
        reason = "its daemon has restarted" if is_replaced else "silent"
        if relays:
            reason = f"link down, reachable through {self._names(relays)}"
        self._on_lost(peer.member, reason)
        context.out.emit(GiveUpOn(peer.member.id, reason, hang_up=is_replaced))

    def _ping_overdue(self, late: tuple[Peer, ...]) -> None:
        context = self._context
        for peer in late:
            target = peer.member.id
            if peer.is_suspected and self._ticks % SLOW_PROBE_INTERVAL_TICKS:
                continue
            context.peers.detector.record_ping(target, context.now_us)
            context.out.send(target, Ping(context.now_us))
            self._probe_indirectly(target)

    def _probe_disconnected(self) -> None:
        """Probe disconnected members indirectly, because only the link may be down."""
        context = self._context
        config = context.config
        if config is None or self._ticks % SLOW_PROBE_INTERVAL_TICKS:
            return
        disconnected = [
            member.id
            for member in config.members
            if member.id != context.id
            and context.peers.condition(member.id) in (Condition.FAILED, Condition.INDIRECT)
            and ((peer := context.peers.get(member.id)) is None or not peer.connected)
        ]
        for step in range(min(DISCONNECTED_PROBES_MAX, len(disconnected))):
            self._probe_indirectly(disconnected[(self._probe_offset + step) % len(disconnected)])
        self._probe_offset += DISCONNECTED_PROBES_MAX

    def _probe_indirectly(self, target: MemberId) -> None:
        context = self._context
        helpers = [
            peer.member.id
            for peer in context.peers.all()
            if peer.member.id != target and context.peers.is_reachable(peer.member.id)
        ]
        for helper in context.rng.sample(helpers, min(INDIRECT_PROBE_PEERS, len(helpers))):
            context.out.send(helper, IndirectPing(context.now_us, target))

    def _relay(self, requester: MemberId, nonce: int, target: MemberId) -> None:
        context = self._context
        peer = context.peers.get(target)
        if peer is None or not peer.connected or target == requester:
            return
        if len(self._relayed_probes) >= RELAYS_MAX and target not in self._relayed_probes:
            return
        probe = _RelayedProbe(nonce, context.now_us + RELAY_TIMEOUT_US)
        self._relayed_probes.setdefault(target, {})[requester] = probe
        context.out.send(target, Ping(context.now_us))

    def _expire_relayed_probes(self) -> None:
        now_us = self._context.now_us
        for target in sorted(self._relayed_probes):
            kept = {a: q for a, q in self._relayed_probes[target].items() if q.until_us > now_us}
            if kept:
                self._relayed_probes[target] = kept
            else:
                del self._relayed_probes[target]

    def _log_recovery(self, member: Member) -> None:
        self._context.out.log(
            Severity.INFO, "peer heard again", peer=self._context.name_of(member.node)
        )

    def _log_indirect_peers(self) -> None:
        """Log once that a member is reachable only through other nodes."""
        context = self._context
        members = () if context.config is None else context.config.members
        indirect_peers = {
            m.id for m in members if context.peers.condition(m.id) is Condition.INDIRECT
        }
        for member in sorted(indirect_peers - self._indirect_peers):
            name = context.name_of(member.node)
            context.out.log(
                Severity.WARNING,
                "link down",
                peer=name,
                link=f"{context.my_name} - {name}",
                through=self._names(context.peers.reachable_via(member)),
            )
        self._indirect_peers = indirect_peers

    def _log_quorum_change(self) -> None:
        """Log when this member loses or regains a quorum."""
        context = self._context
        config = context.config
        if config is None or not context.is_member:
            self._quorum_lineage, self._ticks_without_quorum = None, 0
            return
        if context.reaches_quorum:
            if (
                self._quorum_lineage == context.lineage
                and self._ticks_without_quorum >= QUORUM_LOSS_TICKS
            ):
                context.out.log(Severity.INFO, "quorum back", members=len(config.members))
            self._quorum_lineage, self._ticks_without_quorum = context.lineage, 0
            return
        self._ticks_without_quorum += 1
        # A node that has never reached a quorum in this lineage has just joined, and is still
        # establishing its connections.
        if (
            self._quorum_lineage == context.lineage
            and self._ticks_without_quorum == QUORUM_LOSS_TICKS
        ):
            context.out.log(
                Severity.WARNING,
                "frozen",
                reachable=sum(context.peers.is_reachable(member.id) for member in config.voters),
                members=len(config.voters),
                needed=quorum_needed(context, config),
            )

    def _names(self, members: tuple[MemberId, ...]) -> str:
        return ", ".join(self._context.name_of(member.node) for member in members)
