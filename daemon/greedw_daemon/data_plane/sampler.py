"""Sampling: the bulk connections' figures, every 20 ms while a round's attempt runs.

That costs some 10 us for each connection on which anything moves, 0.05 % of a core. What a node has
not sent when it has the result, it still owes to its children: so sampling goes on until nothing
waits any more.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, Protocol

from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.failures import carry_on
from greedw_daemon.system.tcp_info import TcpInfo
from greedw_p2p.ids import NodeId
from greedw_p2p.links.flows import FlowMeter, Reading, SeriesMeter
from greedw_p2p.node.events import TrafficSeen

SAMPLE_S: Final = 0.02

LAST_SAMPLES: Final = 100
"""Samples that are waited at most for the last bytes to leave, 2 s."""


class Flow(Protocol):
    """A bulk connection that is open."""

    @property
    def peer(self) -> NodeId:
        """Who is at the other end."""
        ...

    @property
    def stripe(self) -> int:
        """Which stripe it carries."""
        ...

    @property
    def queued_bytes(self) -> int:
        """Bytes that still wait in this process."""
        ...

    @property
    def sent_bytes(self) -> int:
        """Bytes sent, those that wait included."""
        ...

    @property
    def received_bytes(self) -> int:
        """Bytes received."""
        ...

    def tcp_info(self) -> TcpInfo | None:
        """Return what the kernel tells of it."""
        ...


class _Seen(NamedTuple):
    """A flow when it was last read: bytes sent and received as counted here, what was read."""

    counts: tuple[int, int]
    reading: Reading
    is_at_rest: bool


class TrafficSampler:
    """Reads all flows now and then, and tells what came of it."""

    def __init__(
        self, flows: Callable[[], Iterable[Flow]], tell: Callable[[TrafficSeen], None]
    ) -> None:
        """Take the open connections from ``flows`` each time, and pass events to ``tell``."""
        self._flows = flows
        self._tell = tell
        self._meter = FlowMeter()
        self._series = SeriesMeter()
        self._seen: dict[Flow, _Seen] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._samples_left: int | None = None
        self._was_short = False
        """The newest attempt has not come to its second sample."""

    def start(self) -> None:
        """Begin with an attempt; what was seen of one before is told now.

        After a short one the first sample waits until the second is due: reading all flows takes as
        long as a message, and short attempts only count as a series.
        """
        self.close()
        self._set_timer()
        if not self._was_short:
            carry_on("sampling traffic", self._read_all)
        self._was_short = True
        if self._series.is_due(monotonic_us()):
            carry_on("sampling traffic", self._read_series)

    def finish(self) -> None:
        """End soon: the attempt is over, but for bytes that still wait here."""
        if self._timer is not None and self._samples_left is None:
            self._samples_left = LAST_SAMPLES

    def close(self) -> None:
        """End now."""
        timer, self._timer, self._samples_left = self._timer, None, None
        self._seen.clear()
        if timer is not None:
            timer.cancel()
            carry_on("telling of traffic", lambda: self._report(ended=True))

    def _sample(self) -> None:
        """Sample now, and again: the next time is set before anything can fail."""
        self._set_timer()
        carry_on("sampling traffic", self._read_all)
        if self._samples_left is None:
            self._was_short = False
        else:
            self._samples_left -= 1
            if self._samples_left <= 0:
                self.close()

    def _set_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_S, self._sample)

    def _read_all(self) -> None:
        readings = [self._read(flow) for flow in self._flows()]
        self._meter.read(readings, monotonic_us())
        if self._samples_left is not None and not any(r.waiting_bytes for r in readings):
            self._samples_left = 0
        elif self._meter.is_full:
            self._report(ended=False)

    def _read_series(self) -> None:
        windows = self._series.read(map(_reading, self._flows()), monotonic_us())
        if windows:
            self._tell(TrafficSeen(windows, is_series=True))

    def _read(self, flow: Flow) -> Reading:
        """Read a flow; one that is at rest is not asked about, and most are with many stripes."""
        counts = flow.sent_bytes, flow.received_bytes
        seen = self._seen.get(flow)
        if seen is not None and seen.is_at_rest and seen.counts == counts:
            return seen.reading
        reading = _reading(flow)
        # What was sent may still be on its way: at rest is what was read twice alike, with nothing
        # waiting that could leave without another word from here.
        is_at_rest = not reading.waiting_bytes and seen is not None and seen.reading == reading
        self._seen[flow] = _Seen(counts, reading, is_at_rest)
        return reading

    def _report(self, *, ended: bool) -> None:
        windows = self._meter.take(ended=ended)
        if windows:
            # What was possible before this attempt must not refute what it has shown.
            self._series = SeriesMeter()
            self._tell(TrafficSeen(windows))


def _reading(flow: Flow) -> Reading:
    queued = flow.queued_bytes
    info = flow.tcp_info()
    if info is None:
        # What was sent and received can be counted here; what held it back cannot be known.
        sent = flow.sent_bytes - queued
        return Reading(flow.peer, flow.stripe, sent, flow.received_bytes, 0, 0, queued)
    return Reading(
        flow.peer,
        flow.stripe,
        info.acked_bytes,
        info.received_bytes,
        info.busy_us,
        info.window_limited_us,
        queued + info.unsent_bytes,
    )
