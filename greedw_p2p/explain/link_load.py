"""What stripes put on each part of the network, and what limits them. For people who ask."""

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
from greedw_p2p.view import Stripe


class NetworkPart(StrEnum):
    """A kind of part of the network that can limit a plan."""

    UPLINK = "uplink"
    DOWNLINK = "downlink"
    PAIR = "pair"
    CUT = "cut"


@dataclass(frozen=True, slots=True, order=True)
class Strain:
    """A part of the network, and how long a plan keeps it busy.

    ``one`` and ``other`` are the ranks of sender and receiver of a pair, the numbers of two sites
    that a cut lies between, and both the node of an uplink or a downlink. ``busy_ns`` is the time
    per MiB of the buffer, ``cost_ns`` what each MiB that crosses costs; so many do for one of the
    buffer: ``parts`` of ``total``.
    """

    busy_ns: int
    part: NetworkPart
    one: int
    other: int
    cost_ns: int
    parts: int
    total: int


@dataclass(frozen=True, slots=True)
class Hop:
    """What one node sends to another, by rank: ``parts`` of the stripes' total weight.

    ``stripes`` are the numbers of those that go this way.
    """

    sender: int
    receiver: int
    parts: int
    stripes: tuple[int, ...]


def strains_of(stripes: Sequence[Stripe], network: Network) -> tuple[Strain, ...]:
    """Return every part of the network that the stripes use, the busiest first."""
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
    strains = [
        Strain(cost * parts // loads.total, part, one, other, cost, parts, loads.total)
        for part, one, other, cost, parts in used
        if parts and cost
    ]
    return tuple(sorted(strains, key=lambda strain: (-strain.busy_ns, strain)))


def is_deep(predicted_ns: int, strain: Strain, nbytes: int) -> bool:
    """Tell whether a plan takes over twice as long as it keeps its busiest part busy."""
    return predicted_ns > 2 * (strain.busy_ns * nbytes // MIB)


def hops_of(stripes: Sequence[Stripe]) -> tuple[Hop, ...]:
    """Return what each node sends to which others, sorted by sender and receiver."""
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
    """What no plan can do without."""

    NODE = "node"
    """The slowest node must send and receive all of it once."""

    CUT = "cut"
    """It must go from some sites to the others and back."""

    FORWARDING = "forwarding"
    """What nodes cannot send each other must pass through those that all can connect with."""

    TOGETHER = "together"
    """All nodes together must send and receive it 2 (N - 1) times."""


def bound_by(network: Network) -> BoundBy:
    """Return what the bound comes from."""
    bound = bound_ns_per_mib(network)
    if bound <= max(network.cost):
        return BoundBy.NODE
    if bound == max(forwarding_ns_per_mib(network, c) for c in (network.upload, network.download)):
        return BoundBy.FORWARDING
    return BoundBy.CUT if bound == crossing_ns_per_mib(network.cuts) else BoundBy.TOGETHER
