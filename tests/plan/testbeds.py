"""Test networks: link cells as measured on the bandwidth-shaped testbeds.

A shaped link delivers 0.956 of its configured bandwidth (1448 of 1514 bytes), so its endpoints
measure that lower value.
"""

from collections.abc import Sequence

from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.scale import code_of_cost
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents
from greedw_p2p.plan.view import Stripe

SMALL, MEDIUM, LARGE = 800_000, 6_650_000, 100_000_000

SHAPED = {
    "homogeneous8": [200] * 8,
    "one_slow8": [*[200] * 7, 50],
    "hetero8": [400, 400, 200, 200, 100, 100, 50, 50],
    "two_sites8": [400] * 8,
    "spread16": [*[400] * 2, *[300] * 2, *[200] * 4, *[100] * 4, *[75] * 2, *[50] * 2],
}
"""Configured bandwidth of each node, in Mbit/s per direction."""

CUT_MBIT = 60
LATENCY_CODE = 4


def ids(count: int) -> tuple[NodeId, ...]:
    return tuple(NodeId(f"{number:032x}") for number in range(count))


def code_of(mbit: int) -> int:
    """Return the cost code measured on a link that is shaped to ``mbit`` Mbit/s."""
    return code_of_cost(MIB * 8_000_000 // (mbit * 956))


def cells_of(
    up: Sequence[int],
    down: Sequence[int] | None = None,
    *,
    sites: Sequence[int] | None = None,
    cut_mbit: int = CUT_MBIT,
    version: int = 1,
) -> tuple[LinkCell, ...]:
    """Return the measured cells for the given node bandwidths and a cut between sites."""
    down = up if down is None else down
    nodes = ids(len(up))
    cells: list[LinkCell] = []
    for a, source in enumerate(nodes):
        own = code_of(down[a]), code_of(up[a])
        node_fields = (Incarnation(1), version, CODE_UNKNOWN, *own, Source.TRAFFIC, Source.TRAFFIC)
        cells.append(LinkCell(source, source, *node_fields))
        for b, target in enumerate(nodes):
            if a != b:
                rate = min(up[a], down[b])
                if sites is not None and sites[a] != sites[b]:
                    rate = min(rate, cut_mbit)
                pair = (Incarnation(1), version, LATENCY_CODE, code_of(rate), CODE_UNKNOWN)
                cells.append(LinkCell(target, source, *pair, Source.PROBE))
    return tuple(cells)


def bed_cells(name: str, *, cut_mbit: int = CUT_MBIT, version: int = 1) -> tuple[LinkCell, ...]:
    sites = [0] * 4 + [1] * 4 if name == "two_sites8" else None
    return cells_of(SHAPED[name], sites=sites, cut_mbit=cut_mbit, version=version)


def bed(name: str) -> Network:
    """Return the network as measured on a shaped testbed."""
    return Network.of(ids(len(SHAPED[name])), bed_cells(name))


def bound_s(name: str, nbytes: int) -> float:
    """Return the lower bound from the configured bandwidths, as the testbed computes it."""
    rates = SHAPED[name]
    slowest = min(*rates, CUT_MBIT) if name == "two_sites8" else min(rates)
    mbit = nbytes * 8 / 1e6
    return max(mbit / slowest, 2 * (len(rates) - 1) * mbit / sum(rates))


def assert_spans(parents: Parents) -> int:
    """Assert that the tree has one root and spans all nodes, and return the root."""
    (root,) = (node for node, parent in enumerate(parents) if node == parent)
    for start in range(len(parents)):
        node = start
        for _ in parents:
            node = parents[node]
        assert node == root
    return root


def assert_valid_stripes(stripes: Sequence[Stripe], count: int) -> None:
    """Assert that each stripe's up and down trees span all nodes and share a root."""
    assert stripes
    for stripe in stripes:
        assert len(stripe.up.parents) == len(stripe.down.parents) == count
        assert assert_spans(stripe.up.parents) == assert_spans(stripe.down.parents)
        assert stripe.weight >= 1
