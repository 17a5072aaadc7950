"""Active sets: the members that take part in data-parallel rounds, and their round time.

The other members are on standby. They take part in no round, and fetch the state periodically and
at the end of the job. ``plan.standby`` chooses among the candidates.

The candidates are each site, each group with one rounding signature, and all members except the
poorly connected ones. An active set is a quorum of at least two members.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, TypeVar, cast

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.costs.broadcast import broadcast_ns
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.overlap import overlap_ns
from greedw_p2p.plan.shares.allocation import (
    count_micro_batches,
    makespan_ns,
    per_micro_batch,
    split,
    timings_of,
)
from greedw_p2p.plan.stripe_selection import predict, select_for_network
from greedw_p2p.plan.trees.stripes import even_stripes
from greedw_p2p.plan.trees.tree import build_tree
from greedw_p2p.view import ActiveMembers, RoundingSignatures, Speed, Stripe, View, Workload

GAP_PERCENT: Final = 25
"""Members with link costs or latencies within this percentage are put on standby together."""

SEARCH_WORK_MAX: Final = 25_000
"""Upper bound on (candidate sets) * (members)^2, which allows 15 candidates for 40 members."""

CONSENSUS_MESSAGES: Final = 3
"""One-way trips between the end of an all-reduce and the next round: the proposal, the
acknowledgments, and the commit with the next start."""

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Links:
    """The measured links among all members, and the entry at which each cost last changed.

    ``cache`` holds values derived from these costs. ``are_new`` is true if the costs just changed.
    New stripes must then save ``min_gain_ns`` per round.
    """

    cells: tuple[LinkCell, ...]
    updated_at: tuple[EntryIndex, ...]
    cache: dict[str, object]
    are_new: bool = False
    min_gain_ns: int = 0

    def cached(self, name: str, key: object, derive: Callable[[], _T]) -> _T:
        """Return ``derive()``, recomputed only when ``key`` changes.

        ``key`` must contain all inputs of ``derive`` other than the links.
        """
        known = cast("tuple[object, _T] | None", self.cache.get(name))
        if known is None or known[0] != key:
            known = self.cache[name] = key, derive()
        return known[1]

    def among(self, nodes: tuple[NodeId, ...]) -> Network:
        """Return the network of an active set."""
        return self.cached(
            "active set", nodes, lambda: Network.of(nodes, self.cells, self.updated_at)
        )


def links_of(view: View) -> Links:
    """Return the links of a view, with the view's cache."""
    return Links(view.links, view.link_updated_at, view.derived)


