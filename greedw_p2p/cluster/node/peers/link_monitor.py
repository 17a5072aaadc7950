"""Link measurement: probes, traffic, and this node's link table cells.

Rules:

1. A node sends at most one scheduled probe per tick. While rounds run, it probes only right after a
   round: to verify a capacity limit, or occasionally for a link that is poorly measured or appears
   slow. While a job or ranks run, scheduled probes never lower a measured link's estimate.
2. A probe that ran at the known capacity of either node gives only a lower bound for the link.
3. Traffic only raises estimates. A slow flow causes a link check (``link_checks.py``).
4. Pairs that cannot connect are published as unreachable (``UnreachablePairs``).
5. A scheduled probe waits until the node's earlier probes have arrived. On a link that is slower
   than the schedule, probes would otherwise accumulate and delay all control messages.
"""

from enum import Enum, auto
from typing import Final

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.events import DeliveryRateSeen, RoundTripsSeen, TrafficSeen
from greedw_p2p.cluster.node.peers.link_checks import LinkChecks
from greedw_p2p.cluster.node.peers.reachability import peers_reaching
from greedw_p2p.config import Member
from greedw_p2p.ids import MemberId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.links.cell import LinkCell, Source
from greedw_p2p.links.estimate import LinkEstimator
from greedw_p2p.links.fractional_codes import NEAR_CODES, rate_codes
from greedw_p2p.links.probe import (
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
from greedw_p2p.wire.messages import (
    PathSlow,
    ProbeChunk,
    ProbeRequest,
    ProbeResult,
    ProbeTiming,
)

MeasurementMessage = ProbeTiming | ProbeResult | ProbeRequest | PathSlow

PROBE_CHECK_INTERVAL_US = 50_000
"""Minimum interval between checks of the probe schedule while rounds run."""

PROBE_TIMEOUT_US: Final = 15_000_000
"""An unanswered probe counts as lost after this time. The first size takes 10 s at 0.1 Mbit/s."""


class OtherTraffic(Enum):
    """A node's knowledge of the other traffic on its paths."""

    IDLE = auto()
    """No job or ranks run, and no content arrives."""

    UNKNOWN = auto()
    """A job runs, but this node is in no all-reduce. Its peers may be."""

    BUSY = auto()


class LinkMonitor:
    """Measures this node's links, and requests probes from peers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._estimator = LinkEstimator(context.me.node, context.me.incarnation)
        self.checks: Final = LinkChecks(context, self._estimator, self._probe_now)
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
        unreachable, dials_only = self._unreachable_pairs.update(), self.dials_only
        return self._estimator.cells(context.links, unreachable, dials_only=dials_only)

    def probe(self, *, quiet: bool) -> None:
        """Send a probe to a connected peer if one is scheduled.

        ``quiet`` means that no rounds are running. Otherwise only urgent probes are sent.
        """
        context = self._context
        if context.is_paused_for_check:
            return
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
        self._send(probe)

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
        """Raise the estimates to an attempt's traffic, and record its slow flows."""
        context, estimator = self._context, self._estimator
        me, now_us = context.me.node, context.now_us
        traffic = summarize_windows(event.windows)
        for peer, peak in traffic.received_peaks.items():
            if peak.windows >= 2:  # a single window may be mistimed
                estimator.record_lower_bound(peer, peak.codes)
                context.link_ages.record_sample(me, peer, now_us)
        context.link_ages.record_sample(me, me, now_us)
        if traffic.sent_peak is not None:
            estimator.up.record_lower_bound(traffic.sent_peak, now_us)
        if traffic.received_peak is not None:
            estimator.down.record_lower_bound(traffic.received_peak, now_us)
        self._neighbors = tuple(traffic.outgoing)
        self.checks.slow_flows.record(traffic.outgoing, estimator.up.codes, now_us)

    def on_message(self, sender: MemberId, message: MeasurementMessage, load: OtherTraffic) -> None:
        """Handle a message about a probe or a link check."""
        match message:
            case ProbeTiming():
                self._on_probe_timing(sender, message)
            case ProbeResult():
                self._on_probe_result(sender, message, load)
            case ProbeRequest():
                if not self._is_probe_in_flight(sender.node):
                    self._probe_now(sender.node)
            case PathSlow():
                self.checks.on_path_slow(sender.node, message)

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
        codes = rate_codes(sample.nbytes, sample.elapsed_us)
        self.checks.on_sample(receiver.node, codes, is_outgoing=True)
        message = ProbeResult(timing.probe, sample.nbytes, sample.elapsed_us, confidence)
        self._context.out.send(receiver, message)

    def _on_probe_result(self, sender: MemberId, message: ProbeResult, load: OtherTraffic) -> None:
        """Record the sender's final rate for a probe that this node timed."""
        context = self._context
        if self._timed_probes.pop(sender.node, None) != message.probe:
            return
        sample = Sample(message.nbytes, message.elapsed_us)
        codes = rate_codes(sample.nbytes, sample.elapsed_us)
        context.link_ages.record_sample(context.me.node, sender.node, context.now_us)
        self.checks.on_sample(sender.node, codes, is_outgoing=False)
        if message.confidence is ProbeConfidence.PRELIMINARY:
            self._estimator.record_preliminary(sender.node, codes)
            return
        is_reliable = message.confidence is ProbeConfidence.CHECKED and is_trusted(sample)
        may_lower = load is OtherTraffic.IDLE or (
            load is OtherTraffic.UNKNOWN and not self._estimator.is_settled(sender.node)
        )
        if not may_lower or self._is_node_limited(sender.node, codes):
            if is_reliable:
                self._estimator.record_lower_bound(sender.node, codes)
        else:
            self._estimator.add_transfer(sender.node, sample.nbytes, sample.elapsed_us)
        if is_reliable:
            self._estimator.down.record_lower_bound(BandwidthLevel(codes, 2), context.now_us)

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
        self.checks.discard(peer)

    def _probe_now(self, node: NodeId) -> None:
        """Probe a peer for a link check."""
        self._send(self._schedule.probe_now(node))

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

    def _send(self, probe: Probe) -> None:
        if (peer := self._context.peers.find(probe.peer)) is None:
            return
        self._unanswered_since_us[probe.peer] = self._context.now_us
        for number in range(probe.pieces):
            chunk = ProbeChunk(probe.number, number, probe.pieces, probe.size)
            self._context.out.send(peer.member.id, chunk)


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
