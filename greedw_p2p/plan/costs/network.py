"""The planner's network model: node capacities, latencies, slow pairs and cuts.

The model is derived from the view's link cells. A cost is an inverse bandwidth, in ns per MiB. An
unreachable pair has no link: for example, two machines behind NAT cannot dial each other and must
relay through a machine that both can dial.

A node's cost comes from its reported total bandwidth, or from its fastest link if it has reported
none or only a lower bound. A node without any measurement counts as fast as the fastest node.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, TypeAlias, cast

import numpy as np

from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, COST_CODE_MAX, LATENCY_CODE_MAX, LinkCell, Source
from greedw_p2p.links.scale import (
    COST_NS_PER_MIB_FASTEST,
    LATENCY_CODE_DEFAULT,
    cost_ns_per_mib,
    latency_us,
)
from greedw_p2p.plan.costs.cuts import NO_PAIRS, Cuts, Mask, Matrix, Pairs, components, find_cuts
from greedw_p2p.plan.view import View

HOP_US: Final = 50
"""Overhead of a hop on top of its latency, in microseconds: a wake-up, an addition and a send. It
makes tree depth count even when latencies are short."""

FAST_NS_PER_MIB: Final = 3 * COST_NS_PER_MIB_FASTEST // 2
"""Cost threshold (2.7 Gbit/s): if every node is at least this fast, the CPU is the bottleneck
rather than the links."""

CPU_NS_PER_MIB: Final = COST_NS_PER_MIB_FASTEST * 9 // 16
"""Upload and download cost of a CPU-bound node: 0.9 GB/s in each direction, measured with four
nodes on two cores. All such nodes count as equal, because their differences are host load and
noise."""

_COSTS: Final = np.array([cost_ns_per_mib(code) for code in range(COST_CODE_MAX + 1)])
_LATENCIES: Final = np.array([latency_us(code) for code in range(LATENCY_CODE_MAX + 1)])

_UNKNOWN: Final = 1 << 62
"""Sentinel above every real cost: the initial value when taking a minimum."""

Rows: TypeAlias = Sequence[Sequence[int]]
"""A matrix as nested lists, which is three times faster than NumPy for scalar reads."""


@dataclass(frozen=True, eq=False)
class Network:
    """Integer link costs among a set of nodes, indexed by position in id order.

    ``upload`` and ``download`` are the costs of a node's total outgoing and incoming traffic, in ns
    per MiB. ``cost`` is the higher of the two, for trees that carry the same load in both
    directions. ``hop_us`` is the symmetric round-trip time of a hop. ``slow_pair`` is a pair's own
    cost in ns per MiB if that clearly exceeds both endpoints' costs, else 0; it is symmetric and
    holds the slower direction. ``cuts`` identifies the slow pairs that share a link between two
    sites.

    ``unreachable`` is the symmetric mask of pairs that cannot connect. The remaining pairs always
    connect all nodes, so a spanning tree exists. If the measurements allow no spanning tree,
    ``groups`` lists the two or more connected components and no pair is marked unreachable;
    participant selection then determines at run time which nodes take part in a round.
    """

    nodes: tuple[NodeId, ...]
    upload: tuple[int, ...]
    download: tuple[int, ...]
    cost: tuple[int, ...]
    hop_us: Matrix
    slow_pair: Matrix
    cuts: Cuts
    unreachable: Mask
    groups: tuple[tuple[int, ...], ...]

    @classmethod
    def of(
        cls, nodes: Iterable[NodeId], links: Iterable[LinkCell], link_updated_at: Sequence[int] = ()
    ) -> "Network":
        """Derive the costs among ``nodes`` from measurements.

        Args:
            nodes: the nodes, in any order.
            links: the link measurements, in any order.
            link_updated_at: for each link, the entry that set its cost; if empty, all links are
                equally recent.
        """
        ranked = tuple(sorted(nodes))
        measured = _LinkArrays(ranked, tuple(links), link_updated_at)
        upload, download = measured.capacities()
        pairs = measured.pairs
        if max(*upload, *download, int(pairs.ns_per_mib.max(initial=0))) <= FAST_NS_PER_MIB:
            upload = download = (CPU_NS_PER_MIB,) * len(ranked)
            pairs = NO_PAIRS
        slow_pair, cuts = find_cuts(pairs, upload, download)
        unreachable, groups = measured.unreachable()
        return cls(
            ranked,
            upload,
            download,
            tuple(map(max, upload, download)),
            measured.hop_us(),
            slow_pair,
            cuts,
            unreachable,
            groups,
        )

    def __len__(self) -> int:
        return len(self.nodes)

    @property
    def is_cpu_bound(self) -> bool:
        """Whether the CPU, not a link, is the bottleneck at every node."""
        return max(self.cost) <= FAST_NS_PER_MIB and not self.has_slow_pairs

    @cached_property
    def has_slow_pairs(self) -> bool:
        """Whether any pair is clearly slower than both of its endpoints."""
        return bool(self.slow_pair.any())

    @cached_property
    def has_unreachable_pairs(self) -> bool:
        """Whether any pair cannot connect."""
        return bool(self.unreachable.any())

    @cached_property
    def open_nodes(self) -> tuple[int, ...]:
        """The open nodes: those that can connect to every other node."""
        return tuple(np.flatnonzero(~self.unreachable.any(axis=1)).tolist())

    @cached_property
    def relayed_groups(self) -> int:
        """The number of connected components that remain without the open nodes."""
        closed = self.unreachable.any(axis=1)
        return max(components(~self.unreachable[np.ix_(closed, closed)]), default=-1) + 1

    @cached_property
    def eligible_leaders(self) -> tuple[int, ...]:
        """The nodes with the fewest unreachable peers; a leader must reach the participants."""
        unreachable_counts = self.unreachable.sum(axis=1)
        return tuple(np.flatnonzero(unreachable_counts == unreachable_counts.min()).tolist())

    @cached_property
    def hop_rows(self) -> list[list[int]]:
        """``hop_us`` as lists."""
        return cast("list[list[int]]", self.hop_us.tolist())

    @cached_property
    def slow_rows(self) -> list[list[int]]:
        """``slow_pair`` as lists."""
        return cast("list[list[int]]", self.slow_pair.tolist())

    @cached_property
    def total_hop_us(self) -> list[int]:
        """Each node's summed hop time to all others; smallest for central nodes."""
        return cast("list[int]", self.hop_us.sum(axis=1).tolist())


