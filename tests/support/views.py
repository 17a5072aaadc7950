"""Builders of views for synthetic networks, from the bandwidths of their nodes and links."""

from collections.abc import Mapping, Sequence
from typing import Final

from greedw_p2p.ids import EntryIndex, Incarnation, NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell, Source
from greedw_p2p.links.scale import code_of_cost, code_of_latency
from greedw_p2p.plan.stripe_selection import select_stripes
from greedw_p2p.plan.view import View, Workload

NBYTES: Final = 6_650_000
"""Size of a medium gradient, in bytes."""


def node_id(number: int) -> NodeId:
    """Return the node id for an index. The ids sort in the order of the indices."""
    return NodeId(f"{number:032x}")


def code_of_mbit(mbit: float) -> int:
    """Return the link cost code for a bandwidth in Mbit/s."""
    return code_of_cost(round(MIB * 8000 / mbit))


def node_cell(number: int, up: float, down: float, source: Source = Source.TRAFFIC) -> LinkCell:
    """Return a node's report of its own total uplink and downlink bandwidth, in Mbit/s."""
    node = node_id(number)
    costs = code_of_mbit(down), code_of_mbit(up)
    return LinkCell(node, node, Incarnation(1), 1, CODE_UNKNOWN, *costs, source, source)


def pair_cell(
    writer: int, peer: int, mbit: float, *, latency: int = 100, source: Source = Source.PROBE
) -> LinkCell:
    """Return a node's measurement of the link from a peer.

    ``mbit`` is the bandwidth in Mbit/s, and ``latency`` the one-way latency in microseconds.
    """
    ids = node_id(writer), node_id(peer)
    code = code_of_latency(latency)
    return LinkCell(*ids, Incarnation(1), 1, code, code_of_mbit(mbit), source=source)


def view_of(
    bandwidths: Sequence[tuple[float, float]],
    *,
    pairs: Mapping[tuple[int, int], float] | None = None,
    traffic: Workload = Workload(NBYTES),  # noqa: B008 - frozen
    with_node_cells: bool = True,
) -> View:
    """Return a planned view of nodes with the given (uplink, downlink) bandwidths in Mbit/s.

    ``pairs`` gives the bandwidth of slow (sender, receiver) pairs. All other pairs are limited only
    by their two ends. If ``with_node_cells`` is false, no node has reported the total bandwidth of
    its links.
    """
    count = len(bandwidths)
    slow = pairs or {}
    cells = [
        pair_cell(
            receiver,
            sender,
            min(bandwidths[sender][0], bandwidths[receiver][1], slow.get((sender, receiver), 1e9)),
        )
        for sender in range(count)
        for receiver in range(count)
        if sender != receiver
    ]
    if with_node_cells:
        cells += [node_cell(number, *bandwidth) for number, bandwidth in enumerate(bandwidths)]
    links = tuple(sorted(cells))
    members = tuple(node_id(number) for number in range(count))
    updated_at = (EntryIndex(1),) * len(links)
    stripes = select_stripes(members, links, traffic, (), link_updated_at=updated_at)
    return View(
        entry=EntryIndex(9),
        members=members,
        links=links,
        link_updated_at=updated_at,
        speeds=(),
        share_speeds=(),
        next_share_speeds=(),
        workload=traffic,
        stripes=stripes,
    )
