"""Chains, and the ring all-reduce expressed as stripes: one ring cut at several nodes.

The stripe rooted at node s is reduced along the chain from the successor of s around to s, and
broadcast along the chain from s around to its predecessor. Every node therefore has one incoming
and one outgoing stream. In each stripe, the root and its predecessor send once instead of twice,
and the root and its successor receive once. Cutting a ring with an even number of nodes at every
other node saves each node one send and one receive, which is as effective as cutting at every node
with twice the stripes: every node carries 2 (N - 1) / N times the gradient, the optimum. A ring
with an odd number of nodes reaches the optimum only if it is cut at every node.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents, centre_of, rerooted
from greedw_p2p.plan.trees.growth import FORBIDDEN_US, SLOW_PAIR_PENALTY_US, UNREACHABLE_PENALTY_US
from greedw_p2p.plan.trees.stripes import even_stripes
from greedw_p2p.plan.view import Stripe

SHARDS_MAX: Final = 32
"""Maximum number of stripes of a ring or sharded star, because each stripe needs a connection at
every node."""

ALTERNATE_CUT_NODES_MIN: Final = 6
"""Minimum number of nodes for cutting a ring at every other node. Smaller rings are cut at every
node, because a stripe with half of the gradient leaves idle gaps at the nodes that forward it."""


def nearest_neighbor_order(network: Network) -> list[int]:
    """Return the nodes in nearest-neighbor order, avoiding slow pairs if possible.

    The order starts at position 0, and ties go to the lower position.
    """
    steps = network.hop_us + np.where(network.slow_pair > 0, SLOW_PAIR_PENALTY_US, 0)
    steps += np.where(network.unreachable, UNREACHABLE_PENALTY_US, 0)
    visited = np.zeros(len(network), dtype=np.int64)
    order = [0]
    for _ in range(len(network) - 1):
        visited[order[-1]] = FORBIDDEN_US
        order.append(int((steps[order[-1]] + visited).argmin()))
    return order


def ring_stripes(network: Network) -> tuple[Stripe, ...]:
    """Return the stripes of the ring over the nodes in nearest-neighbor order."""
    return _ring_over(nearest_neighbor_order(network))


def rotate_ring(stripes: Sequence[Stripe], root: int) -> tuple[Stripe, ...] | None:
    """Rotate a ring so that its first stripe is rooted at ``root``; None if not a ring."""
    parents = stripes[0].down.parents
    below = {parent: node for node, parent in enumerate(parents) if node != parent}
    order = [node for node, parent in enumerate(parents) if node == parent]
    while order[-1] in below and len(order) < len(parents):
        order.append(below[order[-1]])
    if len(order) < len(parents) or frozenset(_ring_over(order)) != frozenset(stripes):
        return None
    position = order.index(root)
    return _ring_over([*order[position:], *order[:position]])


def chain_stripes(network: Network) -> tuple[Stripe, ...]:
    """Return one chain over the nodes in nearest-neighbor order, rooted at its center."""
    chain = _chain_through(nearest_neighbor_order(network))
    rooted = rerooted(chain, centre_of(chain, network.hop_rows))
    return even_stripes([(rooted, rooted)])


def shard_positions(count: int) -> Sequence[int]:
    """Return evenly spread positions among ``count`` nodes, one for each stripe's root."""
    shards = min(count, SHARDS_MAX)
    return [shard * count // shards for shard in range(shards)]


def _ring_over(order: Sequence[int]) -> tuple[Stripe, ...]:
    """Return the ring's stripes; the first is rooted at the first node."""
    trees: list[tuple[Parents, Parents]] = []
    for position in _cuts_of_ring(len(order)):
        rotated = [*order[position:], *order[:position]]
        # Reduce from the root's successor around to the root; broadcast on to its predecessor.
        trees.append(
            (_chain_through([rotated[0], *reversed(rotated[1:])]), _chain_through(rotated))
        )
    return even_stripes(trees)


def _cuts_of_ring(count: int) -> Sequence[int]:
    """Return the positions at which to cut a ring, loading the nodes as evenly as possible."""
    if count % 2 == 0 and ALTERNATE_CUT_NODES_MIN <= count <= 2 * SHARDS_MAX:
        return range(0, count, 2)
    return shard_positions(count)


def _chain_through(order: Sequence[int]) -> Parents:
    """Return the chain through ``order``, rooted at its first node."""
    parents = [order[0]] * len(order)
    for node, parent in zip(order[1:], order, strict=False):
        parents[node] = parent
    return tuple(parents)
