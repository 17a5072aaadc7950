"""The cost of the parameter broadcast between devices whose optimizers round differently.

After a data-parallel round, each participant whose optimizer rounds differently from the leader's
fetches the float32 parameters from the leader. It cannot compute before they arrive, so the
transfer overlaps with nothing.

For P bytes and K receivers, it takes one round trip plus P x max(K / the leader's upload, 1 / the
lowest download, the receivers in one site / their cut). Deferred repair divides this by the mean
number of rounds per repair. Signatures are published after a member's first entry, so the mode of a
job's first entry ignores the broadcast. Single-node mode and local SGD need none.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.view import RoundingSignatures, Signature


def rounding_signatures_of(
    signatures: Mapping[NodeId, int], members: Collection[NodeId], parameter_bytes: int
) -> RoundingSignatures | None:
    """Return the record of the members' signatures, or None if all known signatures are equal."""
    known = tuple(Signature(n, signatures[n]) for n in sorted(signatures) if n in members)
    are_unlike = len({signature.value for signature in known}) > 1
    return RoundingSignatures(parameter_bytes, known) if are_unlike else None


def broadcast_ns(
    network: Network, leader: NodeId, rounding_signatures: RoundingSignatures | None
) -> int:
    """Return the time until the nodes that round differently have the leader's parameters.

    The receivers share the leader's uplink, and the receivers in one site share the links from the
    leader's site. A node with an unknown signature is assumed to round like the others.
    """
    signatures = {} if rounding_signatures is None else rounding_signatures.by_node()
    if rounding_signatures is None or leader not in signatures:
        return 0
    own, root = signatures[leader], network.nodes.index(leader)
    receivers = [r for r, node in enumerate(network.nodes) if signatures.get(node, own) != own]
    if not receivers:
        return 0
    site_of = network.cuts.site_of
    per_site = Counter(site_of[position] for position in receivers)
    ns_per_mib = max(
        len(receivers) * network.upload[root],
        *(
            max(network.download[position], network.slow_rows[root][position])
            for position in receivers
        ),
        *(count * network.cuts.costs[site_of[root]][site] for site, count in per_site.items()),
    )
    round_trip_us = max(network.hop_rows[root][position] for position in receivers)
    return ns_per_mib * rounding_signatures.parameter_bytes // MIB + 1_000 * round_trip_us
