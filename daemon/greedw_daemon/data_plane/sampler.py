"""Sample the bulk connections' TCP statistics every 20 ms while an attempt runs.

A sample costs about 10 us per active connection, or 0.05 % of a core. A node that has the result
may still be sending it to its children, so sampling continues until all queues are empty.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, Protocol

from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.failures import run_isolated
from greedw_daemon.system.tcp_info import TcpInfo
from greedw_p2p.cluster.node.events import TrafficSeen
from greedw_p2p.ids import NodeId
from greedw_p2p.links.flows import ConnectionReading, FlowMeter, SeriesMeter

SAMPLE_INTERVAL_S: Final = 0.02

DRAIN_SAMPLES_MAX: Final = 100
"""Maximum number of samples (2 s) to wait for the queues to drain after an attempt."""


class Flow(Protocol):
    """An open bulk connection."""

    @property
    def peer(self) -> NodeId:
        """The node at the other end."""
        ...

    @property
    def stripe(self) -> int:
        """The number of the stripe that the connection carries."""
        ...

    @property
    def queued_bytes(self) -> int:
        """Number of bytes still queued in this process."""
        ...

    @property
    def sent_bytes(self) -> int:
        """Number of bytes sent, including queued ones."""
        ...

    @property
    def received_bytes(self) -> int:
        """Number of bytes received."""
        ...

    def tcp_info(self) -> TcpInfo | None:
        """Return the kernel's TCP statistics for the connection."""
        ...


class _LastSample(NamedTuple):
    """A flow's last sample: this process's sent and received byte counts, and the reading."""

    counts: tuple[int, int]
    reading: ConnectionReading
    is_idle: bool


class TrafficSampler:
    """Samples all flows periodically and reports the measured traffic."""

    def __init__(
        self, flows: Callable[[], Iterable[Flow]], on_traffic: Callable[[TrafficSeen], None]
    ) -> None:
        """Sample the connections that ``flows`` returns, and pass events to ``on_traffic``."""
        self._flows = flows
        self._on_traffic = on_traffic
        self._meter = FlowMeter()
        self._series = SeriesMeter()
        self._last_samples: dict[Flow, _LastSample] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._samples_left: int | None = None
        self._was_short = False
        """Whether no periodic sample has been taken while the latest attempt was running."""

    def start(self) -> None:
        """Start sampling an attempt, after reporting the previous attempt's measurements.

        If the previous attempt ended before its first periodic sample, the initial reading of the
        TCP counters is skipped. Reading the counters of all connections costs as much as sending a
        message, and ``SeriesMeter`` measures consecutive short attempts in aggregate.
        """
        self.close()
        self._set_timer()
        if not self._was_short:
            run_isolated("sampling traffic", self._read_all)
        self._was_short = True
        if self._series.is_due(monotonic_us()):
            run_isolated("sampling traffic", self._read_series)

    def finish(self) -> None:
        """Stop sampling once the finished attempt's queued bytes have been sent."""
        if self._timer is not None and self._samples_left is None:
            self._samples_left = DRAIN_SAMPLES_MAX

    def close(self) -> None:
        """Stop sampling immediately and report the measurements."""
        timer, self._timer, self._samples_left = self._timer, None, None
        self._last_samples.clear()
        if timer is not None:
            timer.cancel()
            run_isolated("reporting traffic", lambda: self._report(ended=True))

    def _sample(self) -> None:
        """Take a sample, scheduling the next one first in case this one fails."""
        self._set_timer()
        run_isolated("sampling traffic", self._read_all)
        if self._samples_left is None:
            self._was_short = False
        else:
            self._samples_left -= 1
            if self._samples_left <= 0:
                self.close()

    def _set_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(SAMPLE_INTERVAL_S, self._sample)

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
            self._on_traffic(TrafficSeen(windows))

    def _read(self, flow: Flow) -> ConnectionReading:
        """Read a flow. Skip the system call for an idle flow; with many stripes, most are."""
        counts = flow.sent_bytes, flow.received_bytes
        last = self._last_samples.get(flow)
        if last is not None and last.is_idle and last.counts == counts:
            return last.reading
        reading = _reading(flow)
        # Sent bytes may still be in flight, so a connection counts as idle only if its counters
        # are unchanged since the last reading and its send queue is empty.
        is_idle = not reading.waiting_bytes and last is not None and last.reading == reading
        self._last_samples[flow] = _LastSample(counts, reading, is_idle)
        return reading

    def _report(self, *, ended: bool) -> None:
        windows = self._meter.take(ended=ended)
        if windows:
            # Discard the aggregate of earlier short attempts, which would override this result.
            self._series = SeriesMeter()
            self._on_traffic(TrafficSeen(windows))


def _reading(flow: Flow) -> ConnectionReading:
    queued = flow.queued_bytes
    info = flow.tcp_info()
    if info is None:
        # Byte counts are available without TCP_INFO, but the cause of any delay is not.
        sent = flow.sent_bytes - queued
        return ConnectionReading(flow.peer, flow.stripe, sent, flow.received_bytes, 0, 0, queued)
    return ConnectionReading(
        flow.peer,
        flow.stripe,
        info.acked_bytes,
        info.received_bytes,
        info.busy_us,
        info.window_limited_us,
        queued + info.unsent_bytes,
    )
