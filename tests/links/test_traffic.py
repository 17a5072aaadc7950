"""Nodes that measure a fluid network while all-reduces run over it find out what it can do."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.jobs.spec import PlanStyle
from greedw_p2p.links.flows import SERIES_WINDOWS, WINDOW_US, FlowWindow, Window
from greedw_p2p.testing.fluid_network import FluidNetwork, FluidTree
from greedw_p2p.testing.views import view_of
from greedw_p2p.view import Traffic

from .traffic_bed import MBIT, NODES, Bed

MIDDLING = 6_650_000

BINARY = (0, 0, 0, 1, 1, 2, 2, 3)
"""Nodes 0 to 3 are hubs of three, three, three and two edges."""

SITES = (0, 0, 0, 1, 0, 4, 4, 5)
"""Two sites, 0 to 3 and 4 to 7, joined by the edge between 0 and 4."""


def _network(mbits: Sequence[float]) -> FluidNetwork:
    rates = [mbit * MBIT for mbit in mbits]
    return FluidNetwork(list(rates), list(rates))


def _probed(network: FluidNetwork) -> Bed:
    bed = Bed(network)
    bed.probe_all()
    return bed


# -- a network that stays as it is -----------------------------------------------------------------


@pytest.mark.parametrize(("carried", "believed"), [(900, 900), (20, 100)])
def test_short_attempts_raise_what_probes_have_found_and_never_lower_it(
    carried: int, believed: int
) -> None:
    bed = _probed(_network([100] * 3))
    nbytes = int(carried * MBIT * WINDOW_US)
    window = Window(WINDOW_US, (FlowWindow(NODES[1], nbytes, nbytes, 0),))
    bed.saw_series(0, [window] * SERIES_WINDOWS)
    found = [rate / MBIT for rate in (bed.up(0), bed.down(0), bed.pair(1, 0), bed.pair(2, 0))]
    assert found == pytest.approx([believed] * 3 + [100], rel=0.05)


@pytest.mark.parametrize("mbit", [50, 200, 900])
def test_links_are_measured_whose_ends_knew_their_limits_of_rounds_before(mbit: int) -> None:
    bed = Bed(_network([mbit] * 4))
    bed.is_probing = False  # as if node 3 joined later
    for _ in range(4):
        bed.all_reduce(MIDDLING * mbit // 200, [(0, 0, 0)])
    bed.is_probing = True
    bed.idle(12_000_000)
    found = [bed.pair(*way) / MBIT for n in range(3) for way in ((3, n), (n, 3))]
    assert found == pytest.approx([mbit] * 6, rel=0.1)
    assert not any(node.has_provisional_links() for node in bed.nodes)


@st.composite
def _trees(draw: st.DrawFn, count: int) -> tuple[int, ...]:
    parents = [0, *(draw(st.integers(0, n - 1)) for n in range(1, count))]
    order = draw(st.permutations(range(count)))
    return tuple(order[parents[order.index(n)]] for n in range(count))


@pytest.mark.slow
@settings(max_examples=12, deadline=None)
@given(st.data())
def test_whatever_the_trees_no_capacity_that_probes_found_is_lowered(data: st.DataObject) -> None:
    count = data.draw(st.integers(3, 7))
    rates = [data.draw(st.sampled_from((50, 75, 100, 200, 400))) for _ in range(count)]
    bed = _probed(_network(rates))
    best = [min(rates[n], max(rates[:n] + rates[n + 1 :])) for n in range(count)]
    for _ in range(2):
        trees = [data.draw(_trees(count)) for _ in range(data.draw(st.sampled_from((1, 1, 2, 4))))]
        bed.all_reduce(3_000_000, trees)
        bed.idle(300_000)
    for node in range(count):
        for found in (bed.up(node), bed.down(node)):
            assert 0.93 * best[node] * MBIT <= found <= 1.05 * rates[node] * MBIT


def test_sender_to_two_full_receivers_is_not_taken_for_the_limit() -> None:
    bed = _probed(_network([50, 50, 100, 75, 50, 50]))
    for _ in range(3):
        # Node 3 sends 25 Mbit/s to node 0 and 37.5 to node 2, which is all that they have left.
        bed.all_reduce(3_000_000, [(0, 0, 1, 2, 1, 2), (0, 2, 4, 0, 5, 0)])
        assert bed.up(3) >= 0.93 * 75 * MBIT


def test_what_the_network_held_back_is_found_by_traffic_alone() -> None:
    bed = Bed(_network([50, *[200] * 7]))
    bed.is_probing = False
    for _ in range(3):
        bed.all_reduce(MIDDLING, [(1, 1, 1, 1, 2, 2, 3, 3)])
    # The slow node both ways, and node 2's downlink, on which two leaves begin at once.
    for found, mbit in ((bed.up(0), 50), (bed.down(0), 50), (bed.down(2), 200)):
        assert found == pytest.approx(mbit * MBIT, rel=0.05)
    # All the rest are lower bounds, and never more than what is true.
    for node in range(1, 8):
        assert bed.up(node) <= 1.03 * 200 * MBIT
        assert bed.down(node) <= 1.03 * 200 * MBIT


def test_double_stars_of_equal_nodes_show_every_uplink_and_downlink() -> None:
    bed = Bed(_network([100] * 4))
    bed.is_probing = False
    stars = [tuple(root for _ in range(4)) for root in range(4)]
    for _ in range(3):
        bed.all_reduce(MIDDLING, stars)
    for node in range(4):
        assert bed.up(node) == pytest.approx(100 * MBIT, rel=0.1)
        assert bed.down(node) == pytest.approx(100 * MBIT, rel=0.1)


def test_noise_of_eight_percent_seldom_changes_what_is_published() -> None:
    bed = Bed(_network([*[200] * 4, 100, 100, 50, 50]))
    bed.jitter(0.08)
    bed.probe_all()
    bed.all_reduce(MIDDLING, [BINARY])
    before = bed.versions()
    for _ in range(10):
        bed.all_reduce(MIDDLING, [BINARY])
    assert sum(bed.versions()) - sum(before) <= 4


# -- a network that changes ------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["up", "down"])
def test_a_leaf_that_became_slow_and_comes_back_is_seen_within_two_rounds_each(way: str) -> None:
    bed = _probed(_network([200] * 8))
    leaf = 7
    for mbit in (20, 200):
        (bed.network.up if way == "up" else bed.network.down)[leaf] = mbit * MBIT
        for _ in range(2):
            bed.all_reduce(MIDDLING, [BINARY])
        bed.idle(300_000)
        for node in range(8):
            up, down = (mbit if (node, of) == (leaf, way) else 200 for of in ("up", "down"))
            assert bed.up(node) == pytest.approx(up * MBIT, rel=0.1)
            assert bed.down(node) == pytest.approx(down * MBIT, rel=0.1)
        for other in range(7):
            assert bed.pair(leaf, other) > 150 * MBIT, "the node is slow, not its links"
            assert bed.pair(other, leaf) > 150 * MBIT, "the node is slow, not its links"


def test_a_hub_that_became_slow_is_told_from_its_neighbours_within_two_rounds() -> None:
    bed = _probed(_network([200] * 8))
    bed.network.up[3] = bed.network.down[3] = 20 * MBIT
    for _ in range(2):
        bed.all_reduce(MIDDLING, [BINARY])
    assert bed.down(3) == pytest.approx(20 * MBIT, rel=0.1)
    for other in (0, 1, 2, 4, 5, 6, 7):
        assert bed.up(other) == pytest.approx(200 * MBIT, rel=0.1)
        assert bed.down(other) == pytest.approx(200 * MBIT, rel=0.1)
    # With a plan in which it is a leaf, its uplink is seen, too.
    for _ in range(2):
        bed.all_reduce(MIDDLING, [(0, 0, 0, 0, 1, 2, 2, 4)])
    assert bed.up(3) == pytest.approx(20 * MBIT, rel=0.1)


def _ring(count: int) -> list[FluidTree]:
    stripes = view_of([(200, 200)] * count, traffic=Traffic(MIDDLING, PlanStyle.RING)).stripes
    part = MIDDLING / len(stripes)
    return [FluidTree(part, stripe.up.parents, stripe.down.parents) for stripe in stripes]


@pytest.mark.slow
@pytest.mark.parametrize("ways", [("up", "down"), ("up",), ("down",)])
def test_a_node_of_a_ring_that_became_slow_is_told_from_its_links_in_the_next_round(
    ways: tuple[str, ...],
) -> None:
    bed = _probed(_network([200] * 8))
    bed.run(_ring(8))
    rates = {"up": bed.network.up, "down": bed.network.down}
    for mbit in (20, 200):
        for way in ways:
            rates[way][3] = mbit * MBIT
        bed.run(_ring(8))
        bed.idle(300_000)  # which the next round takes at least
        for node in range(8):
            for way, found in (("up", bed.up(node)), ("down", bed.down(node))):
                expected = mbit if node == 3 and way in ways else 200
                assert found == pytest.approx(expected * MBIT, rel=0.1)


def test_a_link_of_a_ring_that_became_slow_is_not_put_down_to_its_ends() -> None:
    network = _network([200] * 8)
    bed = _probed(network)
    bed.run(_ring(8))
    ((sender, receiver),) = {
        (parent, node) for node, parent in enumerate(_ring(8)[0].down) if node == 4
    }
    network.pairs[sender, receiver] = 20 * MBIT
    for _ in range(2):
        bed.run(_ring(8))
        bed.idle(300_000)
        assert bed.pair(sender, receiver) == pytest.approx(20 * MBIT, rel=0.1)
        for node in range(8):
            assert bed.up(node) == pytest.approx(200 * MBIT, rel=0.1)
            assert bed.down(node) == pytest.approx(200 * MBIT, rel=0.1)


def test_a_cut_that_was_halved_is_seen_on_the_pair_that_crosses_it_and_on_no_node() -> None:
    network = _network([200] * 8)
    bed = _probed(network)
    for mbit in (60, 30, 60):
        network.cuts = [(frozenset(range(4)), mbit * MBIT)]
        for _ in range(2):
            bed.all_reduce(MIDDLING, [SITES])
        bed.idle(300_000)
        # What comes back is no more than what went up, so that way is never full.
        assert bed.pair(4, 0) == pytest.approx(mbit * MBIT, rel=0.1)
        for node in range(8):
            assert bed.up(node) == pytest.approx(200 * MBIT, rel=0.1)
            assert bed.down(node) == pytest.approx(200 * MBIT, rel=0.1)


def test_a_wrong_blame_is_mended_by_a_probe_by_another_way() -> None:
    # Two flows cross to one node: nobody can tell by them that it is not the node that is slow.
    network = _network([200] * 5)
    bed = _probed(network)
    network.cuts = [(frozenset((0, 1)), 40 * MBIT)]
    tree = (2, 2, 2, 2, 3)
    bed.all_reduce(MIDDLING, [tree])
    bed.idle(5_000_000)
    assert bed.down(2) == pytest.approx(200 * MBIT, rel=0.1)
    for _ in range(3):
        bed.all_reduce(MIDDLING, [tree])
    assert bed.down(2) == pytest.approx(200 * MBIT, rel=0.1)
    assert bed.pair(0, 2) + bed.pair(1, 2) == pytest.approx(40 * MBIT, rel=0.15)


def test_many_small_rounds_find_a_slow_node_too() -> None:
    bed = _probed(_network([200] * 8))
    bed.network.up[7] = bed.network.down[7] = 20 * MBIT
    for _ in range(4):
        bed.all_reduce(800_000, [BINARY])
    assert bed.up(7) == pytest.approx(20 * MBIT, rel=0.1)
