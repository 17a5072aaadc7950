"""Active sets: the members that take part in data-parallel rounds, and their round time.

The other members are on standby. They take part in no round, and fetch the state periodically and
at the end of the job. ``plan.standby`` chooses among the candidates of ``plan.set_search``.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar, cast

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.broadcast import broadcast_ns
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.overlap import overlap_ns
from greedw_p2p.plan.prediction import min_predicted_ns
from greedw_p2p.plan.shares.allocation import round_shares
from greedw_p2p.plan.stripe_selection import predict, select_for_network
from greedw_p2p.plan.view import ActiveMembers, Speed, Stripe, View, Workload

CACHED_CELLS_MAX: Final = 50_000
"""Limit on sets x members^2 in each cache of subsets, which bounds its memory."""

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

    def cached_for(
        self, nodes: tuple[NodeId, ...], name: str, key: object, derive: Callable[[], _T]
    ) -> _T:
        """Return ``cached`` for one of many sets of nodes."""
        known = self.cached(name, key, dict[tuple[NodeId, ...], _T])
        if nodes not in known:
            if len(known) * len(nodes) ** 2 > CACHED_CELLS_MAX:
                known.clear()
            known[nodes] = derive()
        return known[nodes]

    def among(self, nodes: tuple[NodeId, ...]) -> Network:
        """Return the network of an active set."""
        return self.cached_for(
            nodes, "networks", None, lambda: Network.of(nodes, self.cells, self.updated_at)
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
            exchange_ns = predict(stripes, network, workload) + _consensus_ns(network)
        leader = stripes[0].up.root_of(network.nodes)
        return cls(
            network,
            stripes,
            exchange_ns,
            broadcast_ns(network, leader, workload.rounding_signatures) // workload.repair_interval,
        )

    @classmethod
    def of(cls, nodes: tuple[NodeId, ...], links: Links, workload: Workload) -> "ActiveSet":
        """Return the active set of sorted nodes, after a full search for stripes."""

        def derive() -> ActiveSet:
            network = links.among(nodes)
            return cls.with_stripes(select_for_network(network, workload, ()), network, workload)

        return links.cached_for(nodes, "active sets", workload, derive)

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
        return _planned_ns(self.network, speeds, workload, self.exchange_ns) + self.broadcast_ns

    def round_ns(
        self, speeds: Sequence[Speed], workload: Workload, prediction_error_ns: int | None
    ) -> int:
        """Return the planned time plus the measured prediction error."""
        return self.planned_ns(speeds, workload) + self.bounded_error_ns(prediction_error_ns)

    def bounded_error_ns(self, prediction_error_ns: int | None) -> int:
        """Return the part of a measured prediction error that applies to these members.

        A negative error means that computation and all-reduce overlap, so it is limited to the
        exchange time.
        """
        return max(prediction_error_ns or 0, -self.exchange_ns)


def lower_bound_ns(network: Network, speeds: Sequence[Speed], workload: Workload) -> int:
    """Return a lower bound on the predicted round time of these members, for any stripes."""
    all_reduce_ns = min_predicted_ns(bound_ns_per_mib(network), workload.nbytes)
    repair_ns = min(broadcast_ns(network, n, workload.rounding_signatures) for n in network.nodes)
    round_ns = _planned_ns(network, speeds, workload, all_reduce_ns + _consensus_ns(network))
    return round_ns + repair_ns // workload.repair_interval


def is_quorum(config: Config, nodes: Sequence[NodeId]) -> bool:
    """Return whether all of the nodes are members and together form a quorum."""
    members = [config.find(node) for node in nodes]
    return None not in members and config.is_quorum(m.id for m in members if m is not None)


def restricted_view(view: View, active_set: ActiveMembers) -> View:
    """Return the view restricted to some members, with their stripes."""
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


def _planned_ns(
    network: Network, speeds: Sequence[Speed], workload: Workload, exchange_ns: int
) -> int:
    shares = round_shares(network.nodes, speeds, workload, workload.units)
    hidden_ns = overlap_ns(network, workload, shares.timings, shares.micro_batches, exchange_ns)
    return shares.busy_ns + exchange_ns - hidden_ns


def _consensus_ns(network: Network) -> int:
    return CONSENSUS_MESSAGES * 1_000 * int(network.hop_us.max()) // 2
