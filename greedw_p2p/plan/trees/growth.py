"""Degree-constrained tree growth under a cost budget, based on Prim's algorithm.

``caps`` holds each node's maximum degree, and ``budget`` is the highest permitted cost of a slow
pair in ns per MiB. A slot is a node's unused capacity for one more child.
"""

from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias, cast

import numpy as np

from greedw_p2p.plan.compiled_loops import LOOPS
from greedw_p2p.plan.costs.cuts import Matrix
from greedw_p2p.plan.costs.network import Network, Rows
from greedw_p2p.plan.costs.rooted_trees import Parents, count_slow_edges, eccentricities

ATTACHED_NODES_MAX: Final = 100
"""Total number of nodes that ``grow`` attaches over all the roots it tries, so that a plan takes a
few milliseconds. With 10 nodes it tries every root; with more than 50, only one."""

ATTACHED_NODES_MAX_ANY: Final = 64
"""The same limit for ``grow_any``. It is lower because the budget search calls that function
several times."""

EAGER_PARENTS_MAX: Final = 16
"""Maximum number of nodes with free slots for which a new parent is searched eagerly rather than
lazily. It affects only the running time."""

SLOW_PAIR_PENALTY_US: Final = 1 << 44
"""Depth penalty in microseconds for using a slow pair, so that slow pairs are used last. It exceeds
1,000 hops of the highest encodable latency."""

LAST_SLOT_PENALTY_US: Final = 1 << 47
"""Depth penalty in microseconds for taking a site's last free slot while other nodes of the site
are unattached. Those nodes would have to cross the cut again."""

UNREACHABLE_PENALTY_US: Final = 1 << 49
"""Penalty in microseconds for an unreachable pair, in algorithms that must visit every node. Such a
pair is chosen last, but before an already visited node (``FORBIDDEN_US``)."""

FORBIDDEN_US: Final = 1 << 50
"""Sentinel above every penalized depth, in microseconds: marks a pair that must not be used."""

JoinedSites: TypeAlias = Sequence[tuple[int, int]]
"""Pairs of sites that an edge may connect."""


def grow(network: Network, caps: Sequence[int], budget: int) -> Parents | None:
    """Return the best tree grown from several roots, or None if all of them failed.

    The tree respects ``caps`` and uses no pair that is unreachable or slower than ``budget``. Each
    step attaches the node that ends up nearest to the root, avoiding slow pairs if possible; ties
    go to the node with the highest cap. A leaf never takes the last free slot while other nodes are
    unattached. The search is a heuristic, so None does not prove that no tree exists.
    """
    return min(
        _grow_from_roots(network, caps, budget, ATTACHED_NODES_MAX),
        key=lambda tree: (
            count_slow_edges(tree, network),
            min(eccentricities(tree, network.hop_rows)),
        ),
        default=None,
    )


def grow_any(network: Network, caps: Sequence[int], budget: int) -> Parents | None:
    """Return the first tree found, or None; a cheap test of whether a budget suffices."""
    return next(_grow_from_roots(network, caps, budget, ATTACHED_NODES_MAX_ANY), None)


def grow_from(
    network: Network,
    caps: Sequence[int],
    root: int,
    *,
    budget: int = FORBIDDEN_US,
    joined_sites: JoinedSites | None = None,
) -> Parents | None:
    """Return the tree grown from ``root``, or None if growth failed.

    Args:
        network: the link costs.
        caps: each node's maximum degree, at least 1.
        root: the node to start from.
        budget: the highest permitted cost of a slow pair, in ns per MiB.
        joined_sites: the pairs of sites that an edge may connect; None allows all.
    """
    site_of = network.cuts.site_of
    steps = network.hop_us + _penalties(network, budget, joined_sites)
    if (loops := LOOPS.for_nodes(len(network))) is None:
        rows = cast("list[list[int]]", steps.tolist())
        found = attach_all_reference(
            network.hop_rows, rows, caps, site_of, network.cuts.count, root
        )
    else:
        found = loops.attach_all(
            network.hop_us, steps, np.array(caps), np.array(site_of), network.cuts.count, root
        )
    return tuple(found) or None


def highest_cap_root(network: Network, caps: Sequence[int]) -> int:
    """Return the node with the highest degree cap; ties go to the most central node."""
    total_hop_us = network.total_hop_us
    return min(range(len(network)), key=lambda node: (-caps[node], total_hop_us[node], node))


def _penalties(network: Network, budget: int, joined_sites: JoinedSites | None) -> Matrix:
    closed_pairs: Matrix = np.where(network.unreachable, FORBIDDEN_US, 0)
    if not network.has_slow_pairs:
        return closed_pairs
    slow, cuts = network.slow_pair, network.cuts
    penalty: Matrix = np.where(
        slow > budget, FORBIDDEN_US, np.where(slow > 0, SLOW_PAIR_PENALTY_US, 0)
    )
    penalty += closed_pairs
    if joined_sites is not None:
        closed = ~np.eye(cuts.count, dtype=np.bool_)
        for one, other in joined_sites:
            closed[one, other] = closed[other, one] = False
        penalty += np.where(closed[np.ix_(cuts.site_of, cuts.site_of)], FORBIDDEN_US, 0)
    return penalty


