"""Traffic measurement on a node's bulk connections, in windows of 100 ms.

Each connection's kernel counters are read about every 20 ms while an attempt runs. Shorter windows
would be distorted by the bursts that traffic shapers and switches allow (measured: 2 to 8 %).

A flow is *network-limited* in a window if it had data in flight nearly all the time, was not
blocked by the TCP receive window, and had more data queued. Only such a flow can justify a link
check (``links.slow_flows``); any other may have waited for the sender's own children.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from greedw_p2p.ids import NodeId

WINDOW_US: Final = 100_000

WINDOW_US_MIN: Final = 50_000
"""A shorter final window of an attempt is discarded."""

BUSY_PERCENT: Final = 90
"""Percentage of a window with data in flight, not receive-window-limited, for a limited flow."""

WAITING_PERCENT: Final = 50
"""Percentage of a window's readings at which a limited flow must have more data queued.

On a high-latency path, data is always in flight even if the sender waits for its children.
"""

WINDOWS_MAX: Final = 64
"""Maximum number of windows per report; a long attempt produces several reports."""

SERIES_WINDOWS: Final = 5
"""Number of windows per report for a series of short attempts."""

SERIES_PAUSE_US: Final = 2_000_000
"""A longer pause between short attempts discards their windows, which may be out of date."""


class ConnectionReading(NamedTuple):
    """One sample of a connection's kernel counters, which are cumulative since it was opened.

    ``waiting_bytes`` is the number of bytes that this node has written but not yet sent.
    """

    peer: NodeId
    stripe: int
    acked_bytes: int
    received_bytes: int
    busy_us: int
    window_limited_us: int
    waiting_bytes: int


@dataclass(frozen=True, slots=True)
class FlowWindow:
    """The traffic with one peer in one window, summed over all connections to that peer.

    ``limited_us`` is the time for which the outgoing flow was network-limited, or 0 if it was not.
    """

    peer: NodeId
    sent_bytes: int
    received_bytes: int
    limited_us: int


@dataclass(frozen=True, slots=True)
class Window:
    """A measurement interval with traffic, and its flows sorted by peer."""

    elapsed_us: int
    flows: tuple[FlowWindow, ...]

    @property
    def sent_bytes(self) -> int:
        """Total bytes that this node sent."""
        return sum(flow.sent_bytes for flow in self.flows)

    @property
    def received_bytes(self) -> int:
        """Total bytes that this node received."""
        return sum(flow.received_bytes for flow in self.flows)

    @property
    def limited_us(self) -> int:
        """The longest time for which any flow was network-limited."""
        return max((flow.limited_us for flow in self.flows), default=0)


@dataclass(slots=True)
class _ConnectionCounters:
    """One connection's counters in the current window.

    ``backlogged_readings`` counts the readings at which unsent data was queued.
    """

    sent_bytes: int = 0
    received_bytes: int = 0
    busy_us: int = 0
    readings: int = 0
    backlogged_readings: int = 0

    def limited_us(self, elapsed_us: int) -> int:
        was_busy = 100 * self.busy_us >= BUSY_PERCENT * elapsed_us
        had_more = 100 * self.backlogged_readings >= WAITING_PERCENT * self.readings
        return min(self.busy_us, elapsed_us) if self.sent_bytes and was_busy and had_more else 0


@dataclass(slots=True)
class _OpenWindow:
    """The current, incomplete window."""

    start_us: int
    last_traffic_us: int
    counters_by_connection: dict[tuple[NodeId, int], _ConnectionCounters] = field(
        default_factory=dict[tuple[NodeId, int], _ConnectionCounters]
    )


class FlowMeter:
    """Aggregates connection readings into measurement windows."""

    def __init__(self) -> None:
        self._last: dict[tuple[NodeId, int], ConnectionReading] = {}
        self._open: _OpenWindow | None = None
        self._windows: list[Window] = []

    def read(self, readings: Iterable[ConnectionReading], now_us: int) -> None:
        """Record simultaneous readings of all connections."""
        if self._open is None:
            self._open = _OpenWindow(now_us, now_us)
        has_traffic = False
        last: dict[tuple[NodeId, int], ConnectionReading] = {}
        for reading in readings:
            key = reading.peer, reading.stripe
            last[key] = reading
            has_traffic |= self._count(self._open, self._last.get(key), reading)
        self._last = last
        if has_traffic:
            self._open.last_traffic_us = now_us
        elif self._open.last_traffic_us == self._open.start_us:
            self._open = _OpenWindow(now_us, now_us)
        if now_us - self._open.start_us >= WINDOW_US:
            self._close(now_us)

    @property
    def is_full(self) -> bool:
        """Whether ``WINDOWS_MAX`` windows are buffered, so the caller should ``take`` them."""
        return len(self._windows) >= WINDOWS_MAX

    def take(self, *, ended: bool) -> tuple[Window, ...]:
        """Remove and return the buffered windows; ``ended`` first closes the current window."""
        if ended and self._open is not None:
            if self._open.last_traffic_us - self._open.start_us >= WINDOW_US_MIN:
                self._close(self._open.last_traffic_us)
            self._open = None
            self._last = {}
        windows, self._windows = tuple(self._windows), []
        return windows

    def _count(
        self, window: _OpenWindow, before: ConnectionReading | None, now: ConnectionReading
    ) -> bool:
        """Add a connection's change since its last reading; return whether it had traffic."""
        if before is None or _is_new_connection(before, now):
            return False
        counters = window.counters_by_connection.setdefault(
            (now.peer, now.stripe), _ConnectionCounters()
        )
        sent = now.acked_bytes - before.acked_bytes
        received = now.received_bytes - before.received_bytes
        window_limited_us = now.window_limited_us - before.window_limited_us
        counters.sent_bytes += sent
        counters.received_bytes += received
        counters.busy_us += now.busy_us - before.busy_us - window_limited_us
        counters.readings += 1
        counters.backlogged_readings += now.waiting_bytes > 0
        return sent > 0 or received > 0

    def _close(self, end_us: int) -> None:
        assert self._open is not None
        elapsed_us = end_us - self._open.start_us
        flows: dict[NodeId, FlowWindow] = {}
        for (peer, _), counters in sorted(self._open.counters_by_connection.items()):
            flow = flows.get(peer, FlowWindow(peer, 0, 0, 0))
            flows[peer] = FlowWindow(
                peer,
                flow.sent_bytes + counters.sent_bytes,
                flow.received_bytes + counters.received_bytes,
                # If one stripe's connection is limited, all stripes together saturate the path.
                max(flow.limited_us, counters.limited_us(elapsed_us)),
            )
        if any(flow.sent_bytes or flow.received_bytes for flow in flows.values()):
            self._windows.append(Window(elapsed_us, tuple(flows.values())))
            del self._windows[:-WINDOWS_MAX]
        self._open = _OpenWindow(end_us, end_us)


