"""Who trains together: all members, or fewer where the links of some would only hold them up.

Who rests takes part in no round. It gets the state now and then, and the last one.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from greedw_p2p.config import Config
from greedw_p2p.ids import EntryIndex, NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.alone import expected_ns, gains, sustained, times_alone, together_ns
from greedw_p2p.plan.choice import choose, predict
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.trees.stripes import even_stripes
from greedw_p2p.plan.trees.tree import build_tree
from greedw_p2p.view import Group, Speed, Stripe, Traffic, View

GAP_PERCENT: Final = 25
"""Of nodes that are about as near, or as fast to send to, none rests without the others."""

WORK_MAX: Final = 25_000
"""Nodes squared, for each crew that is looked at: 16 of 40 nodes."""

_FEWER: Final = "fewer"
_GROUP: Final = "network of the group"
"""The names by which these are kept with a view."""


@dataclass(frozen=True, slots=True)
class Crew:
    """Members that could train together, and what an all-reduce among them takes."""

    network: Network
    stripes: tuple[Stripe, ...]
    nbytes: int
    all_reduce_ns: int

    @classmethod
    def along(cls, stripes: tuple[Stripe, ...], network: Network, traffic: Traffic) -> "Crew":
        """Return the crew of a network that sums along these stripes."""
        takes_ns = predict(stripes, network, traffic) if len(network) > 1 else 0
        return cls(network, stripes, traffic.nbytes, takes_ns)

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The members, sorted."""
        return self.network.nodes

    def due_ns(self, speeds: Sequence[Speed], traffic: Traffic) -> int:
        """Return how long a round should take, if nothing of it overlaps."""
        return together_ns(self.nodes, speeds, traffic, self.all_reduce_ns)

    def takes_ns(self, speeds: Sequence[Speed], traffic: Traffic, surplus_ns: int | None) -> int:
        """Return how long a round takes, by what was measured beyond what it should."""
        return expected_ns(self.due_ns(speeds, traffic), self.all_reduce_ns, surplus_ns)


@dataclass(frozen=True, slots=True)
class Links:
    """What was measured between the members, and since when.

    ``kept`` is what follows from that, to derive it once; ``are_new`` tells that costs have just
    changed.
    """

    cells: tuple[LinkCell, ...]
    since: tuple[EntryIndex, ...]
    kept: dict[str, object]
    are_new: bool = False

    def among(self, nodes: tuple[NodeId, ...]) -> Network:
        """Return the network of those of the members that train together, derived once."""
        kept = self.kept.get(_GROUP)
        if not isinstance(kept, Network) or kept.nodes != nodes:
            kept = self.kept[_GROUP] = Network.of(nodes, self.cells, self.since)
        return kept


def links_of(view: View) -> Links:
    """Return the links of a view; what follows from them is kept with it."""
    return Links(view.links, view.since, view.derived)


def crew_of(group: Group, links: Links, traffic: Traffic) -> Crew:
    """Return the crew of a group, along better stripes if links have changed and there are any."""
    network, stripes = links.among(group.nodes), group.stripes
    if links.are_new:
        stripes = choose(network, traffic, stripes, group.root)
    return Crew.along(stripes, network, traffic)


def crew_after(
    before: Crew,
    everybody: Crew,
    links: Links,
    speeds: Sequence[Speed],
    traffic: Traffic,
    surplus_ns: int | None,
    config: Config,
) -> Crew:
    """Return who trains together from now on: those before, unless others are clearly sooner done.

    Args:
        before: who has done so until now.
        everybody: all members.
        links: those among all members.
        speeds: what is known of them.
        traffic: what a round sums, and of how many samples.
        surplus_ns: what rounds took beyond expectation.
        config: the members; those who train must be able to go on without the others.
    """
    now_ns = before.takes_ns(speeds, traffic, surplus_ns)
    others = [] if before is everybody else [everybody]
    # Fewer nodes compute no faster. So where summing takes little, nothing is to be gained.
    if speeds and gains(now_ns - before.all_reduce_ns, now_ns):
        others += [
            crew for crew in _fewer(everybody, links, traffic) if is_quorum(config, crew.nodes)
        ]
    timed = [(crew.takes_ns(speeds, traffic, surplus_ns), crew) for crew in others]
    if not timed:
        return before
    best_ns, best = min(timed, key=lambda option: (option[0], -len(option[1].nodes)))
    if best.nodes == before.nodes or not gains(best_ns, now_ns):
        return before
    if best is everybody:
        return best
    return Crew.along(choose(best.network, traffic, ()), best.network, traffic)


