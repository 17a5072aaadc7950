"""Cross-check of whether a path slowed down because this node's own capacity dropped.

In a ring, each node sends to one node and receives from one node. If a node's capacity drops, the
only symptom is one slow flow on each side, which looks like two slow links. Each end of a slow path
therefore immediately probes another path that was much faster before. The probe need not wait for
the end of the round: if the node is the bottleneck, the probe gets no more bandwidth than the flow.
"""

from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.links.capacity import (
    CONFIRMATION_WINDOWS,
    FASTEST_LIMIT_CODES,
    REFUTATION_CODES,
    Capacity,
)
from greedw_p2p.links.fractional_codes import codes_between
from greedw_p2p.links.traffic_summary import BandwidthLevel

TRIGGER_CODES: Final = codes_between(3.0)
"""A path that is this much slower (3 times) than the node's capacity triggers a cross-check.

The probe may share the node's link with the slow flow. At this ratio, that flow leaves two thirds
of an unchanged capacity for the probe.
"""

CROSS_CHECK_INTERVAL_US: Final = 2_000_000
"""Minimum time between cross-checks; each costs a probe, possibly during a round."""

RESULT_TIMEOUT_US: Final = 5_000_000
"""A probe result that arrives later than this is ignored."""


class CapacityCrossCheck:
    """Tests whether a node's upload or download capacity has dropped sharply."""

    def __init__(self, capacity: Capacity) -> None:
        """Create an idle cross-check for ``capacity``."""
        self.peer: NodeId | None = None
        """The node at the other end of the slow path."""

        self._level: BandwidthLevel | None = None
        self._needs_probe = False
        self._capacity = capacity
        self._started_us: int | None = None

    def record_slow_path(self, peer: NodeId, level: BandwidthLevel, now_us: int) -> None:
        """Record a slowdown of the path with ``peer``; start a cross-check if it is severe."""
        known, started_us = self._capacity.codes, self._started_us
        if known is None or level.codes < max(known + TRIGGER_CODES, FASTEST_LIMIT_CODES):
            return
        if started_us is None or now_us - started_us >= CROSS_CHECK_INTERVAL_US:
            self._level, self.peer, self._started_us = level, peer, now_us
            self._needs_probe = True

    def take_probe_request(self) -> BandwidthLevel | None:
        """Return the slow path's bandwidth if a probe should be sent now; once per cross-check."""
        needs_probe, self._needs_probe = self._needs_probe, False
        return self._level if needs_probe else None

    def record_probe(self, codes: float, now_us: int) -> None:
        """Record the probe of another path; if it is about as slow, lower the node's capacity."""
        level, started_us = self._level, self._started_us
        if level is None or started_us is None:
            return
        self._level = None
        if now_us - started_us < RESULT_TIMEOUT_US and codes > level.codes - REFUTATION_CODES:
            windows = max(level.windows, CONFIRMATION_WINDOWS)
            self._capacity.record_limit(BandwidthLevel(level.codes, windows), now_us)
