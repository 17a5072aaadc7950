"""Flows: what the bulk connections of a node carried, in windows of a tenth of a second.

Every connection is read every 20 ms or so while an attempt runs. Shorter windows carry the bursts
that shapers and switches let pass (measured: 2 to 8 %). In a window a flow was *held* back by the
network if it had data in flight all the time, was not waiting for the receiver's window, and more
data waited here. A flow without these signs may have waited for its own children: its rate is only
a lower bound of everything on its way.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from greedw_p2p.ids import NodeId

WINDOW_US: Final = 100_000

WINDOW_US_MIN: Final = 50_000
"""A shorter rest at the end of an attempt says nothing."""

HELD_PERCENT: Final = 90
"""Part of a window in which data must have been in flight, and not for lack of the receiver's."""

WAITING_PERCENT: Final = 50
"""Part of a window's readings at which more data waited. Over a long path data is in flight all the
time even where the sender waits for its children."""

WINDOWS_MAX: Final = 64
"""Windows that are kept for one report; a long attempt makes several."""

SERIES_WINDOWS: Final = 5
"""Of short attempts, in one report."""

SERIES_PAUSE_US: Final = 2_000_000
"""Then a series has ended: its windows may say nothing of the network as it is now."""


class Reading(NamedTuple):
    """What the kernel tells of one connection at one time; counters since it was opened.

    ``waiting_bytes`` were written by this node and have not been sent for the first time yet.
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
    """What went to and came from one peer in a window, over all connections with it.

    ``held_us`` is for how long the network held back what went there; 0 if it was not held.
    """

    peer: NodeId
    sent_bytes: int
    received_bytes: int
    held_us: int


@dataclass(frozen=True, slots=True)
class Window:
    """A stretch of time in which something moved, and every flow in it, sorted by peer."""

    elapsed_us: int
    flows: tuple[FlowWindow, ...]

    @property
    def sent_bytes(self) -> int:
        """What this node sent."""
        return sum(flow.sent_bytes for flow in self.flows)

    @property
    def received_bytes(self) -> int:
        """What this node received."""
        return sum(flow.received_bytes for flow in self.flows)

    @property
    def held_us(self) -> int:
        """For how long anything was held back."""
        return max((flow.held_us for flow in self.flows), default=0)


@dataclass(slots=True)
class _Tally:
    """One connection's part of the window in progress."""

    sent_bytes: int = 0
    received_bytes: int = 0
    busy_us: int = 0
    readings: int = 0
    waited: int = 0

    def held_us(self, elapsed_us: int) -> int:
        was_busy = 100 * self.busy_us >= HELD_PERCENT * elapsed_us
        had_more = 100 * self.waited >= WAITING_PERCENT * self.readings
        return min(self.busy_us, elapsed_us) if self.sent_bytes and was_busy and had_more else 0


@dataclass(slots=True)
class _Open:
    """The window in progress."""

    start_us: int
    moved_us: int
    tallies: dict[tuple[NodeId, int], _Tally] = field(
        default_factory=dict[tuple[NodeId, int], _Tally]
    )


class FlowMeter:
    """Makes windows out of readings."""

    def __init__(self) -> None:
        self._last: dict[tuple[NodeId, int], Reading] = {}
        self._open: _Open | None = None
        self._windows: list[Window] = []

    def read(self, readings: Iterable[Reading], now_us: int) -> None:
        """Take in readings of all connections, made at one time."""
        if self._open is None:
            self._open = _Open(now_us, now_us)
        moved = False
        last: dict[tuple[NodeId, int], Reading] = {}
        for reading in readings:
            key = reading.peer, reading.stripe
            last[key] = reading
            moved |= self._count(self._open, self._last.get(key), reading)
        self._last = last
        if moved:
            self._open.moved_us = now_us
        elif self._open.moved_us == self._open.start_us:
            self._open = _Open(now_us, now_us)
        if now_us - self._open.start_us >= WINDOW_US:
            self._close(now_us)

    @property
    def is_full(self) -> bool:
        """Whether so many windows wait that they should be taken."""
        return len(self._windows) >= WINDOWS_MAX

    def take(self, *, ended: bool) -> tuple[Window, ...]:
        """Return the windows since the last time; ``ended`` closes the one in progress."""
        if ended and self._open is not None:
            if self._open.moved_us - self._open.start_us >= WINDOW_US_MIN:
                self._close(self._open.moved_us)
            self._open = None
            self._last = {}
        windows, self._windows = tuple(self._windows), []
        return windows

    def _count(self, window: _Open, before: Reading | None, now: Reading) -> bool:
        """Add what a connection did since the reading before; tell whether anything moved."""
        if before is None or _is_another(before, now):
            return False
        tally = window.tallies.setdefault((now.peer, now.stripe), _Tally())
        sent = now.acked_bytes - before.acked_bytes
        received = now.received_bytes - before.received_bytes
        limited_us = now.window_limited_us - before.window_limited_us
        tally.sent_bytes += sent
        tally.received_bytes += received
        tally.busy_us += now.busy_us - before.busy_us - limited_us
        tally.readings += 1
        tally.waited += now.waiting_bytes > 0
        return sent > 0 or received > 0

    def _close(self, end_us: int) -> None:
        assert self._open is not None
        elapsed_us = end_us - self._open.start_us
        flows: dict[NodeId, FlowWindow] = {}
        for (peer, _), tally in sorted(self._open.tallies.items()):
            flow = flows.get(peer, FlowWindow(peer, 0, 0, 0))
            flows[peer] = FlowWindow(
                peer,
                flow.sent_bytes + tally.sent_bytes,
                flow.received_bytes + tally.received_bytes,
                # Where one stripe's data waits, all of them fill the way together.
                max(flow.held_us, tally.held_us(elapsed_us)),
            )
        if any(flow.sent_bytes or flow.received_bytes for flow in flows.values()):
            self._windows.append(Window(elapsed_us, tuple(flows.values())))
            del self._windows[:-WINDOWS_MAX]
        self._open = _Open(end_us, end_us)


class SeriesMeter:
    """Makes windows of attempts that are too short to have any: from the start of one to a later.

    Else a link that a first probe has found too slow would stay so: the faster it is in truth, the
    shorter are the attempts. Nothing counts as held in such a window, for it has pauses in it.
    """

    def __init__(self) -> None:
        self._meter = FlowMeter()
        self._due_us = 0
        self._windows: tuple[Window, ...] = ()

    def is_due(self, now_us: int) -> bool:
        """Tell whether a window would end now."""
        return now_us >= self._due_us

    def read(self, readings: Iterable[Reading], now_us: int) -> tuple[Window, ...]:
        """Take in readings of all connections; return windows when there are enough to tell."""
        if now_us - self._due_us > SERIES_PAUSE_US:
            self._meter, self._windows = FlowMeter(), ()
        self._due_us = now_us + WINDOW_US
        self._meter.read((reading._replace(waiting_bytes=0) for reading in readings), now_us)
        windows = self._windows + self._meter.take(ended=False)
        is_enough = len(windows) >= SERIES_WINDOWS
        self._windows = () if is_enough else windows
        return windows if is_enough else ()


def _is_another(before: Reading, now: Reading) -> bool:
    """Tell whether a reading is of a newer connection than the one before."""
    return (
        now.acked_bytes < before.acked_bytes
        or now.received_bytes < before.received_bytes
        or now.busy_us < before.busy_us
    )
