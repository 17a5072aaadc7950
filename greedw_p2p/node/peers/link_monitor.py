"""Link measurement: probes, bottleneck attribution, and this node's link table cells.

Rules:

1. A node sends at most one scheduled probe per tick. While rounds run, it probes only right after a
   round: to verify a capacity limit, or occasionally for a link that is poorly measured or appears
   slow. A probe that arrives during an attempt never lowers a link's estimate.
2. A probe that ran at the known capacity of either node gives only a lower bound for the link.
3. If the network limited a flow during an attempt, its two ends identify the bottleneck together
   (``attribution.py``).
4. If it stays unclear whether a node is the bottleneck (``cross_check.py``), another path is probed
   immediately, even during an attempt.
5. Pairs that cannot connect are published as unreachable (``UnreachablePairs``).
6. A scheduled probe waits until the node's earlier probes have arrived. On a link that is slower
   than the schedule, probes would otherwise accumulate and delay all control messages.
"""

from collections.abc import Iterable
from typing import Final

from greedw_p2p.config import Member
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.attribution import BottleneckAttributor, BottleneckVerdict, LimitedFlowReport
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.estimate import LinkEstimator
from greedw_p2p.links.fractional_codes import NEAR_CODES, rate_codes
from greedw_p2p.links.probe import (
    CONTRADICTION_CODES,
    CapacityChecks,
    Probe,
    ProbeConfidence,
    ProbeReceiver,
    ProbeSchedule,
    Sample,
    combine_with_kernel_rate,
    is_trusted,
)
from greedw_p2p.links.traffic_summary import BandwidthLevel, summarize_windows
from greedw_p2p.node.context import Context
from greedw_p2p.node.events import DeliveryRateSeen, RoundTripsSeen, TrafficSeen
from greedw_p2p.node.peers.reachability import peers_reaching
from greedw_p2p.wire.messages import (
    FlowAttributed,
    FlowLimited,
    ProbeChunk,
    ProbeRequest,
    ProbeResult,
    ProbeTiming,
)

MeasurementMessage = ProbeTiming | ProbeResult | ProbeRequest | FlowLimited | FlowAttributed

PROBE_CHECK_INTERVAL_US = 50_000
"""Minimum interval between checks of the probe schedule while rounds run."""

PROBE_TIMEOUT_US: Final = 15_000_000
"""An unanswered probe counts as lost after this time. The first size takes 10 s at 0.1 Mbit/s."""


