"""Bottleneck attribution for network-limited flows.

A network-limited flow (defined in ``links.flows``) runs at the minimum of the sender's upload
capacity, the receiver's download capacity and the bandwidth of the path between them. Neither end
can identify the bottleneck alone. After each attempt, the sender therefore reports every
network-limited flow to its receiver, which compares the report with its own measurement windows and
responds with a verdict.

1. Existing estimates take precedence: a node or path that runs at its estimated capacity is the
   bottleneck. That estimate is refined, and no other is lowered.
2. Estimates may be wrong. Several limited flows from one sender with a steady total bandwidth are
   attributed to the sender, unless the receivers report that they are the bottleneck. Several
   concurrent flows that neither their senders nor their paths limit are attributed to the receiver.
3. If exactly one end of a single flow has no other tree neighbor, the flow is attributed to that
   end. Otherwise it is attributed to the path. If the path was known to be faster, both ends also
   cross-check their own capacity over another path (``links.cross_check``).

Rule 3 can misattribute, and so can rule 2 if several flows share a path. Such errors are
self-correcting: a capacity limit (``links.capacity``) is withdrawn as soon as more bandwidth is
observed, and a probe over another path tests for more bandwidth.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.links.capacity import Capacity
from greedw_p2p.links.cross_check import CapacityCrossCheck
from greedw_p2p.links.fractional_codes import NEAR_CODES, rate_codes
from greedw_p2p.links.traffic_summary import BandwidthLevel, LimitedFlow, TrafficSummary

REPORT_WAIT_US: Final = 50_000
"""Time that a receiver waits after the first report for other reports and its own windows."""

STALE_US: Final = 5_000_000
"""Timeout for a report that awaits local windows, and for a sender that awaits verdicts."""


class FlowBottleneck(IntEnum):
    """The bottleneck of a network-limited flow: the sender, the receiver or the path."""

    SENDER = 0
    RECEIVER = 1
    PAIR = 2


@dataclass(frozen=True, slots=True)
class LimitedFlowReport:
    """A sender's report of a network-limited flow, described by a typical window.

    ``is_sender_limited`` is whether the sender considers its own upload capacity the bottleneck.
    ``has_single_neighbor`` is whether the receiver was its only neighbor in the attempt.
    """

    number: int
    nbytes: int
    elapsed_us: int
    windows: int
    is_sender_limited: bool
    has_single_neighbor: bool

    @property
    def level(self) -> BandwidthLevel:
        """The flow's bandwidth and the number of windows that support it."""
        return BandwidthLevel(rate_codes(self.nbytes, self.elapsed_us), self.windows)


@dataclass(frozen=True, slots=True)
class BottleneckVerdict:
    """A receiver's verdict on the sender's report with the same ``number``."""

    number: int
    bottleneck: FlowBottleneck


@dataclass(slots=True)
class _OutgoingReport:
    """A sender's report that still awaits verdicts from some receivers.

    ``is_slowdown`` is whether the report is about a single flow that was slower than its path's
    estimate.
    """

    level: BandwidthLevel
    receivers: tuple[NodeId, ...]
    queued_at_us: int
    is_slowdown: bool
    verdicts: dict[NodeId, FlowBottleneck] = field(default_factory=dict[NodeId, FlowBottleneck])


@dataclass(frozen=True, slots=True)
class _IncomingReport:
    sender: NodeId
    report: LimitedFlowReport
    queued_at_us: int


PairCodes = Callable[[NodeId], float | None]
"""Returns the estimated cost code (``links.scale``) of one link direction with a peer, or None."""