def is_quorum(config: Config, nodes: Sequence[NodeId]) -> bool:
    """Tell whether all of these nodes are members, and can go on without the others."""
    members = [config.find(node) for node in nodes]
    return None not in members and config.is_quorum(m.id for m in members if m is not None)


def view_in_force(view: View) -> View:
    """Return a view of those alone who train together, with what is known of them."""
    group = view.group
    if group is None:
        return view
    there = frozenset(group.nodes)
    links = [
        (cell, entry)
        for cell, entry in zip(view.links, view.since, strict=True)
        if cell.writer in there and cell.peer in there
    ]
    speeds, basis, next_basis = (
        tuple(speed for speed in known if speed.node in there)
        for known in (view.speeds, view.basis, view.next_basis)
    )
    return View(
        view.entry,
        group.nodes,
        tuple(cell for cell, _ in links),
        tuple(entry for _, entry in links),
        speeds,
        basis,
        next_basis,
        view.traffic,
        group.stripes,
        view.alone,
        view.surplus_ns,
    )


@dataclass(frozen=True, slots=True)
class _Fewer:
    """Crews that were looked at for a size."""

    nbytes: int
    crews: tuple[Crew, ...]


def _fewer(everybody: Crew, links: Links, traffic: Traffic) -> tuple[Crew, ...]:
    """Return crews of fewer members that might be sooner done, each along a single tree."""
    kept = links.kept.get(_FEWER)
    if isinstance(kept, _Fewer) and kept.nbytes == traffic.nbytes:
        return kept.crews
    network, found = everybody.network, dict[tuple[int, ...], Crew]()
    for ranks in _who_stays(network):
        if (len(found) + 1) * len(network) ** 2 > WORK_MAX:
            break
        if ranks not in found:
            nodes = tuple(network.nodes[rank] for rank in ranks)
            smaller = Network.of(nodes, links.cells, links.since)
            tree = build_tree(smaller)
            found[ranks] = Crew.along(even_stripes([(tree, tree)]), smaller, traffic)
    crews = tuple(found.values())
    links.kept[_FEWER] = _Fewer(traffic.nbytes, crews)
    return crews


def _who_stays(network: Network) -> Iterator[tuple[int, ...]]:
    """Yield who would be left, by rank: without the slowest, without the furthest, of one site."""
    count = len(network)
    near_us = [sorted(row)[count // 2] for row in network.hop_rows]
    by_rate, by_way = _without_the_last(network.cost), _without_the_last(near_us)
    yield from by_rate
    yield from by_way
    if network.cuts.count > 1:
        for site in network.cuts.members:
            if 2 * len(site) >= count:
                yield tuple(sorted(site))


def _without_the_last(figures: Sequence[int]) -> list[tuple[int, ...]]:
    """Return who is left without those of clearly higher figures: at least half of all."""
    order = sorted(range(len(figures)), key=lambda rank: (figures[rank], rank))
    return [
        tuple(sorted(order[:stay]))
        for stay, (last, first_out) in enumerate(pairwise(order), start=1)
        if 2 * stay >= len(order) and figures[first_out] * 100 > figures[last] * (100 + GAP_PERCENT)
    ]


@dataclass(frozen=True, slots=True)
class Ways:
    """What a round takes each node that trains alone, those who train together, and all members.

    The last two are the same where nobody rests.
    """

    alone_ns: dict[NodeId, int]
    together_ns: int
    everybody_ns: int


def trains_alone(view: View, leader: NodeId) -> bool:
    """Tell whether the node that leads trains by itself.

    Where another one was to do that, and has died, it does if it is sooner than all.
    """
    if view.alone is None:
        return False
    ways = None if view.alone == leader else ways_of(view)
    return ways is None or ways.alone_ns.get(leader, ways.together_ns) < ways.together_ns


def ways_of(view: View, local_units: int = 0) -> Ways | None:
    """Return what a view says of each way to train; None where there is no choice, or no speed.

    With local steps all train together, but a user may want to know how that compares: their rounds
    have ``local_units`` samples.
    """
    traffic, speeds, surplus_ns = view.traffic, view.speeds, view.surplus_ns
    if view.alone is not None:
        speeds = sustained(speeds, view.sustained_percent)
    if local_units:
        traffic = msgspec.structs.replace(traffic, alone_units=local_units)
    if not traffic.units or not speeds:
        return None
    everybody = crew = Crew.along(view.stripes, network_of(view), traffic)
    if view.group is not None:
        crew = crew_of(view.group, links_of(view), traffic)
    return Ways(
        times_alone(view.members, speeds, traffic) if traffic.alone_units else {},
        crew.takes_ns(speeds, traffic, surplus_ns),
        everybody.takes_ns(speeds, traffic, surplus_ns),
    )
