"""Striped trees: several trees that each carry a fraction of the gradient.

Each tree has 2 (N - 1) edge endpoints ("ends"), and a node's degree is its number of ends. The ends
of all trees are assigned one at a time to the node whose load would be lowest with one more (the
D'Hondt highest-averages method). For K trees, this keeps the maximum load within a factor of 1 +
1/K of the lower bound. Each tree is then grown as shallow as possible with the ends that the
earlier trees left unused, so a hub in one tree tends to be a leaf in the others.

With several sites, each tree crosses each cut that it needs exactly once. Ends are assigned per
site, and each stripe picks its cuts according to the load that they already carry.
"""

from collections.abc import Sequence
from heapq import heapify, heapreplace
from typing import Final

from greedw_p2p.plan.costs.cuts import Cuts
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents, degrees, rerooted, total_eccentricities
from greedw_p2p.plan.trees.growth import JoinedSites, grow_from, highest_cap_root
from greedw_p2p.plan.view import Stripe, Tree

HUB_LOAD_PERCENT: Final = 50
"""Limit on a hub's load, in percent of the bottleneck's load, when the bottleneck is elsewhere.
Deeper trees with idle hubs measured faster than flat trees with saturated hubs."""


def even_stripes(trees: Sequence[tuple[Parents, Parents]]) -> tuple[Stripe, ...]:
    """Return one stripe of equal weight for each (reduce tree, broadcast tree) pair."""
    stripes: list[Stripe] = []
    for up, down in trees:
        tree = Tree(up)
        stripes.append(Stripe(1, tree, tree if down == up else Tree(down)))
    return tuple(stripes)


def striped_trees(
    network: Network, costs: Sequence[int], count: int, *, load_floor: int = 0
) -> tuple[Parents, ...] | None:
    """Return ``count`` trees that share the load, or None if growth fails.

    Args:
        network: the link costs.
        costs: each node's cost per tree edge, in ns per MiB.
        count: the number of trees, at least 1.
        load_floor: a lower bound on the all-reduce in ns per MiB. To get flatter trees, a node may
            exceed its assigned degree while its load stays within ``HUB_LOAD_PERCENT`` of this
            bound.
    """
    joined_sites = _joined_sites(network, count)
    ends = allocate_degrees(costs, network.cuts, count, joined_sites)
    worst = max(load_floor, max(end * cost for end, cost in zip(ends, costs, strict=True)) // count)
    caps = [
        max(end, worst * count * HUB_LOAD_PERCENT // 100 // cost)
        for end, cost in zip(ends, costs, strict=True)
    ]
    trees: list[Parents] = []
    for left, sites in zip(range(count - 1, -1, -1), joined_sites, strict=True):
        # Reserve one edge at every node for each remaining tree.
        tree_caps = [max(cap - left, 1) for cap in caps]
        tree = grow_from(
            network, tree_caps, highest_cap_root(network, tree_caps), joined_sites=sites
        )
        if tree is None:
            return None
        trees.append(tree)
        caps = [cap - degree for cap, degree in zip(caps, degrees(tree), strict=True)]
    return tuple(trees)


def separate_trees(
    network: Network, count: int, *, load_floor: int = 0
) -> tuple[tuple[Parents, Parents], ...] | None:
    """Return ``count`` pairs of separately built reduce and broadcast trees, or None.

    The two trees of a pair have the same root. A child costs its parent a download in the reduce
    tree and an upload in the broadcast tree. On asymmetric links, a good parent in one tree is
    therefore a poor parent in the other.
    """
    ups = striped_trees(network, network.download, count, load_floor=load_floor)
    downs = striped_trees(network, network.upload, count, load_floor=load_floor)
    if ups is None or downs is None:
        return None
    return tuple(_with_common_root(up, down, network) for up, down in zip(ups, downs, strict=True))


def _with_common_root(up: Parents, down: Parents, network: Network) -> tuple[Parents, Parents]:
    depth = total_eccentricities(up, down, network.hop_rows)
    root = depth.index(min(depth))
    return rerooted(up, root), rerooted(down, root)


def allocate_degrees(
    costs: Sequence[int], cuts: Cuts, count: int, joined_sites: Sequence[JoinedSites]
) -> list[int]:
    """Return each node's total degree over all trees; ties go to the lower position.

    Args:
        costs: each node's cost per tree edge, in ns per MiB.
        cuts: the sites; each gets the ends of its internal edges and of the edges across its cuts.
        count: the number of trees.
        joined_sites: for each tree, the pairs of sites that it connects.
    """
    crossing = [0] * cuts.count
    for pairs in joined_sites:
        for one, other in pairs:
            crossing[one] += 1
            crossing[other] += 1
    ends = [0] * len(costs)
    for members, extra in zip(cuts.members, crossing, strict=True):
        for node in members:
            ends[node] = count
        spare = count * (len(members) - 2) + extra
        if len(members) == 1:
            ends[members[0]] = extra
            continue
        heap = [((count + 1) * costs[node], node) for node in members]
        heapify(heap)
        for _ in range(spare):
            load, node = heap[0]
            ends[node] += 1
            heapreplace(heap, (load + costs[node], node))
    return ends


def _joined_sites(network: Network, count: int) -> list[list[tuple[int, int]]]:
    """Return, for each tree, the pairs of sites to connect: a spanning tree of the sites.

    As in Kruskal's algorithm, the cut with the lowest resulting load comes first, counting the load
    of the earlier trees. Ties go to the less used cut, then to the lower latency.
    """
    cuts = network.cuts
    uses_by_cut: dict[tuple[int, int], int] = {
        (one, other): 0 for one in range(cuts.count) for other in range(one + 1, cuts.count)
    }
    hops = {(one, other): _min_hop_us(network, one, other) for one, other in uses_by_cut}
    trees: list[list[tuple[int, int]]] = []
    for _ in range(count):
        component_of = list(range(cuts.count))
        tree: list[tuple[int, int]] = []
        ranked = sorted(
            (cuts.worst_direction(*pair) * (uses + 1), uses, hops[pair], pair)
            for pair, uses in uses_by_cut.items()
        )
        for _, _, _, (one, other) in ranked:
            if component_of[one] != component_of[other]:
                merged, kept = component_of[other], component_of[one]
                component_of = [kept if number == merged else number for number in component_of]
                tree.append((one, other))
                uses_by_cut[one, other] += 1
        trees.append(tree)
    return trees


def _min_hop_us(network: Network, one: int, other: int) -> int:
    hop, members = network.hop_rows, network.cuts.members
    return min(hop[a][b] for a in members[one] for b in members[other])
