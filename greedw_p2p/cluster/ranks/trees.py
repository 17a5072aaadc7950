"""The trees of a generation's sums, which each node derives from the coordinator's links."""

from functools import lru_cache
from typing import Final

from greedw_p2p.cluster.ranks.records import Orders, RankLinks
from greedw_p2p.cluster.ranks.sums import SUM_BYTES_MAX
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.planner import TransferParameters, star_stripes, transfer_parameters_of
from greedw_p2p.plan.stripe_selection import predict, select_for_network
from greedw_p2p.plan.view import Workload

_GAIN_PERCENT: Final = 25
"""New trees must save this much, because they change the rounding of the sums."""


def trees_for(orders: Orders, nbytes: int) -> TransferParameters:
    """Return the trees of a sum. All sizes up to the same power of two share them."""
    return _trees(orders.nodes, orders.placement[0], orders.links, 1 << (nbytes - 1).bit_length())


def are_clearly_faster(links: RankLinks, orders: Orders) -> bool:
    """Return whether newer measurements lead to much better trees for large sums."""
    current = trees_for(orders, SUM_BYTES_MAX).stripes
    current_ns = predict(current, _network(orders.nodes, links), Workload(SUM_BYTES_MAX))
    best_ns = _trees(orders.nodes, orders.placement[0], links, SUM_BYTES_MAX).predicted_ns
    return 100 * best_ns < (100 - _GAIN_PERCENT) * current_ns


@lru_cache(32)
def _trees(
    nodes: tuple[NodeId, ...], origin: NodeId, links: RankLinks, nbytes: int
) -> TransferParameters:
    network = _network(nodes, links)
    if links.is_star:
        stripes = star_stripes(network, nodes.index(origin))
    else:
        stripes = select_for_network(network, Workload(nbytes), ())
    return transfer_parameters_of(stripes, network, nbytes)


def _network(nodes: tuple[NodeId, ...], links: RankLinks) -> Network:
    return Network.of(nodes, [cell for cell, _ in links.cells], [at for _, at in links.cells])