@dataclass(frozen=True, slots=True)
class ActiveSet:
    """Members that can train data-parallel, with their stripes and transfer times."""

    network: Network
    stripes: tuple[Stripe, ...]
    exchange_ns: int
    """The time of the all-reduce, and of the consensus on its result."""

    broadcast_ns: int
    """The mean time of the parameter broadcast per round; 0 if no rounding differs."""

    @classmethod
    def with_stripes(
        cls, stripes: tuple[Stripe, ...], network: Network, workload: Workload
    ) -> "ActiveSet":
        """Return the active set of a network that reduces along the given stripes."""
        exchange_ns = 0
        if len(network) > 1:
            consensus_ns = CONSENSUS_MESSAGES * 1_000 * int(network.hop_us.max()) // 2
            exchange_ns = predict(stripes, network, workload) + consensus_ns
        leader = stripes[0].up.root_of(network.nodes)
        return cls(
            network,
            stripes,
            exchange_ns,
            broadcast_ns(network, leader, workload.rounding_signatures) // workload.repair_interval,
        )

    @classmethod
    def from_record(cls, record: ActiveMembers, links: Links, workload: Workload) -> "ActiveSet":
        """Return the active set that a view records, with its stripes revised if links changed."""
        network, stripes = links.among(record.nodes), record.stripes
        if links.are_new:
            stripes = select_for_network(network, workload, stripes, record.root, links.min_gain_ns)
        return cls.with_stripes(stripes, network, workload)

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The members, sorted."""
        return self.network.nodes

    @property
    def transfer_ns(self) -> int:
        """The time per round that depends on the links."""
        return self.exchange_ns + self.broadcast_ns

    def planned_ns(self, speeds: Sequence[Speed], workload: Workload) -> int:
        """Return the predicted round time."""
        timings = timings_of(self.nodes, per_micro_batch(tuple(speeds), workload.micro_batch_size))
        micro_batches = count_micro_batches(workload.units, workload.micro_batch_size)
        shares = split(timings, micro_batches, workload.max_share_percent)
        hidden_ns = overlap_ns(self.network, workload, timings, shares, self.exchange_ns)
        return makespan_ns(timings, shares) + self.exchange_ns - hidden_ns + self.broadcast_ns

    def round_ns(
        self, speeds: Sequence[Speed], workload: Workload, prediction_error_ns: int | None
    ) -> int:
        """Return the planned time plus the measured prediction error.

        A negative error means that computation and all-reduce overlap, so it is limited to the
        exchange time.
        """
        return self.planned_ns(speeds, workload) + max(prediction_error_ns or 0, -self.exchange_ns)

    def with_best_stripes(self, workload: Workload) -> "ActiveSet":
        """Return the same members with the result of a full search for stripes."""
        return self.with_stripes(
            select_for_network(self.network, workload, ()), self.network, workload
        )

    def subsets(self, links: Links, workload: Workload) -> tuple["ActiveSet", ...]:
        """Return proper subsets of the members that may be faster, each estimated with one tree."""

        def derive() -> tuple[ActiveSet, ...]:
            subsets: list[ActiveSet] = []
            like_devices = _like_devices(self.nodes, workload.rounding_signatures)
            candidates = list(dict.fromkeys((*like_devices, *_candidate_positions(self.network))))
            for positions in candidates[: SEARCH_WORK_MAX // len(self.nodes) ** 2]:
                nodes = tuple(self.nodes[position] for position in positions)
                network = Network.of(nodes, links.cells, links.updated_at)
                tree = build_tree(network)
                subsets.append(self.with_stripes(even_stripes([(tree, tree)]), network, workload))
            return tuple(subsets)

        return links.cached("subsets", workload, derive)


def is_quorum(config: Config, nodes: Sequence[NodeId]) -> bool:
    """Return whether all of the nodes are members and together form a quorum."""
    members = [config.find(node) for node in nodes]
    return None not in members and config.is_quorum(m.id for m in members if m is not None)


def active_view(view: View) -> View:
    """Return the view restricted to the active set."""
    active_set = view.active_set
    if active_set is None:
        return view
    active_nodes = frozenset(active_set.nodes)
    links = [
        (cell, entry)
        for cell, entry in zip(view.links, view.link_updated_at, strict=True)
        if cell.writer in active_nodes and cell.peer in active_nodes
    ]
    speeds, share_speeds = (
        tuple(speed for speed in known if speed.node in active_nodes)
        for known in (view.speeds, view.share_speeds)
    )
    return View(
        view.entry,
        active_set.nodes,
        tuple(cell for cell, _ in links),
        tuple(entry for _, entry in links),
        speeds,
        share_speeds,
        (),
        view.workload,
        active_set.stripes,
        view.solo_trainer,
        view.prediction_error_ns,
    )


def _like_devices(
    nodes: Sequence[NodeId], rounding_signatures: RoundingSignatures | None
) -> list[tuple[int, ...]]:
    """Return the positions of each group of at least half the nodes with equal rounding."""
    signatures = {} if rounding_signatures is None else rounding_signatures.by_node()
    groups = (
        tuple(position for position, node in enumerate(nodes) if signatures.get(node) == value)
        for value in sorted(set(signatures.values()))
    )
    return [positions for positions in groups if 2 * len(positions) >= len(nodes)]


def _candidate_positions(network: Network) -> Iterator[tuple[int, ...]]:
    """Yield candidate subsets as tuples of positions.

    A subset omits the members with the slowest links, omits the farthest members, or is a single
    site.
    """
    count = len(network)
    yield from _without_highest(network.cost)
    yield from _without_highest([sorted(row)[count // 2] for row in network.hop_rows])
    if network.cuts.count > 1:
        yield from (tuple(sorted(site)) for site in network.cuts.members if 2 * len(site) >= count)


def _without_highest(values: Sequence[int]) -> list[tuple[int, ...]]:
    """Return the positions below each gap in the sorted values, if they are at least half."""
    order = sorted(range(len(values)), key=lambda position: (values[position], position))
    return [
        tuple(sorted(order[:kept_count]))
        for kept_count, (last, first_dropped) in enumerate(pairwise(order), start=1)
        if 2 * kept_count >= len(order)
        and values[first_dropped] * 100 > values[last] * (100 + GAP_PERCENT)
    ]
