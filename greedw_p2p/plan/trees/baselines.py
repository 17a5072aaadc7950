"""Baseline topologies: star, sharded star, ring, chain and minimum spanning tree.

Baselines use the same transport as all other plans, so they can be compared directly. The ring and
the chain order the nodes by latency (``rings.py``). A baseline may contain an unreachable pair, in
which case the caller discards it.
"""

from collections.abc import Callable, Mapping
from typing import Final

import numpy as np

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents, centre_of, rerooted
from greedw_p2p.plan.trees.growth import FORBIDDEN_US, UNREACHABLE_PENALTY_US
from greedw_p2p.plan.trees.rings import chain_stripes, ring_stripes, shard_positions
from greedw_p2p.plan.trees.stripes import even_stripes
from greedw_p2p.plan.view import Stripe


def star_stripes(network: Network) -> tuple[Stripe, ...]:
    """Return a star around the node with the best links, like a parameter server."""
    total_hop_us = network.total_hop_us
    hubs = network.open_nodes or range(len(network))
    hub = min(hubs, key=lambda node: (network.cost[node], total_hop_us[node], node))
    star = _star(len(network), hub)
    return even_stripes([(star, star)])


def sharded_star_stripes(network: Network) -> tuple[Stripe, ...]:
    """Return one star per open node, up to ``SHARDS_MAX``, each for a gradient shard."""
    hubs = network.open_nodes or range(len(network))
    stars = [_star(len(network), hubs[place]) for place in shard_positions(len(hubs))]
    return even_stripes([(star, star) for star in stars])


def mst_stripes(network: Network) -> tuple[Stripe, ...]:
    """Return the minimum spanning tree by latency, ignoring the nodes' bandwidth.

    Source: R. C. Prim, BSTJ 36 (1957).
    """
    steps = network.hop_us + np.where(network.unreachable, UNREACHABLE_PENALTY_US, 0)
    nearest = steps[0].copy()
    parents = np.zeros_like(nearest)
    nearest[0] = FORBIDDEN_US
    for _ in range(len(network) - 1):
        node = int(nearest.argmin())
        nearest[node] = FORBIDDEN_US
        hop = steps[node]
        nearer = (nearest < FORBIDDEN_US) & (hop < nearest)
        nearest[nearer] = hop[nearer]
        parents[nearer] = node
    tree: Parents = tuple(parents.tolist())
    tree = rerooted(tree, centre_of(tree, network.hop_rows))
    return even_stripes([(tree, tree)])


def _star(count: int, hub: int) -> Parents:
    return (hub,) * count


SHARDED: Final = PlanStyle.SHARDED_STAR, PlanStyle.RING
"""Styles with up to one stripe per node. The automatic style skips them above ``SHARDS_MAX`` nodes,
where each node would have thousands of connections; they can still be requested explicitly."""

BASELINES: Final[Mapping[PlanStyle, Callable[[Network], tuple[Stripe, ...]]]] = {
    PlanStyle.STAR: star_stripes,
    PlanStyle.SHARDED_STAR: sharded_star_stripes,
    PlanStyle.RING: ring_stripes,
    PlanStyle.CHAIN: chain_stripes,
    PlanStyle.MST: mst_stripes,
}
"""The builder function of each baseline style."""
