"""Estimation of a node's total upload or download capacity from probes and traffic.

A probe measures one link, so the node's fastest link is a lower bound of its capacity. Traffic adds
two kinds of observation:

- A *lower bound*: any bandwidth that was reached, whatever the bottleneck was.
- A *limit*: a bandwidth at which the node itself was the bottleneck.

A limit is accepted immediately if it is close to the current estimate, and otherwise once enough
measurement windows (``links.flows``) support it. It may have been misattributed, so it is withdrawn
as soon as more bandwidth is observed, which restores the earlier estimate. If a limit is refuted
soon after it was accepted, much lower limits are ignored for ``REFUTED_FOR_US``.
"""

from typing import Final

from greedw_p2p.links.cell import CODE_UNKNOWN, Source
from greedw_p2p.links.fractional_codes import NEAR_CODES, NOISE_CODES, codes_between
from greedw_p2p.links.probe import CHECK_AFTER_US, CONTRADICTION_CODES
from greedw_p2p.links.traffic_summary import BandwidthLevel

SMOOTHING: Final = 0.3

SAME_CODES: Final = codes_between(1.04)
"""Maximum distance (4 %) from the estimate for a limit that another bottleneck also explains."""

REFUTATION_CODES: Final = codes_between(1.5)
"""Bandwidth that exceeds a limit by this much (1.5 times) refutes it; less only adjusts it."""

CONFIRMATION_WINDOWS: Final = 3
"""Windows needed to accept a much lower limit, from one attempt or consecutive attempts."""

FASTEST_LIMIT_CODES: Final = 54.0
"""About 1.25 Gbit/s. Faster flows may be CPU-bound, so they count only as lower bounds."""

REFUTED_WITHIN_US: Final = 20_000_000
"""Time within which all peers have finished probing a new limit."""

REFUTED_FOR_US: Final = 60_000_000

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
        self._lowered_us = -REFUTED_WITHIN_US
        self._refuted_us: int | None = None
        self._checked_us: int | None = None
        self._single_window_codes: float | None = None
        self._candidate_limit: BandwidthLevel | None = None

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

    def is_saturated_by(self, codes: float) -> bool:
        """Return whether a load with this cost code saturates the estimated capacity."""
        return self.codes is not None and codes <= self.codes + NEAR_CODES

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
        if known is not None and codes < known + NEAR_CODES:
            self._candidate_limit = None
        if self._codes is not None and codes < self._codes + NEAR_CODES:
            self._confirmed_us = now_us

    def record_limit(
        self, level: BandwidthLevel, now_us: int, *, is_ambiguous: bool = False
    ) -> bool:
        """Record a bandwidth at which this node was the bottleneck; return whether it is credible.

        ``is_ambiguous`` means that another bottleneck explains the observation equally well. Such
        an observation counts as a limit only within ``SAME_CODES`` of the estimate; otherwise other
        nodes' bottlenecks would gradually lower this node's estimate.
        """
        codes, known = level.codes, self.codes
        if codes < FASTEST_LIMIT_CODES or (is_ambiguous and not self._is_near_estimate(codes)):
            self.record_lower_bound(level, now_us)
            return True
        if known is None or abs(codes - known) <= NEAR_CODES:
            self._candidate_limit = None
            new_codes = codes if known is None else known + SMOOTHING * (codes - known)
            self._set_limit(new_codes, now_us)
            return True
        if codes < known:
            self._candidate_limit = None
            self.record_lower_bound(level, now_us)
            return True
        return self._lower_estimate(level, now_us)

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
        """Discard a traffic-based estimate that was not confirmed for ``EXPIRE_AFTER_US``."""
        if self._codes is not None and now_us - self._confirmed_us >= EXPIRE_AFTER_US:
            self._codes, self._is_limit = None, False

    def _is_near_estimate(self, codes: float) -> bool:
        return self.codes is not None and abs(codes - self.codes) <= SAME_CODES

    def _raise_estimate(self, codes: float, now_us: int) -> None:
        if self._is_limit and self._codes is not None and codes > self._codes - REFUTATION_CODES:
            self._codes = codes
            return
        if self._is_limit and now_us - self._lowered_us < REFUTED_WITHIN_US:
            self._refuted_us = now_us
        self._codes, self._is_limit, self._confirmed_us = codes, False, now_us

    def _lower_estimate(self, level: BandwidthLevel, now_us: int) -> bool:
        """Accept a much lower limit once enough consecutive windows support it."""
        if self._refuted_us is not None and now_us - self._refuted_us < REFUTED_FOR_US:
            return False
        before = self._candidate_limit
        if before is not None:
            level = BandwidthLevel(min(level.codes, before.codes), level.windows + before.windows)
        self._candidate_limit = level
        if level.windows >= CONFIRMATION_WINDOWS:
            self._candidate_limit = None
            self._set_limit(level.codes, now_us)
            self._lowered_us, self._checked_us = now_us, None
        return True

    def _set_limit(self, codes: float, now_us: int) -> None:
        self._codes, self._is_limit, self._confirmed_us = codes, True, now_us


def code_to_publish(published: int, estimate: float | None, dead_band: float) -> int:
    """Return the published code, or the new estimate if it has left the dead band (hysteresis)."""
    if estimate is None:
        return published
    if published != CODE_UNKNOWN and abs(estimate - published) < dead_band:
        return published
    return round(estimate)