_CACHE_KEY: Final = "network"


def network_of(view: View) -> Network:
    """Return the network of a view's members, cached on the view."""
    found = view.derived.get(_CACHE_KEY)
    if found is None:
        found = view.derived[_CACHE_KEY] = Network.of(
            view.members, view.links, view.link_updated_at
        )
    assert isinstance(found, Network)
    return found


def unreachable_peers(view: View) -> dict[NodeId, frozenset[NodeId]]:
    """Return each member's unreachable peers, as assumed by plans over all members."""
    members, unreachable = view.members, network_of(view).unreachable
    return {
        node: frozenset(members[other] for other in np.flatnonzero(row).tolist())
        for node, row in zip(members, unreachable, strict=True)
    }


def is_unreachable(view: View, one: NodeId, other: NodeId) -> bool:
    """Return whether either node reports that the pair cannot connect."""
    cells = (view.link_of.get(pair) for pair in ((one, other), (other, one)))
    return one != other and any(cell is not None and cell.is_unreachable for cell in cells)


def cache_network(view: View, network: Network) -> None:
    """Cache a view's network on the view, so that ``network_of`` does not derive it again."""
    assert network.nodes == view.members
    view.derived[_CACHE_KEY] = network


class _LinkArrays:
    """The link cells among a set of nodes, as arrays indexed by position."""

    def __init__(
        self,
        ranked: tuple[NodeId, ...],
        links: tuple[LinkCell, ...],
        link_updated_at: Sequence[int],
    ) -> None:
        position = {node: index for index, node in enumerate(ranked)}
        self._count = len(ranked)
        # Build one array per field for speed: there may be 40,000 cells.
        source = np.array([position.get(cell.peer, -1) for cell in links], dtype=np.int64)
        target = np.array([position.get(cell.writer, -1) for cell in links], dtype=np.int64)
        pairs = np.flatnonzero((source >= 0) & (target >= 0) & (source != target))
        source, target = source[pairs], target[pairs]
        is_unreachable = np.array([cell.is_unreachable for cell in links], dtype=np.bool_)[pairs]
        self._unreachable = source[is_unreachable], target[is_unreachable]
        cost = np.array([cell.cost for cell in links], dtype=np.int64)[pairs]
        entry = np.array(link_updated_at or (0,) * len(links), dtype=np.int64)[pairs]
        is_bottleneck = np.array([cell.source is Source.TRAFFIC for cell in links], dtype=np.bool_)[
            pairs
        ]
        known = (cost != CODE_UNKNOWN) & ~is_unreachable
        self.pairs = Pairs(
            source[known], target[known], _COSTS[cost[known]], entry[known], is_bottleneck[known]
        )
        latency = np.array([cell.latency for cell in links], dtype=np.int64)[pairs]
        self._latencies = source, target, latency
        self._node_cells = [
            (position[cell.writer], cell)
            for cell in links
            if cell.writer == cell.peer and cell.writer in position
        ]

    def capacities(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return each node's upload cost and download cost, in ns per MiB."""
        best_sent = np.full(self._count, _UNKNOWN)
        best_received = np.full(self._count, _UNKNOWN)
        np.minimum.at(best_sent, self.pairs.source, self.pairs.ns_per_mib)
        np.minimum.at(best_received, self.pairs.target, self.pairs.ns_per_mib)
        sent = [(node, cell.sent_cost, cell.sent_source) for node, cell in self._node_cells]
        received = [(node, cell.cost, cell.source) for node, cell in self._node_cells]
        upload = _node_costs(sent, best_sent.tolist())
        download = _node_costs(received, best_received.tolist())
        return upload, download

    def unreachable(self) -> tuple[Mask, tuple[tuple[int, ...], ...]]:
        """Return the mask of unreachable pairs and the connected components."""
        unreachable: Mask = np.zeros((self._count, self._count), dtype=np.bool_)
        one_group = (tuple(range(self._count)),)
        source, target = self._unreachable
        unreachable[source, target] = unreachable[target, source] = True
        if not unreachable.any():
            return unreachable, one_group
        group_of = np.array(components(~unreachable))
        if not group_of.any():
            return unreachable, one_group
        groups = [np.flatnonzero(group_of == group) for group in range(int(group_of.max()) + 1)]
        return np.zeros_like(unreachable), tuple(tuple(group.tolist()) for group in groups)

    def hop_us(self) -> Matrix:
        """Return each hop's round-trip time; an unmeasured link gets the lowest known latency."""
        source, target, latency = self._latencies
        known = latency != CODE_UNKNOWN
        reported = _LATENCIES[latency[known]]
        default = reported.min(initial=_UNKNOWN)
        if default == _UNKNOWN:
            default = latency_us(LATENCY_CODE_DEFAULT)
        one_way = np.full((self._count, self._count), default, dtype=np.int64)
        one_way[source[known], target[known]] = reported
        hop: Matrix = one_way + one_way.T + HOP_US
        np.fill_diagonal(hop, 0)
        return hop


def _node_costs(
    reports: Iterable[tuple[int, int, Source]], best_pairs: list[int]
) -> tuple[int, ...]:
    """Return each node's self-reported cost, else its best pair's cost, else a default.

    An ``AT_LEAST`` report means that the bottleneck was elsewhere, so a faster pair of that node
    overrides it. A node without measurements gets the cost of the best known node. It is therefore
    tried, but not preferred: the lowest possible cost would make it the hub of a slow network
    before it has been measured.
    """
    costs = list(best_pairs)
    for node, code, source in reports:
        if code != CODE_UNKNOWN:
            reported = cost_ns_per_mib(code)
            costs[node] = min(reported, costs[node]) if source is Source.AT_LEAST else reported
    default = min(costs)
    if default == _UNKNOWN:
        default = COST_NS_PER_MIB_FASTEST
    return tuple(default if cost == _UNKNOWN else cost for cost in costs)
