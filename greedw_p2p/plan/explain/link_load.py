"""The load that a plan puts on each part of the network. Diagnostic only."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.bounds import (
    bound_ns_per_mib,
    crossing_ns_per_mib,
    forwarding_ns_per_mib,
)
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.prediction import loads_of
from greedw_p2p.plan.view import Stripe


class NetworkPart(StrEnum):
    """A kind of network resource that can limit a plan."""

    UPLINK = "uplink"
    DOWNLINK = "downlink"
    PAIR = "pair"
    CUT = "cut"


@dataclass(frozen=True, slots=True, order=True)
class LinkLoad:
    """The load on one network resource under a plan.

    For a pair (the link between two nodes), ``source`` and ``target`` are the sender's and
    receiver's positions; for a cut (the shared link between two sites), the two site numbers; for
    an uplink or downlink, both are the node's position. The resource carries ``parts / total`` of
    the payload at ``cost_ns`` per MiB, so it is busy for ``busy_ns`` per MiB of payload.
    """

    busy_ns: int
    part: NetworkPart
    source: int
    target: int
    cost_ns: int
    parts: int
    total: int


@dataclass(frozen=True, slots=True)
class Hop:
    """The traffic from one position to another; ``parts`` is the stripe weight that it carries.

    ``stripes`` lists the indices of the stripes that use this link direction.
    """

    sender: int
    receiver: int
    parts: int
    stripes: tuple[int, ...]


def link_loads(stripes: Sequence[Stripe], network: Network) -> tuple[LinkLoad, ...]:
    """Return the load on every network resource that the stripes use, busiest first."""
    loads = loads_of(stripes, network)
    costs, slow = network.cuts.costs, network.slow_rows
    used = [
        *((NetworkPart.UPLINK, n, n, network.upload[n], parts) for n, parts in enumerate(loads.up)),
        *(
            (NetworkPart.DOWNLINK, n, n, network.download[n], parts)
            for n, parts in enumerate(loads.down)
        ),
        *(
            (NetworkPart.CUT, one, other, costs[one][other], parts)
            for one, other, parts in loads.cuts
        ),
        *(
            (NetworkPart.PAIR, one, other, slow[one][other], parts)
            for one, other, parts in loads.pairs
        ),
    ]
    result = [
        LinkLoad(cost * parts // loads.total, part, one, other, cost, parts, loads.total)
        for part, one, other, cost, parts in used
        if parts and cost
    ]
    return tuple(sorted(result, key=lambda load: (-load.busy_ns, load)))


def is_deep(predicted_ns: int, load: LinkLoad, nbytes: int) -> bool:
    """Return whether a plan takes over twice the busy time of its busiest resource."""
    return predicted_ns > 2 * (load.busy_ns * nbytes // MIB)


def hops_of(stripes: Sequence[Stripe]) -> tuple[Hop, ...]:
    """Return the traffic on each link direction, sorted by sender and receiver."""
    used: dict[tuple[int, int], dict[int, int]] = {}
    for number, stripe in enumerate(stripes):
        for pair in _transfers(stripe):
            by_stripe = used.setdefault(pair, {})
            by_stripe[number] = by_stripe.get(number, 0) + stripe.weight
    return tuple(
        Hop(*pair, sum(used[pair].values()), tuple(sorted(used[pair]))) for pair in sorted(used)
    )


def _transfers(stripe: Stripe) -> tuple[tuple[int, int], ...]:
    ups = [(node, parent) for node, parent in enumerate(stripe.up.parents) if node != parent]
    downs = [(parent, node) for node, parent in enumerate(stripe.down.parents) if node != parent]
    return (*ups, *downs)


class BoundBy(StrEnum):
    """The constraint that determines the lower bound on all-reduce time."""

    NODE = "node"
    """The slowest node must send and receive the whole payload once."""

    CUT = "cut"
    """The payload must cross a cut between sites in both directions."""

    FORWARDING = "forwarding"
    """Traffic between unreachable pairs must be relayed by nodes that all nodes can reach."""

    TOGETHER = "together"
    """The nodes must send and receive the payload 2 (N - 1) times in total."""


def bound_by(network: Network) -> BoundBy:
    """Return the constraint that determines the network's lower bound."""
    bound = bound_ns_per_mib(network)
    if bound <= max(network.cost):
        return BoundBy.NODE
    if bound == max(forwarding_ns_per_mib(network, c) for c in (network.upload, network.download)):
        return BoundBy.FORWARDING
    return BoundBy.CUT if bound == crossing_ns_per_mib(network.cuts) else BoundBy.TOGETHER
