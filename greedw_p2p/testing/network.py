"""The simulated network and virtual clock: ordered connections with seeded delays.

Connections are reliable and ordered, like TCP, so an open connection never loses or reorders
messages. A blocked link delays messages until it is unblocked. A broken connection loses all
messages in flight, or a suffix of them.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from greedw_p2p.ids import NodeId

Action = Callable[[], None]
Direction = tuple[NodeId, NodeId]


@dataclass(frozen=True, slots=True)
class NetworkOptions:
    """Latency in microseconds, and bandwidth.

    Each link direction draws its base delay once, and each message draws a jitter. ``bytes_per_us``
    is the bandwidth for bulk data between any two nodes, unless their link is congested.
    """

    delay_us_min: int = 50
    delay_us_max: int = 2_000
    jitter_us_max: int = 500
    bytes_per_us: int = 100


class Agenda:
    """Discrete-event queue with a virtual clock. Simultaneous actions run in FIFO order."""

    def __init__(self) -> None:
        self.now_us = 0
        self._heap: list[tuple[int, int, Action]] = []
        self._sequence = 0

    def at(self, time_us: int, action: Action) -> None:
        """Schedule an action at a time, after the actions already scheduled for that time."""
        self._sequence += 1
        heapq.heappush(self._heap, (max(time_us, self.now_us), self._sequence, action))

    def after(self, delay_us: int, action: Action) -> None:
        """Schedule an action after a delay."""
        self.at(self.now_us + delay_us, action)

    def step(self) -> bool:
        """Advance the clock to the next action and run it; return False if there is none."""
        if not self._heap:
            return False
        self.now_us, _, action = heapq.heappop(self._heap)
        action()
        return True


@dataclass(slots=True)
class _Channel:
    """One direction of a connection, with its messages in flight, oldest first."""

    in_flight: deque[Action] = field(default_factory=deque[Action])
    held: deque[tuple[Action, int]] = field(default_factory=deque[tuple[Action, int]])
    generation: int = 0
    last_arrival_us: int = 0
    """Arrival time of the last message sent. No later message arrives before it."""

    busy_until_us: int = 0
    """Time at which the last bulk data has been transmitted."""


@dataclass(slots=True)
class SimNetwork:
    """Delivers messages in order per channel. Cutting a channel drops those in flight."""

    agenda: Agenda
    rng: random.Random
    options: NetworkOptions
    blocked: set[Direction] = field(default_factory=set[Direction])
    """Link directions that are currently blocked."""

    congestion: dict[Direction, int] = field(default_factory=dict[Direction, int])
    """Factor on the latency and transfer time of each congested link direction."""

    extra_latency_us: dict[NodeId, int] = field(default_factory=dict[NodeId, int])
    """Extra one-way latency to and from each distant node, in microseconds."""

    _receiving_until_us: dict[NodeId, dict[NodeId, int]] = field(
        default_factory=dict[NodeId, "dict[NodeId, int]"]
    )
    """Time until which bulk data is arriving, by receiver and sender."""

    _base_delay_us: dict[Direction, int] = field(default_factory=dict[Direction, int])
    _channels: dict[tuple[NodeId, NodeId, str], _Channel] = field(
        default_factory=dict[tuple[NodeId, NodeId, str], _Channel]
    )

    def send(
        self, source: NodeId, target: NodeId, channel: str, deliver: Action, nbytes: int = 0
    ) -> None:
        """Deliver a message after the link's delay, behind earlier ones on its channel."""
        queue = self._channel(source, target, channel)
        if queue.held or (source, target) in self.blocked:
            queue.held.append((deliver, nbytes))
            return
        self._transmit(source, target, queue, deliver, nbytes)

    def block(self, source: NodeId, target: NodeId) -> None:
        """Block one link direction; new messages are held until it is unblocked."""
        self.blocked.add((source, target))

    def unblock(self, source: NodeId, target: NodeId) -> None:
        """Unblock a link direction, and transmit its held messages in order."""
        self.blocked.discard((source, target))
        for key in sorted(self._channels):
            queue = self._channels[key]
            if key[:2] != (source, target):
                continue
            held, queue.held = queue.held, deque()
            for deliver, nbytes in held:
                self._transmit(source, target, queue, deliver, nbytes)

    def clear_congestion(self, source: NodeId, target: NodeId) -> None:
        """Restore a congested link direction to normal speed, also for messages in flight."""
        self.congestion.pop((source, target), None)
        for key in sorted(self._channels):
            queue = self._channels[key]
            if key[:2] != (source, target):
                continue
            delayed, queue.in_flight = queue.in_flight, deque()
            queue.generation += 1
            queue.last_arrival_us = queue.busy_until_us = 0
            for deliver in delayed:
                self._transmit(source, target, queue, deliver, 0)

    def is_blocked(self, one: NodeId, other: NodeId) -> bool:
        """Return whether either direction is blocked, so that the nodes cannot connect."""
        return (one, other) in self.blocked or (other, one) in self.blocked

    def active_senders_to(self, target: NodeId) -> set[NodeId]:
        """Return the nodes from which ``target`` is currently receiving bulk data."""
        now_us = self.agenda.now_us
        receiving = self._receiving_until_us.get(target, {})
        return {source for source, until_us in receiving.items() if until_us > now_us}

    def cut(self, one: NodeId, other: NodeId, channel: str, *, keep: int = 0) -> list[Action]:
        """Close a channel between two nodes, in both directions.

        The first ``keep`` messages in flight in each direction are returned for the caller to
        deliver. All others are dropped.
        """
        delivered: list[Action] = []
        for source, target in ((one, other), (other, one)):
            queue = self._channels.get((source, target, channel))
            if queue is None:
                continue
            delivered += [deliver for deliver, _ in zip(queue.in_flight, range(keep), strict=False)]
            queue.in_flight.clear()
            queue.held.clear()
            queue.generation += 1
            queue.last_arrival_us = queue.busy_until_us = 0
            self._receiving_until_us.get(target, {}).pop(source, None)
        return delivered

    def _transmit(
        self, source: NodeId, target: NodeId, queue: _Channel, deliver: Action, nbytes: int
    ) -> None:
        pair = (source, target)
        if pair not in self._base_delay_us:
            options = self.options
            self._base_delay_us[pair] = self.rng.randint(options.delay_us_min, options.delay_us_max)
        factor = self.congestion.get(pair, 1)
        now_us = self.agenda.now_us
        # Avoid randint, which is several times slower: this runs for millions of messages.
        jitter_us = int(self.rng.random() * (self.options.jitter_us_max + 1))
        extra_us = (
            self.extra_latency_us.get(source, 0) + self.extra_latency_us.get(target, 0)
            if self.extra_latency_us
            else 0
        )
        delay = (self._base_delay_us[pair] + jitter_us) * factor + extra_us
        if nbytes:
            start_us = max(now_us, queue.busy_until_us)
            queue.busy_until_us = start_us + nbytes * factor // self.options.bytes_per_us
            self._receiving_until_us.setdefault(target, {})[source] = queue.busy_until_us
            delay += queue.busy_until_us - now_us
        queue.last_arrival_us = max(now_us + delay, queue.last_arrival_us)
        queue.in_flight.append(deliver)
        generation = queue.generation

        def arrive() -> None:
            if queue.generation == generation:
                queue.in_flight.popleft()()

        self.agenda.at(queue.last_arrival_us, arrive)

    def _channel(self, source: NodeId, target: NodeId, channel: str) -> _Channel:
        key = (source, target, channel)
        queue = self._channels.get(key)
        if queue is None:
            queue = self._channels[key] = _Channel()
        return queue