class LinkMonitor:
    """Measures this node's links, and requests probes from peers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._estimator = LinkEstimator(context.me.node, context.me.incarnation)
        self._attributor = BottleneckAttributor(self._estimator.up, self._estimator.down)
        self._receiver = ProbeReceiver()
        self._next_check_us = 0
        self._schedule = ProbeSchedule(context.me.node)
        self._neighbors: tuple[NodeId, ...] = ()
        self._timed_probes: dict[NodeId, int] = {}
        self._unanswered_since_us: dict[NodeId, int] = {}
        self._kernel_rates: dict[NodeId, int] = {}
        self._unreachable_pairs = UnreachablePairs(context)
        self.dials_only = False
        """Whether the daemon has found that no peer can dial this node."""

    def cells(self) -> tuple[LinkCell, ...]:
        """Return this node's current link table cells."""
        context = self._context
        for capacity in (self._estimator.up, self._estimator.down):
            capacity.expire(context.now_us)
        self._attribute_bottlenecks()
        unreachable, dials_only = self._unreachable_pairs.update(), self.dials_only
        return self._estimator.cells(context.links, unreachable, dials_only=dials_only)

    def probe(self, *, quiet: bool) -> None:
        """Send a probe to a connected peer if one is scheduled.

        ``quiet`` means that no rounds are running. Otherwise only urgent probes are sent.
        """
        context = self._context
        if not quiet:
            if context.now_us < self._next_check_us:
                return
            self._next_check_us = context.now_us + PROBE_CHECK_INTERVAL_US
        peers = self._reachable_members()
        if any(self._is_probe_in_flight(member.node) for member in peers):
            return
        up, now_us = self._estimator.up, context.now_us
        checks = CapacityChecks(up.needs_check(now_us), self._neighbors, is_throttled=not quiet)
        nodes = [member.node for member in peers]
        probe = self._schedule.next_probe(nodes, context.links, now_us, checks)
        if probe is None:
            return
        if probe.is_check_of_sender:
            up.record_check(now_us)
        self._send(probe, peers)

    def has_provisional_links(self) -> bool:
        """Return whether the estimate of an outgoing link is still provisional."""
        links, now_us = self._context.links, self._context.now_us
        return any(
            self._schedule.is_provisional(peer.node, links, now_us)
            for peer in self._reachable_members()
        )

    def _is_probe_in_flight(self, peer: NodeId) -> bool:
        since_us = self._unanswered_since_us.get(peer)
        return since_us is not None and self._context.now_us - since_us < PROBE_TIMEOUT_US

    def _reachable_members(self) -> list[Member]:
        peers = self._context.peers.all()
        return [peer.member for peer in peers if peer.connected and not peer.is_suspected]

    def record_rtt(self, peer: NodeId, rtt_us: int) -> None:
        """Record a heartbeat's round-trip time."""
        self._estimator.add_rtt(peer, rtt_us, self._context.now_us)

    def record_kernel_rtts(self, event: RoundTripsSeen) -> None:
        """Record the kernel's round-trip times, and whether peers can dial this node."""
        self.dials_only = event.dials_only
        for peer, rtt_us in event.rtt_us:
            self._estimator.record_kernel_rtt(peer, rtt_us)

    def record_traffic(self, event: TrafficSeen) -> None:
        """Record an attempt's traffic, and report network-limited flows to their receivers."""
        context = self._context
        traffic = summarize_windows(event.windows)
        for peer, peak in traffic.received_peaks:
            if peak.windows >= 2:  # a single window may be a burst
                self._estimator.record_lower_bound(peer, peak.codes)
                context.link_ages.record_sample(context.me.node, peer, context.now_us)
        context.link_ages.record_sample(context.me.node, context.me.node, context.now_us)
        if event.is_lower_bound:
            self._attributor.record_peaks(traffic, context.now_us)
            return
        self._neighbors = traffic.neighbors
        self._attribute_bottlenecks()
        for peer, report in self._attributor.observe(traffic, self._outgoing_cost, context.now_us):
            member = context.peers.find(peer)
            if member is not None and member.connected:
                message = FlowLimited(
                    report.number,
                    report.nbytes,
                    report.elapsed_us,
                    report.windows,
                    report.is_sender_limited,
                    report.has_single_neighbor,
                )
                context.out.send(member.member.id, message)

    def on_message(self, sender: MemberId, message: MeasurementMessage, *, quiet: bool) -> None:
        """Handle a message about a probe or a flow. ``quiet`` means that no attempt is running."""
        match message:
            case ProbeTiming():
                self._on_probe_timing(sender, message)
            case ProbeResult():
                self._on_probe_result(sender, message, quiet=quiet)
            case ProbeRequest():
                self._probe_now(sender.node)
            case FlowLimited():
                self._on_limited_flow(sender, message)
            case FlowAttributed():
                verdict = BottleneckVerdict(message.number, message.bottleneck)
                self._attributor.record_verdict(sender.node, verdict, self._context.now_us)
                self._cross_check()

    def on_probe(self, sender: MemberId, chunk: ProbeChunk) -> None:
        """Time the second half of an incoming probe, and report the result to its sender."""
        sample = self._receiver.record_piece(sender.node, chunk, self._context.now_us)
        if sample is not None:
            self._timed_probes[sender.node] = chunk.probe
            timing = ProbeTiming(chunk.probe, sample.nbytes, sample.elapsed_us)
            self._context.out.send(sender, timing)

    def record_delivery_rate(self, event: DeliveryRateSeen) -> None:
        """Store the kernel's delivery rate for a probe until the receiver's timing arrives."""
        self._kernel_rates[event.peer] = event.bytes_per_s

    def _on_probe_timing(self, receiver: MemberId, timing: ProbeTiming) -> None:
        """Record a probe's rate as a lower bound on the uplink, and send it to the receiver."""
        self._unanswered_since_us.pop(receiver.node, None)
        kernel = self._kernel_rates.pop(receiver.node, None)
        sample = Sample(timing.nbytes, timing.elapsed_us)
        confidence = ProbeConfidence.UNCHECKED
        if kernel:
            confidence, sample = ProbeConfidence.CHECKED, combine_with_kernel_rate(sample, kernel)
        elif kernel == 0:
            confidence = ProbeConfidence.PRELIMINARY
            self._schedule.record_inconclusive(receiver.node)
        if confidence is ProbeConfidence.CHECKED and is_trusted(sample):
            level = BandwidthLevel(rate_codes(sample.nbytes, sample.elapsed_us), 2)
            self._estimator.up.record_lower_bound(level, self._context.now_us)
        elif confidence is ProbeConfidence.CHECKED:
            self._schedule.record_too_short(receiver.node)
        if (
            confidence is not ProbeConfidence.PRELIMINARY
            and receiver.node != self._attributor.up_cross_check.peer
        ):
            codes = rate_codes(sample.nbytes, sample.elapsed_us)
            self._attributor.up_cross_check.record_probe(codes, self._context.now_us)
        message = ProbeResult(timing.probe, sample.nbytes, sample.elapsed_us, confidence)
        self._context.out.send(receiver, message)

    def _on_probe_result(self, sender: MemberId, message: ProbeResult, *, quiet: bool) -> None:
        """Record the sender's final rate for a probe that this node timed."""
        context = self._context
        if self._timed_probes.pop(sender.node, None) != message.probe:
            return
        sample = Sample(message.nbytes, message.elapsed_us)
        codes = rate_codes(sample.nbytes, sample.elapsed_us)
        context.link_ages.record_sample(context.me.node, sender.node, context.now_us)
        if message.confidence is ProbeConfidence.PRELIMINARY:
            self._estimator.record_preliminary(sender.node, codes)
            return
        if sender.node != self._attributor.down_cross_check.peer:
            self._attributor.down_cross_check.record_probe(codes, context.now_us)
        is_reliable = message.confidence is ProbeConfidence.CHECKED and is_trusted(sample)
        if not quiet or self._is_node_limited(sender.node, codes):
            if is_reliable:
                self._estimator.record_lower_bound(sender.node, codes)
        else:
            self._estimator.add_transfer(sender.node, sample.nbytes, sample.elapsed_us)
        if is_reliable:
            self._estimator.down.record_lower_bound(BandwidthLevel(codes, 2), context.now_us)

    def _on_limited_flow(self, sender: MemberId, message: FlowLimited) -> None:
        """Store a sender's report of a limited flow until its bottleneck can be attributed."""
        report = LimitedFlowReport(
            message.number,
            message.nbytes,
            message.elapsed_us,
            message.windows,
            message.is_sender_limited,
            message.has_single_neighbor,
        )
        self._attributor.record_report(sender.node, report, self._context.now_us)

    def discard(self, peer: NodeId) -> None:
        """Discard the estimates for a removed node."""
        self._estimator.discard(peer)

    def discard_incomplete(self, peer: NodeId) -> None:
        """Discard incomplete measurements of a disconnected peer."""
        self._receiver.discard(peer)
        self._timed_probes.pop(peer, None)
        self._unanswered_since_us.pop(peer, None)
        self._kernel_rates.pop(peer, None)
        self._schedule.discard(peer)
        self._attributor.discard(peer)

    def _attribute_bottlenecks(self) -> None:
        context = self._context
        estimator = self._estimator
        verdicts = self._attributor.attribute(
            estimator.pair_codes, estimator.record_limit, context.now_us
        )
        for peer, verdict in verdicts:
            member = context.peers.find(peer)
            if member is not None and member.connected:
                context.out.send(
                    member.member.id, FlowAttributed(verdict.number, verdict.bottleneck)
                )
        self._cross_check()

    def _cross_check(self) -> None:
        """Probe another path immediately if this node may be the bottleneck of a slow path."""
        up, down = self._attributor.up_cross_check, self._attributor.down_cross_check
        if (level := up.take_probe_request()) is not None:
            peer = self._alternative_peer(level, up.peer, is_outgoing=True)
            if peer is not None:
                self._probe_now(peer.node)
        if (level := down.take_probe_request()) is not None:
            peer = self._alternative_peer(level, down.peer, is_outgoing=False)
            if peer is not None:
                self._context.out.send(peer, ProbeRequest())

    def _alternative_peer(
        self, slow: BandwidthLevel, avoided: NodeId | None, *, is_outgoing: bool
    ) -> MemberId | None:
        """Return the peer of the best path clearly faster than ``slow``; prefer idle paths."""
        me, links = self._context.me.node, self._context.links
        candidates: list[tuple[bool, int, MemberId]] = []
        for peer in self._context.peers.all():
            node = peer.member.node
            ends = (node, me) if is_outgoing else (me, node)
            cell = links.get(writer=ends[0], peer=ends[1])
            if node == avoided or not peer.connected or peer.is_suspected or cell is None:
                continue
            if cell.cost != CODE_UNKNOWN and cell.cost + CONTRADICTION_CODES <= slow.codes:
                candidates.append((node in self._neighbors, cell.cost, peer.member.id))
        return min(candidates)[2] if candidates else None

    def _probe_now(self, node: NodeId) -> None:
        """Probe a peer outside the schedule, subject to a rate limit."""
        context = self._context
        peer = context.peers.find(node)
        if peer is None or self._is_probe_in_flight(node):
            return
        probe = self._schedule.probe_now(node, context.links, context.now_us)
        if probe is not None:
            self._send(probe, [peer.member])

    def _outgoing_cost(self, peer: NodeId) -> float | None:
        cell = self._context.links.get(writer=peer, peer=self._context.me.node)
        return None if cell is None or cell.cost == CODE_UNKNOWN else float(cell.cost)

    def _is_node_limited(self, sender: NodeId, codes: float) -> bool:
        """Return whether a probe ran at the known capacity of its sender or of this node."""
        node_cell = self._context.links.get(writer=sender, peer=sender)
        down = self._estimator.down
        limits: list[float] = []
        if node_cell is not None and node_cell.sent_source is Source.TRAFFIC:
            limits.append(float(node_cell.sent_cost))
        if down.source is Source.TRAFFIC and down.codes is not None:
            limits.append(down.codes)
        return any(codes <= limit + NEAR_CODES for limit in limits)

    def _send(self, probe: Probe, peers: Iterable[Member]) -> None:
        to = next(member.id for member in peers if member.node == probe.peer)
        self._unanswered_since_us[probe.peer] = self._context.now_us
        for number in range(probe.pieces):
            chunk = ProbeChunk(probe.number, number, probe.pieces, probe.size)
            self._context.out.send(to, chunk)


