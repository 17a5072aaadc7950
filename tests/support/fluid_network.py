"""Fluid network model of tree all-reduces, with the TCP counters that nodes would read.

Backlogged flows share every bandwidth limit on their path with max-min fairness. The limits are
each node's uplink and downlink, the link of a pair, and cuts that all pairs across them share. A
reduce edge can carry only what the sender has received from its slowest child, and a broadcast edge
only the part of the result that the sender has. A leaf is at most one window ahead of the result
that it has received. Most flows are therefore application-limited most of the time, as real ones
are. Time advances in steps of ``STEP_US``.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, TypeAlias

from greedw_p2p.ids import NodeId
from greedw_p2p.links.flows import ConnectionReading

STEP_US: Final = 4_000

LinkDirection: TypeAlias = tuple[int, int]
"""Link direction: the indices of the sender and the receiver."""

Edge: TypeAlias = tuple[bool, LinkDirection]
"""Tree edge: whether it carries partial sums rather than results, and its direction."""


@dataclass
class FluidNetwork:
    """Bandwidth limits in bytes per microsecond, which equals MB/s.

    ``pairs`` holds the link directions with their own limit. Each of the ``cuts`` is a set of nodes
    with a bandwidth, which all traffic that leaves the set shares. Traffic that enters the set has
    a separate limit of the same size. ``jitter`` multiplies all limits.
    """

    up: list[float]
    down: list[float]
    pairs: dict[LinkDirection, float] = field(default_factory=dict[LinkDirection, float])
    cuts: list[tuple[frozenset[int], float]] = field(
        default_factory=list[tuple[frozenset[int], float]]
    )
    jitter: float = 1.0

    def bandwidth_of(self, direction: LinkDirection) -> float:
        """Return the bandwidth that a single flow gets without competition."""
        return min(rate for _, rate in self._limits(direction))

    def allocate(
        self, demands: Mapping[LinkDirection, Sequence[float]]
    ) -> dict[LinkDirection, list[float]]:
        """Return the max-min fair bandwidth of each flow, capped at its demand."""
        # Most flows have no demand most of the time.
        flows = [
            (direction, n, demand)
            for direction in sorted(demands)
            for n, demand in enumerate(demands[direction])
            if demand > 0
        ]
        limits = [dict(self._limits(direction)) for direction, _, _ in flows]
        remaining = {name: rate for flow_limits in limits for name, rate in flow_limits.items()}
        rates = [0.0] * len(flows)
        unsaturated: list[int] = [*range(len(flows))]
        while unsaturated:
            users = Counter(name for k in unsaturated for name in limits[k])
            steps = [remaining[name] / count for name, count in users.items()]
            step = min(steps + [flows[k][2] - rates[k] for k in unsaturated])
            for k in unsaturated:
                rates[k] += step
            remaining = {name: rate - step * users[name] for name, rate in remaining.items()}
            unsaturated = [
                k
                for k in unsaturated
                if flows[k][2] - rates[k] > 1e-9
                and all(remaining[name] > 1e-9 for name in limits[k])
            ]
        shared: dict[LinkDirection, list[float]] = {
            direction: [0.0] * len(demands_of_link)
            for direction, demands_of_link in demands.items()
        }
        for (direction, n, _), rate in zip(flows, rates, strict=True):
            shared[direction][n] = rate
        return shared

    def _limits(self, direction: LinkDirection) -> list[tuple[str, float]]:
        sender, receiver = direction
        limits = [
            (f"up {sender}", self.up[sender] * self.jitter),
            (f"down {receiver}", self.down[receiver] * self.jitter),
        ]
        if direction in self.pairs:
            limits.append((f"pair {direction}", self.pairs[direction] * self.jitter))
        for number, (group, rate) in enumerate(self.cuts):
            if (sender in group) != (receiver in group):
                side = "out of" if sender in group else "into"
                limits.append((f"cut {side} {number}", rate * self.jitter))
        return limits


@dataclass
class _Flow:
    """TCP counters of one direction of a connection."""

    sent_bytes: float = 0.0
    busy_us: float = 0.0
    limited_us: float = 0.0
    waiting_bytes: float = 0.0


@dataclass
class FluidTree:
    """A stripe: its size, and the index of each node's parent. The root is its own parent.

    ``down`` is the broadcast tree. If it is empty, the reduce tree is used for both phases.
    """

    nbytes: float
    parents: tuple[int, ...]
    down: tuple[int, ...] = ()

    @cached_property
    def children(self) -> list[list[int]]:
        """The children of each node in the reduce tree."""
        return [
            [n for n, parent in enumerate(self.parents) if parent == node != n]
            for node in range(len(self.parents))
        ]

    def edges(self) -> list[Edge]:
        """Return the edges of the reduce tree and the broadcast tree."""
        ups = [(True, (n, parent)) for n, parent in enumerate(self.parents) if n != parent]
        downs = enumerate(self.down or self.parents)
        return ups + [(False, (parent, n)) for n, parent in downs if n != parent]


class FluidConnections:
    """All connections that were ever opened, with their TCP counters."""

    def __init__(self, nodes: Sequence[NodeId]) -> None:
        self._nodes = nodes
        self._flows: dict[tuple[int, LinkDirection], _Flow] = {}

    def flow(self, stripe: int, direction: LinkDirection) -> _Flow:
        """Return one direction of a stripe's connection."""
        found = self._flows.get((stripe, direction))
        if found is None:
            found = self._flows[stripe, direction] = _Flow()
        return found

    def readings_of(self, node: int) -> list[ConnectionReading]:
        """Return the TCP counters that a node reads from its connections."""
        readings: list[ConnectionReading] = []
        for stripe, (_, receiver) in sorted(key for key in self._flows if key[1][0] == node):
            out = self._flows[stripe, (node, receiver)]
            back = self._flows.get((stripe, (receiver, node))) or _Flow()
            readings.append(
                ConnectionReading(
                    peer=self._nodes[receiver],
                    stripe=stripe,
                    acked_bytes=int(out.sent_bytes),
                    received_bytes=int(back.sent_bytes),
                    busy_us=int(out.busy_us),
                    window_limited_us=int(out.limited_us),
                    waiting_bytes=int(out.waiting_bytes),
                )
            )
        return readings


