"""Who follows first when one node trains alone, and how long it trains until they do.

A state is chosen as soon as a quorum has it. So it goes to the fastest of them first: the others
would only take a part of the way it comes by. They get it once it is chosen.
"""

from collections.abc import Collection
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.view import View

STRETCH_US: Final = 2_000_000
"""Minimum duration of a solo segment. A segment is trained again if its trainer fails."""

STRETCH_US_MAX: Final = 600_000_000

TRAINING_US_PER_MIB: Final = 50_000
"""A stretch lasts so long for each MiB of the state, however fast the links are. The worker stops
for about a fiftieth of that: it copies and digests the state twice."""

SERVING_US_PER_MIB: Final = 200_000
"""And so much longer for each member that fetches it, which costs the daemon up to a fortieth of
that. With seven of them and stretches of 2 s it took 15 % of a core, often from its own worker."""

CHEAP_US_MAX: Final = 60_000_000
"""No stretch is longer for their sake: all of it is trained again where its node dies."""


def first_followers(
    view: View, config: Config, me: NodeId, among: Collection[NodeId]
) -> tuple[NodeId, ...]:
    """Return who is to have what this node has trained before the others: who fetches it fastest.

    They are as few as make a quorum with this node; all that are ``among`` the ones that can be
    asked, where those do not suffice.
    """
    return _soonest_quorum(network_of(view), config.nodes[0], me, among)[1]


def following_us(view: View, config: Config, me: NodeId, state_bytes: int) -> int:
    """Return when the first followers should have a state: twice what it takes all at once."""
    ns_per_mib, _ = _soonest_quorum(network_of(view), config.nodes[0], me, view.members)
    wanted_us = max(2 * ns_per_mib // 1_000, TRAINING_US_PER_MIB) * state_bytes // MIB
    return min(max(STRETCH_US, wanted_us), STRETCH_US_MAX)


def stretch_us(view: View, config: Config, me: NodeId, state_bytes: int) -> int:
    """Return how long this node trains alone before the others get the state.

    So long that the first followers keep up, and that it costs this node little.
    """
    us_per_mib = TRAINING_US_PER_MIB + SERVING_US_PER_MIB * (len(view.members) - 1)
    cheap_us = min(us_per_mib * state_bytes // MIB, CHEAP_US_MAX)
    return max(following_us(view, config, me, state_bytes), cheap_us)


def state_transfer_costs(network: Network, oldest: NodeId) -> dict[NodeId, int]:
    """Return the nanoseconds that a quorum needs to fetch one MiB of state from each member."""
    members = frozenset(network.nodes)
    return {node: _soonest_quorum(network, oldest, node, members)[0] for node in network.nodes}


def _soonest_quorum(
    network: Network, senior: NodeId, holder: NodeId, among: Collection[NodeId]
) -> tuple[int, tuple[NodeId, ...]]:
    """Return how long it takes until a quorum has a MiB from a node, and who fetches it for that.

    That is a majority, or half of all with the senior member.
    """
    rank = network.nodes.index(holder)
    upload, ends = network.upload[rank], (network.nodes, network.download, network.slow_rows[rank])
    cost = {
        node: max(upload, download, slow)
        for node, download, slow in zip(*ends, strict=True)
        if node != holder and node in among
    }
    nearest = sorted(cost, key=lambda node: (cost[node], node))
    with_senior = sorted(nearest, key=lambda node: node != senior)[: (len(network) - 1) // 2]
    options = [nearest[: len(network) // 2]]
    if senior in (holder, *with_senior):
        options.insert(0, with_senior)
    timed = [(max([len(some) * upload, *(cost[n] for n in some)]), tuple(some)) for some in options]
    return min(timed, key=lambda option: option[0])
