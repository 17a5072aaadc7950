"""Construction of the single greedy tree.

This is the greedy tree over link costs of GreedW (Wang et al., 2024).

The objective is lexicographic: (1) the bottleneck, which is the maximum of degree x cost over all
nodes and of the cost of each slow pair in use; (2) the number of slow pairs in use, since they may
share one link; (3) the latency from the center to the furthest node; (4) node ids. Unreachable
pairs are never used.

If only node capacities matter, every node starts with degree 1, and the remaining N - 2 edge
endpoints go one at a time to the node with the lowest (degree + 1) x cost. This is the D'Hondt
highest-averages method, and it is optimal. With slow or unreachable pairs, a tree is grown under a
bottleneck budget as in Prim's algorithm (BSTJ 36, 1957), and bisection finds the lowest budget. If
the grown tree misses the proven lower bound on a small network, an exact search finds the optimum
(``exact.py``).

Hubs are limited to half of the bottleneck's load if the degrees allow it, because a deeper tree
with idle hubs measured faster than a flat tree with saturated hubs.
"""

from collections.abc import Sequence
from heapq import heapify, heapreplace
from typing import Final

import numpy as np

from greedw_p2p.plan.costs.bounds import forwarding_ns_per_mib
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents, bottleneck_ns_per_mib, centre_of, rerooted
from greedw_p2p.plan.trees.exact import EXACT_NODES_MAX, best_tree, is_feasible
from greedw_p2p.plan.trees.growth import grow, grow_any
from greedw_p2p.plan.trees.repair import repair_tree


def build_tree(network: Network) -> Parents:
    """Return the greedy tree over all nodes of the network, rooted at its latency center."""
    count = len(network)
    if count <= 2:
        return (0,) * count
    ends = optimal_degrees(network.cost)
    forwarded = forwarding_ns_per_mib(network, network.cost)
    bound = max(_load(network.cost, ends), spanning_bottleneck(network), forwarded)
    budget, fallback = _min_budget(network, bound)
    hub_load = max(
        (e * cost for e, cost in zip(ends, network.cost, strict=True) if e > 1), default=0
    )
    tree = _tree_within(network, budget, max(hub_load, budget // 2)) or fallback
    assert tree is not None, "growth or the exact search must find a tree within the budget"
    return rerooted(tree, centre_of(tree, network.hop_rows))


def optimal_degrees(costs: Sequence[int]) -> list[int]:
    """Return the tree degrees that minimize max(degree x cost); ties go to the lower position."""
    degree = [1] * len(costs)
    heap = [(2 * cost, index) for index, cost in enumerate(costs)]
    heapify(heap)
    for _ in range(len(costs) - 2):
        load, index = heap[0]
        degree[index] += 1
        heapreplace(heap, (load + costs[index], index))
    return degree


def spanning_bottleneck(network: Network) -> int:
    """Return the slow-pair cost that no spanning tree can avoid; 0 if there is none.

    This is the heaviest edge of a minimum spanning tree over the slow pairs' costs.
    """
    if not network.has_slow_pairs:
        return 0
    slow = np.where(network.unreachable, _INFINITE_COST, network.slow_pair)
    reach = slow[0].copy()
    inside = np.zeros(len(network), dtype=np.bool_)
    inside[0] = True
    worst = 0
    for _ in range(len(network) - 1):
        node = int(np.where(inside, _INFINITE_COST, reach).argmin())
        worst = max(worst, int(reach[node]))
        inside[node] = True
        reach = np.minimum(reach, slow[node])
    return worst


_INFINITE_COST: Final = 1 << 62
"""Sentinel above every real cost, for unreachable pairs and for nodes already in the tree."""


def caps_within(costs: Sequence[int], load: int) -> list[int]:
    """Return each node's maximum degree under ``load`` ns per MiB; always at least 1."""
    return [max(load // cost, 1) for cost in costs]


def _load(costs: Sequence[int], degree: Sequence[int]) -> int:
    return max(ends * cost for ends, cost in zip(degree, costs, strict=True))


def _min_budget(network: Network, bound: int) -> tuple[int, Parents | None]:
    """Return the lowest bottleneck for which a tree is found, and the tree if one was grown.

    ``bound`` is a proven lower bound, which is nearly always reached.
    """
    if not network.has_slow_pairs and not network.has_unreachable_pairs:
        return bound, None
    tree = _grow_within(network, bound)
    if tree is not None:
        return bound, tree
    if len(network) <= EXACT_NODES_MAX:
        return _min_budget_exact(network, bound), None
    low = high = bound
    while tree is None:
        low, high = high, 2 * high
        tree = _grow_within(network, high)
    # Published costs have a dead band of 6 %, so searching more finely than 3 % gains almost
    # nothing.
    while high - low > max(high // 32, 1):
        middle = (low + high) // 2
        better = _grow_within(network, middle)
        if better is None:
            low = middle
        else:
            tree, high = better, middle
    return bottleneck_ns_per_mib(tree, network), tree


def _min_budget_exact(network: Network, bound: int) -> int:
    """Return the lowest bottleneck of any tree, by bisection over all possible values."""
    loads = {ends * cost for cost in network.cost for ends in range(1, len(network))}
    values = loads | {int(cost) for cost in network.slow_pair.flat}
    candidates = sorted(value for value in values if value >= bound)
    low, high = 0, len(candidates) - 1
    while low < high:
        middle = (low + high) // 2
        budget = candidates[middle]
        if is_feasible(network, caps_within(network.cost, budget), budget):
            high = middle
        else:
            low = middle + 1
    return candidates[low]


def _grow_within(network: Network, budget: int) -> Parents | None:
    return grow_any(network, caps_within(network.cost, budget), budget)


def _tree_within(network: Network, budget: int, hub_load: int) -> Parents | None:
    """Return a good tree within the budget, with hubs limited to ``hub_load`` if possible."""
    for load in (hub_load, budget):
        caps = caps_within(network.cost, load)
        if len(network) <= EXACT_NODES_MAX:
            tree = best_tree(network, caps, budget)
        else:
            tree = grow(network, caps, budget)
            if tree is not None:
                tree = repair_tree(tree, network, caps, budget)
        if tree is not None:
            return tree
    return None