class BottleneckAttributor:
    """Both sides of the protocol: reports limited outgoing flows and attributes incoming ones."""

    def __init__(self, up: Capacity, down: Capacity) -> None:
        self.up_cross_check: Final = CapacityCrossCheck(up)
        self.down_cross_check: Final = CapacityCrossCheck(down)
        self._up = up
        self._down = down
        self._number = 0
        self._outgoing_reports: dict[int, _OutgoingReport] = {}
        self._incoming_reports: dict[NodeId, _IncomingReport] = {}
        self._traffic: TrafficSummary | None = None
        self._traffic_us = 0

    # -- sender side ----------------------------------------------------------------------------

    def record_peaks(self, traffic: TrafficSummary, now_us: int) -> None:
        """Record the peak upload and download bandwidth as lower bounds of this node's capacity."""
        if traffic.sent_peak is not None:
            self._up.record_lower_bound(traffic.sent_peak, now_us)
        if traffic.received_peak is not None:
            self._down.record_lower_bound(traffic.received_peak, now_us)

    def observe(
        self, traffic: TrafficSummary, pair_out: PairCodes, now_us: int
    ) -> tuple[tuple[NodeId, LimitedFlowReport], ...]:
        """Record this node's traffic; return the reports for the receivers of limited flows."""
        self._traffic, self._traffic_us = traffic, now_us
        self.record_peaks(traffic, now_us)
        reports: list[tuple[NodeId, LimitedFlowReport]] = []
        for flows, is_sender_limited in self._group_flows(traffic, pair_out):
            self._number += 1
            if is_sender_limited or len(flows) == 1:
                longest_flow = max(flows, key=lambda flow: (flow.windows, flow.peer))
                is_slowdown = not is_sender_limited and not _saturates_path(
                    longest_flow.codes, pair_out(longest_flow.peer)
                )
                self._await_verdicts(
                    longest_flow.sent,
                    [flow.peer for flow in flows],
                    now_us,
                    is_slowdown=is_slowdown,
                )
            for flow in flows:
                size = flow.nbytes, flow.elapsed_us, flow.windows
                reports.append(
                    (
                        flow.peer,
                        LimitedFlowReport(
                            self._number, *size, is_sender_limited, traffic.has_single_neighbor
                        ),
                    )
                )
        return tuple(reports)

    def _group_flows(
        self, traffic: TrafficSummary, pair_out: PairCodes
    ) -> list[tuple[list[LimitedFlow], bool]]:
        """Group the limited flows by likely cause; the flag is whether this node is the cause.

        Flows are classified in this order: those that saturate this node's estimated upload
        capacity, those that saturate their path (one group each), those that appear to limit each
        other, and the rest (one group each).
        """
        saturating_node = [
            f for f in traffic.limited_flows if self._up.is_saturated_by(f.sent.codes)
        ]
        rest = [f for f in traffic.limited_flows if f not in saturating_node]
        saturating_path = [f for f in rest if _saturates_path(f.codes, pair_out(f.peer))]
        rest = [f for f in rest if f not in saturating_path]
        competing_flows = [f for f in rest if f.is_steady and 2 * f.concurrent_windows >= f.windows]
        if len(competing_flows) < 2:
            competing_flows = []
        groups = [(saturating_node, True), (competing_flows, True)]
        groups += [([f], False) for f in (*saturating_path, *rest) if f not in competing_flows]
        return [(flows, is_sender_limited) for flows, is_sender_limited in groups if flows]

    def _await_verdicts(
        self, level: BandwidthLevel, receivers: Iterable[NodeId], now_us: int, *, is_slowdown: bool
    ) -> None:
        """Await verdicts for a report, merged with any pending report to the same receivers."""
        outgoing = _OutgoingReport(level, tuple(receivers), now_us, is_slowdown)
        for number in [
            n for n, old in self._outgoing_reports.items() if old.receivers == outgoing.receivers
        ]:
            old = self._outgoing_reports.pop(number)
            outgoing.queued_at_us = old.queued_at_us
            outgoing.level = BandwidthLevel(level.codes, level.windows + old.level.windows)
            outgoing.is_slowdown |= old.is_slowdown
        self._outgoing_reports[self._number] = outgoing

    def record_verdict(self, receiver: NodeId, verdict: BottleneckVerdict, now_us: int) -> None:
        """Record a receiver's verdict; apply the result once all receivers have responded."""
        outgoing = self._outgoing_reports.get(verdict.number)
        if outgoing is None or receiver not in outgoing.receivers:
            return
        outgoing.verdicts[receiver] = verdict.bottleneck
        if len(outgoing.verdicts) == len(outgoing.receivers):
            self._apply_verdicts(verdict.number, now_us)

    def _apply_verdicts(self, number: int, now_us: int) -> None:
        outgoing = self._outgoing_reports.pop(number)
        sender_verdicts = sum(
            bottleneck is FlowBottleneck.SENDER for bottleneck in outgoing.verdicts.values()
        )
        if sender_verdicts >= min(len(outgoing.receivers), 2):
            self._up.record_limit(outgoing.level, now_us)
        elif self._up.is_saturated_by(outgoing.level.codes):
            self._up.record_limit(outgoing.level, now_us, is_ambiguous=True)
        elif outgoing.is_slowdown and FlowBottleneck.PAIR in outgoing.verdicts.values():
            self.up_cross_check.record_slow_path(outgoing.receivers[0], outgoing.level, now_us)

    # -- receiver side --------------------------------------------------------------------------

    def record_report(self, sender: NodeId, report: LimitedFlowReport, now_us: int) -> None:
        """Queue a sender's report.

        It replaces any queued report from that sender, keeping the earlier arrival time and adding
        the window counts.
        """
        old = self._incoming_reports.get(sender)
        if old is not None:
            windows = report.windows + old.report.windows
            report, now_us = replace(report, windows=windows), old.queued_at_us
        self._incoming_reports[sender] = _IncomingReport(sender, report, now_us)

    def attribute(
        self,
        pair_in: PairCodes,
        pair_limited: Callable[[NodeId, BandwidthLevel], None],
        now_us: int,
    ) -> tuple[tuple[NodeId, BottleneckVerdict], ...]:
        """Attribute the queued reports once the wait is over, and return the verdicts to send.

        Args:
            pair_in: returns the estimate for the path from a peer to this node.
            pair_limited: called for each path that was a bottleneck.
            now_us: the current time.
        """
        self._expire_stale(now_us)
        traffic = self._traffic
        reports = [self._incoming_reports[sender] for sender in sorted(self._incoming_reports)]
        if traffic is None or not any(now_us - c.queued_at_us >= REPORT_WAIT_US for c in reports):
            return ()
        self._incoming_reports = {}
        bottlenecks = self._find_bottlenecks(reports, traffic, pair_in, now_us)
        for incoming in reports:
            if bottlenecks[incoming.sender] is FlowBottleneck.PAIR:
                pair_limited(incoming.sender, incoming.report.level)
        return tuple(
            (c.sender, BottleneckVerdict(c.report.number, bottlenecks[c.sender])) for c in reports
        )

    def discard(self, peer: NodeId) -> None:
        """Discard the queued report of a lost peer."""
        self._incoming_reports.pop(peer, None)

    def _expire_stale(self, now_us: int) -> None:
        """Resolve timed-out outgoing reports; discard stale incoming reports and local windows."""
        for number in [
            n for n, a in self._outgoing_reports.items() if now_us - a.queued_at_us >= STALE_US
        ]:
            self._apply_verdicts(number, now_us)
        if now_us - self._traffic_us >= STALE_US:
            self._traffic = None
        for sender in [
            s for s, c in self._incoming_reports.items() if now_us - c.queued_at_us >= STALE_US
        ]:
            del self._incoming_reports[sender]

    def _find_bottlenecks(
        self,
        reports: Sequence[_IncomingReport],
        traffic: TrafficSummary,
        pair_in: PairCodes,
        now_us: int,
    ) -> dict[NodeId, FlowBottleneck]:
        rates = {c.sender: c.report.level.codes for c in reports}
        levels = [traffic.received_while(rates, at_least) for at_least in (1, len(rates))]
        level = min((one for one in levels if one), key=lambda one: one.codes, default=None)
        if level is not None and self._down.is_saturated_by(level.codes):
            is_ambiguous = all(c.report.is_sender_limited for c in reports)
            self._down.record_limit(level, now_us, is_ambiguous=is_ambiguous)
            return {c.sender: FlowBottleneck.RECEIVER for c in reports}
        bottlenecks = {
            c.sender: FlowBottleneck.SENDER if c.report.is_sender_limited else FlowBottleneck.PAIR
            for c in reports
        }
        unexplained = [
            c
            for c in reports
            if not c.report.is_sender_limited
            and not _saturates_path(c.report.level.codes, pair_in(c.sender))
        ]
        concurrent = traffic.received_while({c.sender: rates[c.sender] for c in unexplained}, 2)
        if concurrent is not None:
            if self._down.record_limit(concurrent, now_us):
                bottlenecks |= {c.sender: FlowBottleneck.RECEIVER for c in unexplained}
        elif len(unexplained) == 1:
            (one,) = unexplained
            bottlenecks[one.sender] = self._attribute_single_flow(one, traffic, now_us)
        return bottlenecks

    def _attribute_single_flow(
        self, incoming: _IncomingReport, traffic: TrafficSummary, now_us: int
    ) -> FlowBottleneck:
        if incoming.report.has_single_neighbor and not traffic.has_single_neighbor:
            return FlowBottleneck.SENDER
        if traffic.has_single_neighbor and not incoming.report.has_single_neighbor:
            return (
                FlowBottleneck.RECEIVER
                if self._down.record_limit(incoming.report.level, now_us)
                else FlowBottleneck.PAIR
            )
        self.down_cross_check.record_slow_path(incoming.sender, incoming.report.level, now_us)
        return FlowBottleneck.PAIR


def _saturates_path(codes: float, pair: float | None) -> bool:
    """Return whether a flow reaches the estimated bandwidth of its path."""
    return pair is not None and codes <= pair + NEAR_CODES
