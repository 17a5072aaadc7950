"""Candidate generation: greedy trees, striped trees and baselines, simplest first.

A child costs download bandwidth in the reduce phase and upload bandwidth in the broadcast, so
asymmetric links can favor a separate tree for each. Large clusters omit the ring and the sharded
star, because N stripes over N nodes need N squared connections.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents, bottleneck_ns_per_mib
from greedw_p2p.plan.trees.baselines import BASELINES
from greedw_p2p.plan.trees.growth import grow_from, highest_cap_root
from greedw_p2p.plan.trees.rings import SHARDS_MAX
from greedw_p2p.plan.trees.stripes import even_stripes, separate_trees, striped_trees
from greedw_p2p.plan.trees.tree import build_tree, caps_within, optimal_degrees
from greedw_p2p.plan.view import Stripe

TREE_COUNTS: Final = 2, 4, 8
"""Numbers of striped trees to try."""

FLAT_LOAD_FACTORS: Final = 1, 2, 4, 1 << 20
"""Hub load limits for flat trees, as multiples of the greedy tree's bottleneck. Flat trees suit
small messages; the last value yields a star."""

SEPARATE_PERCENT: Final = 5
"""Minimum reduction of the busiest node's load, in percent, for trying separate reduce and
broadcast trees. They need twice as many connections."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A named set of stripes that the planner may choose."""

    name: str
    stripes: tuple[Stripe, ...]


def greedy_candidates(network: Network) -> Iterator[Candidate]:
    """Yield single trees: first the one with the lowest node load, then flatter ones."""
    seen: list[tuple[Parents, Parents]] = []
    for name, up, down in _single_trees(network):
        if (up, down) not in seen:
            seen.append((up, down))
            yield Candidate(name, even_stripes([(up, down)]))


def _single_trees(network: Network) -> Iterator[tuple[str, Parents, Parents]]:
    tree = build_tree(network)
    yield "tree", tree, tree
    if len(network) <= 2:
        return
    floor = bound_ns_per_mib(network)
    if network.cuts.count > 1:
        found = striped_trees(network, network.cost, 1, load_floor=floor)
        for other in found or ():
            yield "tree of sites", other, other
    if _is_asymmetric(network):
        for up, down in separate_trees(network, 1, load_floor=floor) or ():
            yield "trees up and down", up, down
    load = bottleneck_ns_per_mib(tree, network)
    for times in FLAT_LOAD_FACTORS:
        caps = caps_within(network.cost, load * times)
        flat = grow_from(network, caps, highest_cap_root(network, caps))
        if flat is not None:
            yield "flat tree", flat, flat


def striped_candidates(network: Network, count: int) -> Iterator[Candidate]:
    """Yield ``count`` striped trees, and separate up and down trees if those may help."""
    floor = bound_ns_per_mib(network)
    trees = striped_trees(network, network.cost, count, load_floor=floor)
    if trees is not None and not (network.has_unreachable_pairs and len(set(trees)) == 1):
        # If one node must be the hub, all trees are identical and striping gains nothing.
        yield Candidate(f"{count} trees", even_stripes([(tree, tree) for tree in trees]))
    if _is_asymmetric(network):
        pairs = separate_trees(network, count, load_floor=floor)
        if pairs is not None and not (network.has_unreachable_pairs and len(set(pairs)) == 1):
            yield Candidate(f"{count} trees up and down", even_stripes(pairs))


def baseline_candidate(network: Network, style: PlanStyle) -> Candidate | None:
    """Return the baseline of a style; None if it needs an unreachable pair."""
    stripes = BASELINES[style](network)
    return None if uses_unreachable_pairs(stripes, network) else Candidate(style.value, stripes)


def uses_unreachable_pairs(stripes: Iterable[Stripe], network: Network) -> bool:
    """Return whether any tree has an edge between two nodes that cannot connect."""
    return network.has_unreachable_pairs and any(
        network.unreachable[node, parent]
        for stripe in stripes
        for tree in (stripe.up, stripe.down)
        for node, parent in enumerate(tree.parents)
    )


def baseline_floor_ns_per_mib(network: Network, style: PlanStyle) -> int:
    """Return a lower bound for a baseline in ns per MiB: the load on its busiest node."""
    worst, ends = max(network.cost), len(network) - 1
    match style:
        case PlanStyle.STAR:
            return max(worst, ends * min(network.cost))
        case PlanStyle.RING:
            shards = min(len(network), SHARDS_MAX)
            return worst * 2 * (shards - 1) // shards
        case PlanStyle.SHARDED_STAR if len(network.open_nodes) == len(network) <= SHARDS_MAX:
            return worst * 2 * ends // len(network)
        case _:
            return worst


def _is_asymmetric(network: Network) -> bool:
    """Return whether separate up and down trees would clearly relieve the busiest node."""
    if network.upload == network.download:
        return False
    same_tree_load = _min_bottleneck(network.cost)
    separate_load = max(_min_bottleneck(network.upload), _min_bottleneck(network.download))
    return (same_tree_load - separate_load) * 100 > SEPARATE_PERCENT * same_tree_load


def _min_bottleneck(costs: tuple[int, ...]) -> int:
    return max(end * cost for end, cost in zip(optimal_degrees(costs), costs, strict=True))
