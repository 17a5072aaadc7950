"""A job that its script has withdrawn, and that a member may still start.

The member may have missed the withdrawal, or may be submitting the job already. Such a job would
block the queue and train in vain, so the origin stops it.
"""

from typing import Final

from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending.facts import Facts, LogPlace
from greedw_p2p.cluster.pending.publication import LEASE_END_US

STOP_INTERVAL_US: Final = 5_000_000


class Withdrawal:
    """Watches the log until the members' leases have ended."""

    def __init__(self, now_us: int) -> None:
        self._end_us = now_us + LEASE_END_US
        self._next_stop_us = now_us

    def is_over(self, facts: Facts) -> bool:
        """Return whether the withdrawn job can no longer run."""
        if facts.is_resubmitted or facts.place is LogPlace.ENDED:
            return True
        return facts.now_us > self._end_us and facts.place is not LogPlace.ACTIVE

    def tick(self, facts: Facts) -> list[fx.Effect]:
        """Stop the job if it has started."""
        if facts.place is not LogPlace.ACTIVE or facts.now_us < self._next_stop_us:
            return []
        self._next_stop_us = facts.now_us + STOP_INTERVAL_US
        return [fx.StopWithdrawnJob()]