class SeriesMeter:
    """Builds windows that span several attempts, for attempts shorter than one window.

    Without it, a link that the first probe underestimated would never be corrected: the faster the
    link really is, the shorter the attempts are. These windows contain the pauses between attempts,
    so no flow in them counts as network-limited.
    """

    def __init__(self) -> None:
        self._meter = FlowMeter()
        self._due_us = 0
        self._windows: tuple[Window, ...] = ()

    def is_due(self, now_us: int) -> bool:
        """Return whether the current window is complete and a reading should be taken."""
        return now_us >= self._due_us

    def read(self, readings: Iterable[ConnectionReading], now_us: int) -> tuple[Window, ...]:
        """Record readings of all connections; return the windows once there are enough."""
        if now_us - self._due_us > SERIES_PAUSE_US:
            self._meter, self._windows = FlowMeter(), ()
        self._due_us = now_us + WINDOW_US
        self._meter.read((reading._replace(waiting_bytes=0) for reading in readings), now_us)
        windows = self._windows + self._meter.take(ended=False)
        is_enough = len(windows) >= SERIES_WINDOWS
        self._windows = () if is_enough else windows
        return windows if is_enough else ()


def _is_new_connection(before: ConnectionReading, now: ConnectionReading) -> bool:
    """Return whether the counters were reset, which indicates a new connection."""
    return (
        now.acked_bytes < before.acked_bytes
        or now.received_bytes < before.received_bytes
        or now.busy_us < before.busy_us
    )
