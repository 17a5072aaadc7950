"""Handshake limiter: bounds the cost of unauthenticated clients, per source and in total.

A TLS handshake costs about 1 ms of CPU time, and any client can start one. A source is a client's
IPv4 address or IPv6 /64 prefix. Rules:

1. The number of concurrent handshakes is limited. At the limit, the oldest handshake of the source
   that has the most is dropped. A legitimate handshake ends within milliseconds, so the oldest one
   is presumably stalled, and no source can starve the others.
2. A source with too many recently failed or dropped handshakes is blocked temporarily: its new
   connections are closed on accept, and its open ones stay. A member's successful handshake clears
   the failures of its source. Loopback sources are never blocked, so daemons on one machine cannot
   block each other.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Hashable
from ipaddress import IPv6Address, IPv6Network
from typing import Final, Generic, TypeVar

from greedw_daemon.network.addresses import is_loopback

HANDSHAKES_MAX: Final = 128
"""Maximum number of concurrent handshakes."""

HANDSHAKES_PER_SOURCE_MAX: Final = 64
"""Limit per source. A peer may dial one connection per stripe, all at the same time."""

FAILURES_MAX: Final = 32
FAILURES_WINDOW_S: Final = 10.0
"""A source with ``FAILURES_MAX`` failures in this window is blocked until the oldest expires."""

SOURCES_MAX: Final = 1024
"""Maximum number of sources with recorded failures; the most recent ones are kept."""

_IPV6_PREFIX_BITS: Final = 64
"""Length of the IPv6 prefix that identifies a source: one client controls a whole /64."""

HandshakeT = TypeVar("HandshakeT", bound=Hashable)


def source_of(host: str) -> str:
    """Return the rate-limiting key of a host: its IPv4 address or its IPv6 /64 prefix."""
    if ":" not in host:
        return host
    address = IPv6Address(host.partition("%")[0])
    site = IPv6Network((int(address), _IPV6_PREFIX_BITS), strict=False)
    return str(address.ipv4_mapped or site.network_address)


class HandshakeLimiter(Generic[HandshakeT]):
    """Tracks active and failed handshakes by source."""

    def __init__(self) -> None:
        self._handshakes: dict[HandshakeT, str] = {}
        self._counts: Counter[str] = Counter()
        self._failures_s: OrderedDict[str, deque[float]] = OrderedDict()

    def is_blocked(self, source: str, now_s: float) -> bool:
        """Return whether a source is blocked because of recent failures."""
        failures_s = self._failures_s.get(source)
        if failures_s is None or len(failures_s) < FAILURES_MAX:
            return False
        return now_s - failures_s[0] < FAILURES_WINDOW_S

    def make_room(self, source: str, now_s: float) -> HandshakeT | None:
        """Drop and return a handshake to make room for ``source``; None if there is room."""
        if self._counts[source] >= HANDSHAKES_PER_SOURCE_MAX:
            busiest = source
        elif len(self._handshakes) >= HANDSHAKES_MAX:
            busiest = max(self._counts, key=self._counts.__getitem__)
        else:
            return None
        oldest = next(handshake for handshake, of in self._handshakes.items() if of == busiest)
        self.remove(oldest)
        self.record_failure(busiest, now_s)
        return oldest

    def add(self, handshake: HandshakeT, source: str) -> None:
        """Record the start of a handshake."""
        self._handshakes[handshake] = source
        self._counts[source] += 1

    def remove(self, handshake: HandshakeT) -> None:
        """Record the end of a handshake. Idempotent."""
        source = self._handshakes.pop(handshake, None)
        if source is not None:
            self._counts[source] -= 1
            if not self._counts[source]:
                del self._counts[source]

    def record_failure(self, source: str, now_s: float) -> bool:
        """Record a failed handshake and return whether the source became blocked by it."""
        if is_loopback(source):
            return False
        was_blocked = self.is_blocked(source, now_s)
        failures_s = self._failures_s.setdefault(source, deque(maxlen=FAILURES_MAX))
        failures_s.append(now_s)
        self._failures_s.move_to_end(source)
        if len(self._failures_s) > SOURCES_MAX:
            self._failures_s.popitem(last=False)
        return not was_blocked and self.is_blocked(source, now_s)

    def record_success(self, source: str) -> None:
        """Clear the failures of a source from which a member has connected."""
        self._failures_s.pop(source, None)
