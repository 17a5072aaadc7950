"""Capacity estimation from all-reduce traffic on a fluid network model."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.cluster.node.peers.link_checks import QUIET_TIMEOUT_US, RETRY_AFTER_US
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.links.flows import SERIES_WINDOWS, WINDOW_US, FlowWindow, Window
from greedw_p2p.plan.view import Workload
from tests.support.fluid_network import FluidNetwork, FluidTree
from tests.support.views import view_of

from .traffic_bed import MBIT, NODES, TrafficTestbed

MEDIUM = 6_650_000

BINARY = (0, 0, 0, 1, 1, 2, 2, 3)
"""Nodes 0 to 3 are hubs of three, three, three and two edges."""

SITES = (0, 0, 0, 1, 0, 4, 4, 5)
"""Two sites, 0 to 3 and 4 to 7, joined by the edge between 0 and 4."""


def _network(mbits: Sequence[float]) -> FluidNetwork:
    rates = [mbit * MBIT for mbit in mbits]
    return FluidNetwork(list(rates), list(rates))


def _probed(network: FluidNetwork) -> TrafficTestbed:
    bed = TrafficTestbed(network)
    bed.probe_all()
    return bed


# -- a network that stays as it is -----------------------------------------------------------------


@pytest.mark.parametrize(("carried", "estimated"), [(900, 900), (20, 100)])
def test_short_attempts_can_raise_probed_estimates_but_never_lower_them(
    carried: int, estimated: int
) -> None:
    bed = _probed(_network([100] * 3))
    nbytes = int(carried * MBIT * WINDOW_US)
    window = Window(WINDOW_US, (FlowWindow(NODES[1], nbytes, nbytes, 0),))
    bed.record_series(0, [window] * SERIES_WINDOWS)
    found = [rate / MBIT for rate in (bed.up(0), bed.down(0), bed.pair(1, 0), bed.pair(2, 0))]
    assert found == pytest.approx([estimated] * 3 + [100], rel=0.05)


@pytest.mark.parametrize("mbit", [50, 200, 900])
def test_links_of_a_node_that_joins_a_running_job_are_probed(
    mbit: int,
) -> None:
    bed = TrafficTestbed(_network([mbit] * 4))
    bed.is_probing = False  # as if node 3 joined later
    for _ in range(4):
        bed.all_reduce(MEDIUM * mbit // 200, [(0, 0, 0)])
    bed.is_probing = True
    bed.idle(40_000_000)
    found = [bed.pair(*direction) / MBIT for n in range(3) for direction in ((3, n), (n, 3))]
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
def test_traffic_over_any_trees_never_lowers_a_probed_capacity(data: st.DataObject) -> None:
    count = data.draw(st.integers(3, 7))
    rates = [data.draw(st.sampled_from((50, 75, 100, 200, 400))) for _ in range(count)]
    bed = _probed(_network(rates))
    best = [min(rates[n], max(rates[:n] + rates[n + 1 :])) for n in range(count)]
    for _ in range(2):
        trees = [data.draw(_trees(count)) for _ in range(data.draw(st.sampled_from((1, 1, 2, 4))))]
        bed.all_reduce(3_000_000, trees)
        bed.idle(300_000)
    assert set(bed.checks) <= {"the path is as fast as estimated"}
    for node in range(count):
        for found in (bed.up(node), bed.down(node)):
            assert 0.93 * best[node] * MBIT <= found <= 1.05 * rates[node] * MBIT


def test_sender_to_two_saturated_receivers_is_not_taken_for_the_bottleneck() -> None:
    bed = _probed(_network([50, 50, 100, 75, 50, 50]))
    for _ in range(3):
        # Node 3 sends 25 Mbit/s to node 0 and 37.5 Mbit/s to node 2, which is all of their
        # remaining download capacity.
        bed.all_reduce(3_000_000, [(0, 0, 1, 2, 1, 2), (0, 2, 4, 0, 5, 0)])
        assert bed.up(3) >= 0.93 * 75 * MBIT


def test_traffic_shows_the_bandwidth_of_bottlenecks_without_probes() -> None:
    bed = TrafficTestbed(_network([50, *[200] * 7]))
    bed.is_probing = False
    for _ in range(3):
        bed.all_reduce(MEDIUM, [(1, 1, 1, 1, 2, 2, 3, 3)])
    # The bottlenecks are both directions of the slow node, and the downlink of node 2, to which two
    # leaves start sending simultaneously.
    for found, mbit in ((bed.up(0), 50), (bed.down(0), 50), (bed.down(2), 200)):
        assert found == pytest.approx(mbit * MBIT, rel=0.05)
    # The other estimates are lower bounds and never exceed the true capacity.
    for node in range(1, 8):
        assert bed.up(node) <= 1.03 * 200 * MBIT
        assert bed.down(node) <= 1.03 * 200 * MBIT


def test_double_stars_of_equal_nodes_show_every_uplink_and_downlink() -> None:
    bed = TrafficTestbed(_network([100] * 4))
    bed.is_probing = False
    stars = [tuple(root for _ in range(4)) for root in range(4)]
    for _ in range(3):
        bed.all_reduce(MEDIUM, stars)
    for node in range(4):
        assert bed.up(node) == pytest.approx(100 * MBIT, rel=0.1)
        assert bed.down(node) == pytest.approx(100 * MBIT, rel=0.1)


@pytest.mark.slow
def test_noise_of_eight_percent_rarely_changes_the_published_cells() -> None:
    bed = TrafficTestbed(_network([*[200] * 4, 100, 100, 50, 50]))
    bed.jitter(0.08)
    bed.probe_all()
    bed.all_reduce(MEDIUM, [BINARY])
    before = bed.versions()
    for _ in range(10):
        bed.all_reduce(MEDIUM, [BINARY])
    assert sum(bed.versions()) - sum(before) <= 4


# -- a network that changes ------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["up", "down"])
def test_slowdown_and_recovery_of_a_leaf_are_each_detected_within_two_rounds(
    direction: str,
) -> None:
    bed = _probed(_network([200] * 8))
    leaf = 7
    for mbit in (20, 200):
        (bed.network.up if direction == "up" else bed.network.down)[leaf] = mbit * MBIT
        for _ in range(2):
            bed.all_reduce(MEDIUM, [BINARY])
        bed.idle(300_000)
        for node in range(8):
            up, down = (mbit if (node, of) == (leaf, direction) else 200 for of in ("up", "down"))
            assert bed.up(node) == pytest.approx(up * MBIT, rel=0.1)
            assert bed.down(node) == pytest.approx(down * MBIT, rel=0.1)
        for other in range(7):
            assert bed.pair(leaf, other) > 150 * MBIT, "the node is slow, not its links"
            assert bed.pair(other, leaf) > 150 * MBIT, "the node is slow, not its links"


@pytest.mark.slow
def test_slow_hub_is_distinguished_from_its_neighbors_within_two_rounds() -> None:
    bed = _probed(_network([200] * 8))
    bed.network.up[3] = bed.network.down[3] = 20 * MBIT
    for _ in range(2):
        bed.all_reduce(MEDIUM, [BINARY])
    assert bed.down(3) == pytest.approx(20 * MBIT, rel=0.1)
    for other in (0, 1, 2, 4, 5, 6, 7):
        assert bed.up(other) == pytest.approx(200 * MBIT, rel=0.1)
        assert bed.down(other) == pytest.approx(200 * MBIT, rel=0.1)
    # A plan in which node 3 is a leaf also measures its uplink.
    for _ in range(2):
        bed.all_reduce(MEDIUM, [(0, 0, 0, 0, 1, 2, 2, 4)])
    assert bed.up(3) == pytest.approx(20 * MBIT, rel=0.1)


def _ring(count: int) -> list[FluidTree]:
    stripes = view_of([(200, 200)] * count, traffic=Workload(MEDIUM, PlanStyle.RING)).stripes
    part = MEDIUM / len(stripes)
    return [FluidTree(part, stripe.up.parents, stripe.down.parents) for stripe in stripes]


@pytest.mark.slow
@pytest.mark.parametrize("directions", [("up", "down"), ("up",), ("down",)])
def test_slow_ring_node_is_distinguished_from_its_links_in_the_next_round(
    directions: tuple[str, ...],
) -> None:
    bed = _probed(_network([200] * 8))
    bed.run(_ring(8))
    rates = {"up": bed.network.up, "down": bed.network.down}
    for mbit in (20, 200):
        for direction in directions:
            rates[direction][3] = mbit * MBIT
        bed.run(_ring(8))
        bed.idle(300_000)  # the minimum duration of the next round
        for node in range(8):
            for direction, found in (("up", bed.up(node)), ("down", bed.down(node))):
                expected = mbit if node == 3 and direction in directions else 200
                assert found == pytest.approx(expected * MBIT, rel=0.1)


@pytest.mark.slow
def test_slow_ring_link_is_not_attributed_to_its_endpoints() -> None:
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


@pytest.mark.slow
def test_halved_cut_is_attributed_to_the_crossing_pair_and_not_to_any_node() -> None:
    network = _network([200] * 8)
    bed = _probed(network)
    for mbit in (60, 30, 60):
        network.cuts = [(frozenset(range(4)), mbit * MBIT)]
        for _ in range(2):
            bed.all_reduce(MEDIUM, [SITES])
        bed.idle(300_000)
        # The broadcast cannot outpace the reduction, so the reverse direction is never saturated.
        assert bed.pair(4, 0) == pytest.approx(mbit * MBIT, rel=0.1)
        for node in range(8):
            assert bed.up(node) == pytest.approx(200 * MBIT, rel=0.1)
            assert bed.down(node) == pytest.approx(200 * MBIT, rel=0.1)


@pytest.mark.slow
def test_two_flows_across_a_slow_cut_are_not_taken_for_a_slow_receiver() -> None:
    network = _network([200] * 5)
    bed = _probed(network)
    network.cuts = [(frozenset((0, 1)), 40 * MBIT)]
    for _ in range(3):
        bed.all_reduce(MEDIUM, [(2, 2, 2, 2, 3)])
    assert bed.down(2) == pytest.approx(200 * MBIT, rel=0.1)
    assert [bed.pair(n, 2) for n in (0, 1)] == pytest.approx([40 * MBIT] * 2, rel=0.1)


def test_flows_that_share_a_link_are_checked_once_and_lower_nothing() -> None:
    bed = _probed(_network([20] * 4))
    before = [(bed.up(n), bed.down(n), bed.pair(n, 0)) for n in range(1, 4)]
    for _ in range(6):
        bed.all_reduce(500_000, [(0, 0, 0, 0)])
    assert bed.checks == ["the path is as fast as estimated"] * 3
    assert [(bed.up(n), bed.down(n), bed.pair(n, 0)) for n in range(1, 4)] == before


def test_check_is_abandoned_while_another_transfer_uses_the_network() -> None:
    bed = _probed(_network([200] * 3))
    bed.network.up[2], bed.busy_nodes = 20 * MBIT, {1}
    for _ in range(3):
        bed.all_reduce(1_500_000, [(0, 0, 0)])
    assert (bed.checks, bed.up(2)) == ([], pytest.approx(200 * MBIT, rel=0.05))
    assert 0 < bed.paused_us <= QUIET_TIMEOUT_US + 1_000_000
    bed.busy_nodes = set()
    bed.idle(RETRY_AFTER_US)
    bed.all_reduce(1_500_000, [(0, 0, 0)])
    assert bed.up(2) == pytest.approx(20 * MBIT, rel=0.1)


def test_slow_link_between_two_nodes_is_measured_without_a_third() -> None:
    bed = _probed(_network([200] * 2))
    bed.network.up[1] = 20 * MBIT
    bed.all_reduce(1_500_000, [(0, 0)])
    assert bed.pair(1, 0) == pytest.approx(20 * MBIT, rel=0.1)


def test_burst_of_a_shaper_does_not_raise_the_estimate_of_a_slow_link() -> None:
    bed = _probed(_network([8] * 3))
    before = bed.up(0), bed.down(0), bed.pair(1, 0)
    sizes = (160_000, 100_000, 30_000)
    for _ in range(3):
        bed.record_series(0, [Window(WINDOW_US, (FlowWindow(NODES[1], n, n, 0),)) for n in sizes])
    assert (bed.up(0), bed.down(0), bed.pair(1, 0)) == before


def test_many_small_rounds_find_a_slow_node_too() -> None:
    bed = _probed(_network([200] * 8))
    bed.network.up[7] = bed.network.down[7] = 20 * MBIT
    for _ in range(4):
        bed.all_reduce(800_000, [BINARY])
    assert bed.up(7) == pytest.approx(20 * MBIT, rel=0.1)
