"""A network in which all flows of a host share its uplink and its downlink.

The flows get max-min fair rates, as TCP connections roughly do. Messages without a size use no
bandwidth, and wait only for earlier messages of their own flow.
"""

import random
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.testing.connections import CONTROL
from greedw_p2p.testing.network import Action, Agenda, NetworkOptions, SimNetwork

PROBES: Final = "probes"
"""The channel of probes. They are part of the control connection, and are cut with it."""

_Port = tuple[NodeId, bool]
"""A host, and whether the port is its uplink."""


@dataclass(slots=True, eq=False)
class SimFlow:
    """One direction of a connection, with cumulative counters like the kernel's."""

    source: NodeId
    target: NodeId
    channel: str
    written_bytes: int = 0
    sent_bytes: float = 0
    busy_us: int = 0
    bytes_per_us: float = 0
    """The current rate, or the last one if the flow is idle."""

    queue: deque[tuple[int, Action]] = field(default_factory=deque[tuple[int, Action]])
    """The unsent messages, each with the value of ``written_bytes`` at its end."""

    @property
    def ports(self) -> tuple[_Port, _Port]:
        """The sender's uplink and the receiver's downlink."""
        return (self.source, True), (self.target, False)


class SharedNetwork(SimNetwork):
    """Transmits a message at its flow's rate, and then delivers it after the link's delay."""

    def __init__(self, agenda: Agenda, rng: random.Random, options: NetworkOptions) -> None:
        super().__init__(agenda, rng, options)
        self._bytes_per_us: dict[NodeId, float] = {}
        self._flows: dict[tuple[NodeId, NodeId, str], SimFlow] = {}
        self._active: list[SimFlow] = []
        self._counted_us = 0
        self._version = 0

    def set_bandwidth(self, node: NodeId, mbit: float) -> None:
        """Set the bandwidth of a host's uplink and downlink, also for messages in flight."""
        self.update_counters()
        self._bytes_per_us[node] = mbit / 8
        self._share_bandwidth()

    def flow(self, source: NodeId, target: NodeId, channel: str) -> SimFlow:
        """Return a flow. Its counters are current after ``update_counters``."""
        key = source, target, channel
        if key not in self._flows:
            self._flows[key] = SimFlow(*key)
        return self._flows[key]

    def update_counters(self) -> None:
        """Add the bytes that the flows have sent since the last call."""
        elapsed_us, self._counted_us = self.agenda.now_us - self._counted_us, self.agenda.now_us
        for flow in self._active:
            sent_bytes = flow.sent_bytes + flow.bytes_per_us * elapsed_us
            flow.sent_bytes = min(sent_bytes, flow.written_bytes)
            flow.busy_us += elapsed_us

    def send(
        self, source: NodeId, target: NodeId, channel: str, deliver: Action, nbytes: int = 0
    ) -> None:
        """Queue a message behind the earlier ones of its flow."""
        flow = None if channel == CONTROL else self.flow(source, target, channel)
        if flow is None or not (nbytes or flow.queue):
            super().send(source, target, channel, deliver)
            return
        self.update_counters()
        flow.written_bytes += nbytes
        flow.queue.append((flow.written_bytes, deliver))
        if len(flow.queue) == 1:
            self._active.append(flow)
            self._share_bandwidth()

    def active_senders_to(self, target: NodeId) -> set[NodeId]:
        """Return the nodes from which ``target`` is currently receiving bytes."""
        return {flow.source for flow in self._active if flow.target == target}

    def cut(self, one: NodeId, other: NodeId, channel: str, *, keep: int = 0) -> list[Action]:
        """Close a channel between two nodes, and drop its unsent messages too."""
        if channel == CONTROL:
            self.cut(one, other, PROBES)
        self.update_counters()
        for flow in (self.flow(one, other, channel), self.flow(other, one, channel)):
            flow.queue.clear()
            flow.sent_bytes = flow.written_bytes = int(flow.sent_bytes)
        self._share_bandwidth()
        return super().cut(one, other, channel, keep=keep)

    def _share_bandwidth(self) -> None:
        """Assign the rates by progressive filling, and schedule the next end of a message."""
        unassigned = self._active = [flow for flow in self._active if flow.queue]
        users = Counter(port for flow in unassigned for port in flow.ports)
        left = {port: self._bytes_per_us[port[0]] for port in users}
        while unassigned:
            rate, bottleneck = min((left[port] / n, port) for port, n in users.items() if n)
            for flow in unassigned:
                if bottleneck in flow.ports:
                    flow.bytes_per_us = rate
                    for port in flow.ports:
                        left[port] -= rate
                        users[port] -= 1
            unassigned = [flow for flow in unassigned if bottleneck not in flow.ports]
        self._version += 1
        if self._active:
            version = self._version
            next_us = min((f.queue[0][0] - f.sent_bytes) / f.bytes_per_us for f in self._active)
            self.agenda.after(int(next_us) + 1, lambda: self._finish_messages(version))

    def _finish_messages(self, version: int) -> None:
        if version != self._version:
            return  # the rates have changed since this call was scheduled
        self.update_counters()
        for flow in self._active:
            while flow.queue and flow.queue[0][0] <= flow.sent_bytes:
                super().send(flow.source, flow.target, flow.channel, flow.queue.popleft()[1])
        self._share_bandwidth()
