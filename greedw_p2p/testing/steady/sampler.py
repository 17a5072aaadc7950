"""Samples a simulated host's bulk connections during attempts, as the daemon's sampler does."""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.cluster.node.events import TrafficSeen
from greedw_p2p.ids import NodeId
from greedw_p2p.links.flows import ConnectionReading, FlowMeter
from greedw_p2p.testing.connections import BULK
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.steady.network import SharedNetwork, SimFlow

SAMPLE_INTERVAL_US: Final = 20_000

DRAIN_SAMPLES_MAX: Final = 100
"""Maximum number of samples to wait for the queues to drain after an attempt."""


class SimSampler:
    """Feeds the real ``FlowMeter``, and delivers its windows to the host's node."""

    def __init__(self, host: SimHost, network: SharedNetwork) -> None:
        self._host = host
        self._network = network
        self._meter = FlowMeter()
        self._flows: list[tuple[SimFlow, SimFlow]] = []
        """The outgoing and the incoming flow of each peer."""

        self._attempts = 0
        self._samples_left: int | None = None

    def start(self, nodes: Sequence[NodeId]) -> None:
        """Start sampling an attempt, after reporting the previous attempt's measurements."""
        self._report(ended=True)
        me, flow = self._host.node_id, self._network.flow
        self._flows = [(flow(me, n, BULK), flow(n, me, BULK)) for n in nodes if n != me]
        self._attempts, self._samples_left = self._attempts + 1, None
        self._sample(self._attempts)

    def finish(self) -> None:
        """Stop sampling once the finished attempt's queued bytes have been sent."""
        if self._samples_left is None:
            self._samples_left = DRAIN_SAMPLES_MAX

    def _sample(self, attempt: int) -> None:
        if attempt != self._attempts:
            return
        self._network.update_counters()
        readings = [
            ConnectionReading(
                out.target,
                0,
                int(out.sent_bytes),
                int(back.sent_bytes),
                out.busy_us,
                0,
                out.written_bytes - int(out.sent_bytes),
            )
            for out, back in self._flows
        ]
        self._meter.read(readings, self._host.now_us)
        if self._samples_left is not None:
            self._samples_left -= 1
            if not self._samples_left or not any(reading.waiting_bytes for reading in readings):
                self._report(ended=True)
                return
        if self._meter.is_full:
            self._report(ended=False)
        self._host.call_later(SAMPLE_INTERVAL_US, lambda: self._sample(attempt))

    def _report(self, *, ended: bool) -> None:
        if windows := self._meter.take(ended=ended):
            self._host.deliver_later(0, TrafficSeen(windows))
