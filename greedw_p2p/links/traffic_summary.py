"""Traffic summaries: bandwidth statistics over one node's measurement windows of an attempt.

A *peak* is the third-fastest window, because the fastest may contain a traffic shaper's burst. A
*level* is the bandwidth that the fastest third of the windows reach, because the sender may have
briefly run out of data in the others. The bandwidth of a network-limited flow is computed over the
time that it was limited, which can start and end within a window.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.links.flows import FlowWindow, Window
from greedw_p2p.links.fractional_codes import NEAR_CODES, codes_between, rate_codes

PEAK_RANK: Final = 2
"""Zero-based rank of the peak among the windows, fastest first."""

LIMITED_WINDOWS_PERCENT: Final = 50
"""Minimum percentage of a flow's active windows that must be network-limited for the flow to count
as network-limited."""

STEADY_CODES: Final = codes_between(1.15)
"""Maximum interquartile spread (15 %) of the windows for the total to count as steady."""


@dataclass(frozen=True, slots=True)
class BandwidthLevel:
    """A sustained bandwidth as a cost code, with the number of windows that support it."""

    codes: float
    windows: int


@dataclass(frozen=True, slots=True)
class LimitedFlow:
    """A network-limited outgoing flow, described by a representative window.

    ``sent`` is the node's total upload bandwidth during the flow, and ``is_steady`` is whether that
    total was steady. ``concurrent_windows`` is the number of its windows in which another flow was
    also limited.
    """

    peer: NodeId
    nbytes: int
    elapsed_us: int
    windows: int
    sent: BandwidthLevel
    is_steady: bool
    concurrent_windows: int

    @property
    def codes(self) -> float:
        """The flow's bandwidth as a cost code."""
        return rate_codes(self.nbytes, self.elapsed_us)


@dataclass(frozen=True, slots=True)
class TrafficSummary:
    """One node's traffic during an attempt, or during part of a long attempt."""

    windows: tuple[Window, ...]

    neighbors: tuple[NodeId, ...]
    limited_flows: tuple[LimitedFlow, ...]
    sent_peak: BandwidthLevel | None
    received_peak: BandwidthLevel | None
    received_peaks: tuple[tuple[NodeId, BandwidthLevel], ...]

    @property
    def has_single_neighbor(self) -> bool:
        """Whether the node exchanged data with exactly one other node."""
        return len(self.neighbors) == 1

    def received_while(self, rates: Mapping[NodeId, float], at_least: int) -> BandwidthLevel | None:
        """Return the total download bandwidth while ``at_least`` flows reached their ``rates``.

        Return None if there was no such window.
        """
        found = [
            (window.elapsed_us, window.received_bytes)
            for window in self.windows
            if _count_flows_at_rate(window, rates) >= at_least
        ]
        return _level(_codes(found))


def summarize_windows(windows: Sequence[Window]) -> TrafficSummary:
    """Summarize measurement windows."""
    peers = sorted({flow.peer for window in windows for flow in window.flows if _has_traffic(flow)})
    flows = {peer: _flows_of(windows, peer) for peer in peers}
    limited = (_limited_flow(peer, windows) for peer in peers)
    in_peaks = ((p, _peak([(e, f.received_bytes) for e, f in flows[p]])) for p in peers)
    return TrafficSummary(
        windows=tuple(windows),
        neighbors=tuple(peers),
        limited_flows=tuple(flow for flow in limited if flow is not None),
        sent_peak=_peak([(w.elapsed_us, w.sent_bytes) for w in windows]),
        received_peak=_peak([(w.elapsed_us, w.received_bytes) for w in windows]),
        received_peaks=tuple((peer, peak) for peer, peak in in_peaks if peak is not None),
    )


def _has_traffic(flow: FlowWindow) -> bool:
    return flow.sent_bytes > 0 or flow.received_bytes > 0


def _flows_of(windows: Sequence[Window], peer: NodeId) -> list[tuple[int, FlowWindow]]:
    return [(w.elapsed_us, flow) for w in windows for flow in w.flows if flow.peer == peer]


def _limited_flow(peer: NodeId, windows: Sequence[Window]) -> LimitedFlow | None:
    sending = [(w, f) for w in windows for f in w.flows if f.peer == peer and f.sent_bytes]
    limited = [(window, flow) for window, flow in sending if flow.limited_us]
    if not limited or 100 * len(limited) < LIMITED_WINDOWS_PERCENT * len(sending):
        return None
    rates = sorted(
        (rate_codes(f.sent_bytes, f.limited_us), f.limited_us, f.sent_bytes) for _, f in limited
    )
    _, elapsed_us, nbytes = rates[len(rates) // 3]
    sums = _codes([(window.limited_us, window.sent_bytes) for window, _ in limited])
    sent = _level(sums)
    assert sent is not None, "the flow itself must have sent data"
    concurrent_windows = sum(
        sum(flow.limited_us > 0 for flow in window.flows) >= 2 for window, _ in limited
    )
    return LimitedFlow(
        peer, nbytes, elapsed_us, len(limited), sent, _is_steady(sums), concurrent_windows
    )


def _count_flows_at_rate(window: Window, rates: Mapping[NodeId, float]) -> int:
    """Count the window's incoming flows that nearly reached or exceeded their ``rates``."""
    return sum(
        rate_codes(flow.received_bytes, window.elapsed_us) <= rates[flow.peer] + NEAR_CODES
        for flow in window.flows
        if flow.peer in rates and flow.received_bytes
    )


def _codes(rates: Sequence[tuple[int, int]]) -> list[float]:
    """Return the cost codes of (elapsed_us, bytes) pairs, fastest first."""
    return sorted(rate_codes(nbytes, elapsed_us) for elapsed_us, nbytes in rates if nbytes)


def _peak(rates: Sequence[tuple[int, int]]) -> BandwidthLevel | None:
    """Return the peak of (elapsed_us, bytes) pairs; with two windows it is the slower one."""
    codes = _codes(rates)
    return BandwidthLevel(codes[min(PEAK_RANK, len(codes) - 1)], len(codes)) if codes else None


def _level(codes: Sequence[float]) -> BandwidthLevel | None:
    """Return the level that a third of the sorted cost codes reach."""
    return BandwidthLevel(codes[len(codes) // 3], len(codes)) if codes else None


def _is_steady(codes: Sequence[float]) -> bool:
    """Return whether the interquartile range of the sorted cost codes is small."""
    low, high = codes[len(codes) // 4], codes[(3 * len(codes)) // 4 - (len(codes) > 3)]
    return high - low <= STEADY_CODES
