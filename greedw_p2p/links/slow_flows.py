"""Detection of the outgoing flows that are slow enough to justify a link check.

A slow flow does not show that its link is slow: it may share the link, or wait for the computation
or for acknowledgments. It therefore lowers no estimate, and is only the reason for probes on an
idle network (``node.peers.link_checks``).

If those probes find nothing, the flow's bandwidth counts as usual for it, and only a much slower
flow causes the next check. Constant conditions therefore cause few checks, however noisy they are.
"""

from collections.abc import Callable, Mapping
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.links.fractional_codes import codes_between
from greedw_p2p.links.traffic_summary import BandwidthLevel, LimitedFlow

SLOW_CODES: Final = codes_between(1.5)
"""A flow is slow if its estimate, and its usual bandwidth, are this much (1.5 times) faster."""

SLOW_WINDOWS_MIN: Final = 5
"""Number of consecutive slow windows that justify a check, from one attempt or several."""

CPU_BOUND_CODES: Final = 54.0
"""About 1.25 Gbit/s. A faster transfer may be CPU-bound, so it never counts as slow."""

USUAL_FOR_US: Final = 600_000_000
"""Time for which a bandwidth counts as usual. A later plan may give the flow more bandwidth."""

DEFER_US_MIN: Final = 1_000_000
"""Time for which a flow counts as usual after a check has found its path slow. It grows fourfold
with each such check, because the new estimate may not explain the flow, or may not last."""


class SlowFlows:
    """The slow flows of one node, by receiver."""

    def __init__(self, expected_codes: Callable[[NodeId], float | None]) -> None:
        """``expected_codes`` returns the estimate for the path to a peer, with both its ends."""
        self._expected_codes = expected_codes
        self._slow: dict[NodeId, BandwidthLevel] = {}
        self._usual: dict[NodeId, tuple[float, int]] = {}
        """The cost code of each checked flow, and the time until which it counts as usual."""

        self._deferrals: dict[NodeId, tuple[int, int]] = {}
        """The start and the duration of each flow's last deferral."""

    def record(
        self, flows: Mapping[NodeId, LimitedFlow | None], upload_codes: float | None, now_us: int
    ) -> None:
        """Record an attempt's flows. ``upload_codes`` is this node's estimated capacity."""
        self._usual = {peer: usual for peer, usual in self._usual.items() if usual[1] > now_us}
        have_competed = sum(flow is not None for flow in flows.values()) > 1
        for peer, flow in flows.items():
            before = self._slow.pop(peer, None)
            if flow is None or not self._is_slow(peer, flow.level.codes):
                continue
            is_full = upload_codes is not None and flow.sent_codes < upload_codes + SLOW_CODES
            if have_competed and is_full:
                continue  # the flow shares this node's uplink, which is as fast as estimated
            windows = flow.level.windows + (0 if before is None else before.windows)
            self._slow[peer] = BandwidthLevel(flow.level.codes, windows)

    def next_to_check(self) -> NodeId | None:
        """Return the receiver of the slowest flow that justifies a check, if any."""
        found = [
            (level.codes, peer)
            for peer, level in self._slow.items()
            if level.windows >= SLOW_WINDOWS_MIN and self._is_slow(peer, level.codes)
        ]
        return max(found)[1] if found else None

    def codes_of(self, peer: NodeId) -> float | None:
        """Return the newest bandwidth of the flow to a peer, if it is slow."""
        level = self._slow.get(peer)
        return None if level is None else level.codes

    def accept(self, peer: NodeId, until_us: int) -> None:
        """Treat the bandwidth of a slow flow as usual until a time."""
        if (level := self._slow.pop(peer, None)) is not None:
            self._usual[peer] = level.codes, until_us

    def defer(self, peer: NodeId, now_us: int) -> None:
        """Cause no check of a flow for a while, because one has found its path slow."""
        since_us, before_us = self._deferrals.get(peer, (now_us, 0))
        if now_us - since_us > before_us + USUAL_FOR_US:
            before_us = 0
        duration_us = min(max(4 * before_us, DEFER_US_MIN), USUAL_FOR_US)
        self._deferrals[peer] = now_us, duration_us
        self.accept(peer, now_us + duration_us)

    def discard(self, peer: NodeId) -> None:
        """Forget the flow to a lost peer."""
        self._deferrals.pop(peer, None)
        self._slow.pop(peer, None)
        self._usual.pop(peer, None)

    def _is_slow(self, peer: NodeId, codes: float) -> bool:
        expected = self._expected_codes(peer)
        if expected is None or codes < CPU_BOUND_CODES:
            return False
        usual, _ = self._usual.get(peer, (expected, 0))
        return codes >= max(expected, usual) + SLOW_CODES