def _grow_from_roots(
    network: Network, caps: Sequence[int], budget: int, attached_max: int
) -> Iterator[Parents]:
    for root in _roots(network, caps)[: max(attached_max // len(network), 1)]:
        tree = grow_from(network, caps, root, budget=budget)
        if tree is not None:
            yield tree


def _roots(network: Network, caps: Sequence[int]) -> list[int]:
    """Return the roots to try: the highest cap first, then non-leaf nodes by centrality."""
    total_hop_us = network.total_hop_us
    highest_cap = highest_cap_root(network, caps)
    central = sorted(
        range(len(network)), key=lambda node: (caps[node] < 2, total_hop_us[node], node)
    )
    return [highest_cap, *(node for node in central if node != highest_cap)]


def attach_all_reference(  # noqa: PLR0915 - one loop, which must be compiled as a whole
    hop_us: Rows,
    steps: Rows,
    caps: Sequence[int],
    site_of: Sequence[int],
    sites: int,
    root: int,
) -> list[int]:
    """Grow a tree from one root and return its parents; empty if a node cannot attach.

    This function runs as plain Python for small networks and is the source of the compiled version.
    ``steps`` is the symmetric matrix of hop times plus penalties. For each unattached node, ``key``
    holds its depth under its best parent, and ``parents`` holds that parent (ties go to the lowest
    position). If the parent has since run out of slots, the key is only a lower bound, and a new
    parent is searched only when that bound is low enough for the node to be attached next.
    """
    count = len(caps)
    parents = [root] * count
    if count == 1:
        return parents
    key = [FORBIDDEN_US] * count
    depth = [0] * count
    free_slots = [0] * count
    unattached_of_site = [0] * sites
    slots_of_site = [0] * sites
    for node in range(count):
        unattached_of_site[site_of[node]] += 1
    unattached = [node for node in range(count) if node != root]
    open_parents = [root]
    total_slots, node = caps[root], root
    free_slots[root] = caps[root]
    slots_of_site[site_of[root]] = caps[root]
    unattached_of_site[site_of[root]] -= 1
    while True:
        # Relax the keys of all unattached nodes through the newly attached node.
        if free_slots[node] > 0:
            for other in unattached:
                offer = depth[node] + steps[node][other]
                if offer < key[other] or (offer == key[other] and node < parents[other]):
                    key[other] = offer
                    parents[other] = node
        # Pick the nearest node that does not use up the last free slot. A node whose parent is full
        # competes with its lower bound. If few nodes have free slots, it gets a new parent
        # immediately; otherwise only the winner gets one, and the scan repeats.
        again = True
        while again:
            node, nearest, again = -1, FORBIDDEN_US, False
            for other in unattached:
                if key[other] > nearest or (
                    total_slots + caps[other] - 2 < 1 and len(unattached) > 1
                ):
                    continue
                is_parent_full = free_slots[parents[other]] == 0
                if is_parent_full and len(open_parents) <= EAGER_PARENTS_MAX:
                    key[other] = FORBIDDEN_US
                    for candidate in open_parents:
                        offer = depth[candidate] + steps[other][candidate]
                        if offer < key[other] or (
                            offer == key[other] and candidate < parents[other]
                        ):
                            key[other] = offer
                            parents[other] = candidate
                    is_parent_full = False
                reached, site = key[other], site_of[other]
                if unattached_of_site[site] > 1 and not is_parent_full:
                    left = slots_of_site[site] + caps[other] - 1
                    if site_of[parents[other]] == site:
                        left -= 1
                    if left < 1:
                        reached += LAST_SLOT_PENALTY_US
                if reached < nearest or (
                    node >= 0 and reached == nearest and caps[other] > caps[node]
                ):
                    node, nearest, again = other, reached, is_parent_full
            if again:
                key[node] = FORBIDDEN_US
                for candidate in open_parents:
                    offer = depth[candidate] + steps[node][candidate]
                    if offer < key[node] or (offer == key[node] and candidate < parents[node]):
                        key[node] = offer
                        parents[node] = candidate
        if node < 0:
            return parents[:0]
        unattached.remove(node)
        parent = parents[node]
        depth[node] = depth[parent] + hop_us[parent][node]
        free_slots[parent] -= 1
        free_slots[node] = caps[node] - 1
        total_slots += caps[node] - 2
        slots_of_site[site_of[parent]] -= 1
        slots_of_site[site_of[node]] += free_slots[node]
        unattached_of_site[site_of[node]] -= 1
        if len(unattached) == 0:
            return parents
        if free_slots[parent] == 0:
            open_parents.remove(parent)
        if free_slots[node] > 0:
            open_parents.append(node)
