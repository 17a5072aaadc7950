"""A token bucket that reads no clock and whose entire state is one timestamp.

Tokens accrue at a fixed rate, each byte consumes one, and a full bucket holds one burst. Instead of
the token count, the state is the time at which the bucket will be full again. This single number
can be stored in memory shared by several processes (the virtual scheduling form of the generic cell
rate algorithm, ITU-T I.371).

Requests are never rejected; each gets a send time in FIFO order. A small message behind large ones
therefore waits only for the messages ahead of it.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

SECOND_NS: Final = 1_000_000_000


class TokenReservation(NamedTuple):
    """The result of taking tokens; times are in nanoseconds."""

    full_ns: int
    """The time at which the bucket will be full again: its new state."""

    send_at_ns: int
    """The time at which the bytes may be sent; never before the request."""


@dataclass(frozen=True, slots=True)
class TokenBucket:
    """Admits at most ``bytes_per_s * t / 1e9 + burst_bytes`` bytes in any ``t`` nanoseconds."""

    bytes_per_s: int
    burst_bytes: int

    def take(self, full_ns: int, nbytes: int, now_ns: int) -> TokenReservation:
        """Take tokens for ``nbytes`` (at most one burst) from a bucket in state ``full_ns``."""
        assert 0 < nbytes <= self.burst_bytes
        # Round so that bytes are sent a nanosecond late rather than early.
        cost_ns = -(-nbytes * SECOND_NS // self.bytes_per_s)
        burst_ns = self.burst_bytes * SECOND_NS // self.bytes_per_s
        new_full_ns = max(full_ns, now_ns) + cost_ns
        return TokenReservation(new_full_ns, max(now_ns, new_full_ns - burst_ns))