# Two machines behind NAT or firewalls cannot dial each other. Only a third node can distinguish
# that from a machine that is down.
#  Rules:
#
# 1. A member forms an unreachable pair with this node if it has been unreachable for
#    ``UNREACHABLE_AFTER_TICKS``, while some reachable peer reached it throughout. That is longer
#    than redialing takes, so a member that only restarts is not affected.
# 2. The pair stays unreachable if no node reaches the member: the machine may return, but the path
#    to it will not.
# 3. The pair is cleared as soon as this node reaches the member.
UNREACHABLE_AFTER_TICKS: Final = 24
"""Ticks until a pair counts as unreachable. Dials are at most 16 ticks apart, and one of them may
have been in flight and failed."""

STALL_TICKS: Final = 4
"""A longer gap between two updates means that this node stalled, so the timers restart."""


class UnreachablePairs:
    """Tracks the members that other nodes reach but this node does not."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._missing_since_us: dict[NodeId, int] = {}
        self._unreachable: frozenset[NodeId] = frozenset()
        self._updated_us = 0

    def update(self) -> frozenset[NodeId]:
        """Return the members that this node cannot connect to. Must be called every tick."""
        context, config = self._context, self._context.config
        if config is None:
            return frozenset()
        now_us, before = context.now_us, self._missing_since_us
        if now_us - self._updated_us > STALL_TICKS * TICK_US:
            before = {}
        self._updated_us = now_us
        silent = context.peers.unreachable_nodes(config)
        self._unreachable = self._unreachable.intersection(silent)
        self._missing_since_us = {
            node: before.get(node, now_us)
            for node in silent
            if node not in self._unreachable and peers_reaching(context, node)
        }
        threshold_us = UNREACHABLE_AFTER_TICKS * TICK_US
        self._unreachable |= {
            node
            for node, since_us in self._missing_since_us.items()
            if now_us - since_us > threshold_us
        }
        return self._unreachable
