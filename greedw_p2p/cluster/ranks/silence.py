"""Distinguishes a dead daemon from a frozen machine or a broken network.

Silence is counted in ticks, so that it does not grow while this machine is suspended.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.limits import TICK_US

TICKS_PER_S: Final = 1_000_000 // TICK_US

NOTICEABLE_S: Final = 10
REPLACEABLE_S: Final = 60
"""Silence after which a node is given up if the run, or the cluster, can do without it."""

SILENCE_MAX_S: Final = 1800
"""PyTorch's default timeout of a collective."""


@dataclass(slots=True)
class Silence:
    """The time since a peer's last message, and whether its port has been closed since."""

    ticks: int = 0
    is_port_closed: bool = False

    def exceeds(self, limit_s: int) -> bool:
        """Return whether the silence has lasted this long."""
        return self.ticks >= limit_s * TICKS_PER_S

    def verdict(self, limit_s: int) -> str:
        """Return why the peer counts as dead; empty if it may return."""
        if self.is_port_closed and self.exceeds(NOTICEABLE_S):
            return "its daemon has died"
        return f"it has not responded for {limit_s:,} s" if self.exceeds(limit_s) else ""
