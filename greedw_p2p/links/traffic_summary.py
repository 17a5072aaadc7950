"""Traffic summaries: bandwidth statistics over one node's measurement windows of an attempt.

A *peak* is a bandwidth that the traffic has certainly reached. A traffic shaper passes a burst at
full speed, which is a large part of one window on a slow link. Windows are therefore merged into
runs of ``RUN_BYTES``, a burst is subtracted from each run, and the second-fastest run counts.

The bandwidth of a network-limited flow is the one that the fastest third of its windows reach,
because the sender may have briefly run out of data in the others.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import KIB, MIB
from greedw_p2p.links.flows import FlowWindow, Window
from greedw_p2p.links.fractional_codes import rate_codes

BURST_BYTES: Final = 64 * KIB
RUN_BYTES: Final = 2 * MIB
"""Size of a run, of which the subtracted burst is 3 %."""

LIMITED_WINDOWS_PERCENT: Final = 50
"""Minimum percentage of a flow's active windows that must be network-limited for the flow to count
as network-limited."""


@dataclass(frozen=True, slots=True)
class BandwidthLevel:
    """A bandwidth as a cost code, with the number of windows that support it."""

    codes: float
    windows: int


@dataclass(frozen=True, slots=True)
class LimitedFlow:
    """A network-limited outgoing flow. ``sent_codes`` is the node's total upload during it."""

    level: BandwidthLevel
    sent_codes: float


@dataclass(frozen=True, slots=True)
class TrafficSummary:
    """One node's traffic during an attempt, or during part of a long attempt.

    ``outgoing`` has each receiver of this node's data, with None unless the flow was limited.
    """

    outgoing: dict[NodeId, LimitedFlow | None]
    sent_peak: BandwidthLevel | None
    received_peak: BandwidthLevel | None
    received_peaks: dict[NodeId, BandwidthLevel]


def summarize_windows(windows: Sequence[Window]) -> TrafficSummary:
    """Summarize measurement windows."""
    flows: dict[NodeId, list[tuple[Window, FlowWindow]]] = {}
    for window in windows:
        for flow in window.flows:
            flows.setdefault(flow.peer, []).append((window, flow))
    outgoing: dict[NodeId, LimitedFlow | None] = {}
    received_peaks: dict[NodeId, BandwidthLevel] = {}
    for peer in sorted(flows):
        if sending := [(window, flow) for window, flow in flows[peer] if flow.sent_bytes]:
            outgoing[peer] = _limited_flow(sending)
        if peak := _peak((flow.received_bytes, window.elapsed_us) for window, flow in flows[peer]):
            received_peaks[peer] = peak
    return TrafficSummary(
        outgoing,
        _peak((window.sent_bytes, window.elapsed_us) for window in windows),
        _peak((window.received_bytes, window.elapsed_us) for window in windows),
        received_peaks,
    )


def _limited_flow(sending: Sequence[tuple[Window, FlowWindow]]) -> LimitedFlow | None:
    limited = [(window, flow) for window, flow in sending if flow.limited_us]
    if 100 * len(limited) < LIMITED_WINDOWS_PERCENT * len(sending):
        return None
    own = sorted(rate_codes(flow.sent_bytes, flow.limited_us) for _, flow in limited)
    total = sorted(rate_codes(window.sent_bytes, window.limited_us) for window, _ in limited)
    third = len(limited) // 3
    return LimitedFlow(BandwidthLevel(own[third], len(limited)), total[third])


def _peak(windows: Iterable[tuple[int, int]]) -> BandwidthLevel | None:
    """Return the peak of (bytes, elapsed_us) pairs; None if they are no more than a burst."""
    runs: list[tuple[int, int]] = []
    count = 0
    for nbytes, elapsed_us in windows:
        if not nbytes:
            continue
        count += 1
        run_bytes, run_us = runs.pop() if runs and runs[-1][0] < RUN_BYTES else (0, 0)
        runs.append((run_bytes + nbytes, run_us + elapsed_us))
    if len(runs) > 1 and runs[-1][0] < RUN_BYTES:
        runs.pop()  # the end of a transfer rarely fills its last window
    codes = sorted(rate_codes(n - BURST_BYTES, us) for n, us in runs if n > BURST_BYTES)
    return BandwidthLevel(codes[:2][-1], count) if codes else None
