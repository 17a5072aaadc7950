"""The order in which a node tries peers as sources of a transfer."""

from greedw_p2p.cluster.node.peers.reachability import nearest_first
from greedw_p2p.ids import Incarnation, MemberId, NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.table import LinkTable

ME = NodeId("f" * 32)


def _order(*measured: tuple[int, int] | None) -> list[int]:
    """Return the order of peers, each given as (latency, cost) or as None if unmeasured."""
    peers = [MemberId(NodeId(f"{n:032x}"), Incarnation(1)) for n in range(len(measured))]
    cells = [
        LinkCell(ME, peer.node, Incarnation(1), 1, latency=known[0], cost=known[1])
        for peer, known in zip(peers, measured, strict=True)
        if known is not None
    ]
    links = LinkTable(cells)
    assert nearest_first(links, ME, reversed(peers)) == nearest_first(links, ME, peers)
    return [peers.index(peer) for peer in nearest_first(links, ME, peers)]


def test_peers_are_ordered_by_cost_then_latency() -> None:
    assert _order((9, 40), (20, 10), (5, 10), (1, 41)) == [2, 1, 0, 3]


def test_peers_without_cost_follow_the_others_in_latency_order() -> None:
    unknown = CODE_UNKNOWN
    assert _order((82, unknown), (74, unknown), (64, unknown), (90, 50)) == [3, 2, 1, 0]


def test_unmeasured_peers_come_last_in_id_order() -> None:
    unknown = CODE_UNKNOWN
    assert _order(None, (unknown, unknown), (99, unknown), None) == [2, 0, 1, 3]
