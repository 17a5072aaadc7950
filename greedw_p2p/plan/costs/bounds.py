"""Lower bounds on the time of an all-reduce, for any plan."""

from collections.abc import Iterable, Sequence
from typing import Final

from greedw_p2p.plan.costs.cuts import Cuts
from greedw_p2p.plan.costs.network import Network

SPLIT_SITES_MAX: Final = 6
"""Maximum number of sites for which all bipartitions are checked (31 for 6 sites). Their number
grows exponentially, so with more sites only the bipartitions that split off one site are
checked."""

_BANDWIDTH_SCALE: Final = 1 << 62
"""Fixed-point scale of bandwidths: this value is 1 MiB per ns. It is large enough to resolve the
slowest link."""


def bound_ns_per_mib(network: Network) -> int:
    """Return a lower bound on the all-reduce time among these nodes, in ns per MiB.

    The bound is the maximum over four constraints. The slowest node must send and receive the
    gradient once. All nodes together must send and receive it 2 (N - 1) times. Open nodes, which
    can connect to every other node, must relay for nodes that cannot connect to each other. The
    gradient must cross every bipartition of the sites in both directions, at the summed bandwidth
    of the cuts between the two sides.
    """
    count = len(network)
    if count < 2:
        return 0
    transfers = 2 * (count - 1)
    return max(
        *network.cost,
        transfers * _BANDWIDTH_SCALE // sum(_BANDWIDTH_SCALE // cost for cost in network.upload),
        transfers * _BANDWIDTH_SCALE // sum(_BANDWIDTH_SCALE // cost for cost in network.download),
        forwarding_ns_per_mib(network, network.upload),
        forwarding_ns_per_mib(network, network.download),
        crossing_ns_per_mib(network.cuts),
    )


def forwarding_ns_per_mib(network: Network, costs: Sequence[int]) -> int:
    """Return the relay bound of the open nodes in ns per MiB; 0 if all or none are open.

    The other nodes form groups that cannot connect to each other. Each group sends the whole
    gradient to the open nodes once and receives the whole result from them.
    """
    if not network.has_unreachable_pairs or not network.open_nodes:
        return 0
    relayed_load = network.relayed_groups * _BANDWIDTH_SCALE
    return relayed_load // sum(_BANDWIDTH_SCALE // costs[node] for node in network.open_nodes)


def crossing_ns_per_mib(cuts: Cuts) -> int:
    """Return the ns per MiB across the slowest bipartition of sites; 0 if none is slow."""
    if cuts.count < 2:
        return 0
    all_sites = (1 << cuts.count) - 1
    site_masks: Iterable[int] = range(1, all_sites, 2)
    if cuts.count > SPLIT_SITES_MAX:
        site_masks = [1 << site for site in range(cuts.count)]
    return max(
        max(
            _outbound_ns_per_mib(cuts, site_mask), _outbound_ns_per_mib(cuts, all_sites ^ site_mask)
        )
        for site_mask in site_masks
    )


def _outbound_ns_per_mib(cuts: Cuts, site_mask: int) -> int:
    """Return the combined ns per MiB of the cuts leaving ``site_mask``, a bit mask of sites."""
    bandwidth = 0
    for source in range(cuts.count):
        for target in range(cuts.count):
            if site_mask >> source & 1 and not site_mask >> target & 1:
                if not cuts.costs[source][target]:
                    return 0
                bandwidth += _BANDWIDTH_SCALE // cuts.costs[source][target]
    return _BANDWIDTH_SCALE // bandwidth