class FluidAllReduce:
    """One striped all-reduce, which runs until every node has the complete result."""

    def __init__(
        self,
        network: FluidNetwork,
        trees: Sequence[FluidTree],
        connections: FluidConnections,
        *,
        window_bytes: float,
        slot_bytes: float,
    ) -> None:
        self._network = network
        self._trees = trees
        self._connections = connections
        self._window_bytes = window_bytes
        self._slot_bytes = slot_bytes
        self._sent_bytes = [dict.fromkeys(tree.edges(), 0.0) for tree in trees]
        for number, tree in enumerate(trees):
            for _, (one, other) in tree.edges():
                connections.flow(number, (one, other))
                connections.flow(number, (other, one))

    @property
    def is_done(self) -> bool:
        """Whether every node has the complete result."""
        return all(
            sent >= tree.nbytes - 1
            for tree, edges in zip(self._trees, self._sent_bytes, strict=True)
            for sent in edges.values()
        )

    def step(self) -> None:
        """Advance time by ``STEP_US``."""
        demands: dict[LinkDirection, list[float]] = {}
        flows: dict[LinkDirection, list[tuple[int, bool, float, bool]]] = {}
        for stripe, tree in enumerate(self._trees):
            for is_sum, direction in self._sent_bytes[stripe]:
                backlog, is_blocked = self._backlog(stripe, tree, (is_sum, direction))
                demands.setdefault(direction, []).append(backlog / STEP_US)
                flows.setdefault(direction, []).append((stripe, is_sum, backlog, is_blocked))
        shared = self._network.allocate(demands)
        for direction, rates in shared.items():
            totals_by_stripe: dict[int, tuple[float, float, bool]] = {}
            for rate, (stripe, is_sum, backlog, is_blocked) in zip(
                rates, flows[direction], strict=True
            ):
                self._sent_bytes[stripe][is_sum, direction] += rate * STEP_US
                nbytes, earlier_backlog, was_blocked = totals_by_stripe.get(
                    stripe, (0.0, 0.0, False)
                )
                sums = nbytes + rate * STEP_US, earlier_backlog + backlog, was_blocked or is_blocked
                totals_by_stripe[stripe] = sums
            for stripe, (nbytes, backlog, is_blocked) in totals_by_stripe.items():
                self._update_counters(stripe, direction, nbytes, backlog, is_blocked=is_blocked)

    def _update_counters(
        self,
        stripe: int,
        direction: LinkDirection,
        nbytes: float,
        backlog: float,
        *,
        is_blocked: bool,
    ) -> None:
        """Update the counters of a connection, which partial sums and results may share."""
        flow = self._connections.flow(stripe, direction)
        flow.sent_bytes += nbytes
        flow.waiting_bytes = backlog - nbytes if backlog - nbytes > 1 else 0.0
        if flow.waiting_bytes:
            flow.busy_us += STEP_US
            return
        used_us = min(nbytes / self._network.bandwidth_of(direction), STEP_US) if nbytes else 0.0
        flow.busy_us += used_us
        if is_blocked:
            flow.busy_us += STEP_US - used_us
            flow.limited_us += STEP_US - used_us
            flow.waiting_bytes = 1.0

    def _backlog(self, stripe: int, tree: FluidTree, edge: Edge) -> tuple[float, bool]:
        """Return an edge's sendable bytes, and whether the receiver's window limits them."""
        is_sum, direction = edge
        sender, receiver = direction
        sent = self._sent_bytes[stripe]
        if is_sum:
            summed = min(sent[True, (child, receiver)] for child in tree.children[receiver])
            available = self._available_up(stripe, tree, sender)
            limit = min(available, summed + self._slot_bytes)
            return max(limit - sent[True, direction], 0.0), available > limit + 1
        return max(self._result_bytes_at(stripe, tree, sender) - sent[False, direction], 0.0), False

    def _available_up(self, stripe: int, tree: FluidTree, node: int) -> float:
        children = tree.children[node]
        if children:
            return min(self._sent_bytes[stripe][True, (child, node)] for child in children)
        return min(tree.nbytes, self._result_bytes_at(stripe, tree, node) + self._window_bytes)

    def _result_bytes_at(self, stripe: int, tree: FluidTree, node: int) -> float:
        parent = (tree.down or tree.parents)[node]
        if parent != node:
            return self._sent_bytes[stripe][False, (parent, node)]
        return self._available_up(stripe, tree, node)
