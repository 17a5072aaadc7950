"""Estimation of a node's total upload or download capacity from probes and traffic.

A probe measures one link, so the node's fastest link is a lower bound of its capacity. There are
two further kinds of observation:

- A *lower bound*: any bandwidth that was reached, whatever the bottleneck was.
- A *limit*: the bandwidth to which probes on several paths have dropped, in a link check.

A limit is withdrawn as soon as much more bandwidth is observed, which restores the earlier
estimate.
"""

from typing import Final

from greedw_p2p.links.cell import CODE_UNKNOWN, Source
from greedw_p2p.links.fractional_codes import NEAR_CODES, NOISE_CODES, codes_between
from greedw_p2p.links.probe import CHECK_AFTER_US, CONTRADICTION_CODES
from greedw_p2p.links.traffic_summary import BandwidthLevel

REFUTATION_CODES: Final = codes_between(1.5)
"""Bandwidth that exceeds a limit by this much (1.5 times) refutes it; less only adjusts it."""

EXPIRE_AFTER_US: Final = 600_000_000
"""Observations that are not confirmed for this long are discarded."""


class Capacity:
    """The capacity estimate for one direction (upload or download) of one node."""

    def __init__(self) -> None:
        self.best_link_codes: float | None = None
        """The cost code of the node's fastest link in this direction."""

        self._codes: float | None = None
        self._is_limit = False
        self._confirmed_us = 0
        self._checked_us: int | None = None
        self._single_window_codes: float | None = None

    @property
    def codes(self) -> float | None:
        """The estimated capacity as a cost code, or None if unknown."""
        if self._codes is None or self.best_link_codes is None:
            return self.best_link_codes if self._codes is None else self._codes
        return self._codes if self._is_limit else min(self._codes, self.best_link_codes)

    @property
    def source(self) -> Source:
        """The source of the estimate."""
        codes = self.codes
        if codes is None:
            return Source.NONE
        if codes != self._codes:
            return Source.PROBE
        return Source.TRAFFIC if self._is_limit else Source.AT_LEAST

    def record_lower_bound(self, level: BandwidthLevel, now_us: int) -> None:
        """Record a bandwidth that was reached, as a lower bound of the capacity."""
        codes = level.codes
        if level.windows < 2:
            # A single window may be a burst, so wait for a second one and use the slower of the
            # two.
            previous_codes, self._single_window_codes = self._single_window_codes, codes
            if previous_codes is None:
                return
            codes = max(codes, previous_codes)
        known = self.codes
        if known is None or codes < known - NOISE_CODES:
            self._raise_estimate(codes, now_us)
        if self._codes is not None and codes < self._codes + NEAR_CODES:
            self._confirmed_us = now_us

    def record_limit(self, codes: float, now_us: int) -> None:
        """Record the bandwidth at which probes have found this node to be the bottleneck."""
        self._codes, self._is_limit, self._confirmed_us = codes, True, now_us
        self._checked_us = self._single_window_codes = None

    def needs_check(self, now_us: int) -> bool:
        """Return whether a probe should verify a limit that is far below the fastest link."""
        if not self._is_limit or self._codes is None or self.best_link_codes is None:
            return False
        if self._codes < self.best_link_codes + CONTRADICTION_CODES:
            return False
        return self._checked_us is None or now_us - self._checked_us >= CHECK_AFTER_US

    def record_check(self, now_us: int) -> None:
        """Record that a verification probe was sent."""
        self._checked_us = now_us

    def expire(self, now_us: int) -> None:
        """Discard an old lower bound. A limit stays while a link's estimate is faster."""
        if self._codes is None or now_us - self._confirmed_us < EXPIRE_AFTER_US:
            return
        best_codes = self.best_link_codes
        if not self._is_limit or best_codes is None or self._codes <= best_codes:
            self._codes, self._is_limit = None, False

    def _raise_estimate(self, codes: float, now_us: int) -> None:
        if self._is_limit and self._codes is not None and codes > self._codes - REFUTATION_CODES:
            self._codes = codes
            return
        self._codes, self._is_limit, self._confirmed_us = codes, False, now_us


def code_to_publish(published: int, estimate: float | None, dead_band: float) -> int:
    """Return the published code, or the new estimate if it has left the dead band (hysteresis)."""
    if estimate is None:
        return published
    if published != CODE_UNKNOWN and abs(estimate - published) < dead_band:
        return published
    return round(estimate)
