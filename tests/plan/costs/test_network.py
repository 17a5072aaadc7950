import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.ids import Incarnation, NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.scale import cost_ns_per_mib, latency_us
from greedw_p2p.plan.costs.network import CPU_NS_PER_MIB, HOP_US, Network

NODES = tuple(NodeId(f"{number:032x}") for number in range(5))


def _cell(source: int, target: int, cost: int, latency: int = CODE_UNKNOWN) -> LinkCell:
    return LinkCell(NODES[target], NODES[source], Incarnation(1), 1, latency, cost)


def test_node_capacity_is_its_best_bandwidth_per_direction_and_cost_the_slower_direction() -> None:
    network = Network.of(NODES[:3], [_cell(0, 1, 20), _cell(0, 2, 30), _cell(1, 0, 40)])
    assert network.upload[0] == cost_ns_per_mib(20)
    assert network.download[0] == cost_ns_per_mib(40)
    assert network.cost[0] == cost_ns_per_mib(40)


def test_unmeasured_node_gets_the_cost_of_the_best_measured_node() -> None:
    network = Network.of(NODES[:4], [_cell(0, 1, 50), _cell(1, 0, 44), _cell(2, 0, CODE_UNKNOWN)])
    assert network.cost[3] == cost_ns_per_mib(44)
    assert network.upload[2] == cost_ns_per_mib(44)


def test_a_network_without_measurements_counts_as_fast_and_equal() -> None:
    network = Network.of(NODES, ())
    assert network.is_cpu_bound
    assert network.cost == (CPU_NS_PER_MIB,) * len(NODES)
    assert not network.slow_pair.any()
    assert {int(us) for us in network.hop_us.flat} == {0, 2 * latency_us(CODE_UNKNOWN) + HOP_US}


def test_pair_is_slow_only_if_clearly_below_the_capacity_of_both_endpoints() -> None:
    cells = [_cell(a, b, 90) for a in range(4) for b in range(4) if a != b and {a, b} != {0, 1}]
    for above, is_slow in ((24, False), (25, True)):
        network = Network.of(NODES[:4], [*cells, _cell(0, 1, 90 + above), _cell(1, 0, 90)])
        found = [(a, b) for a in range(4) for b in range(4) if network.slow_pair[a, b]]
        assert found == ([(0, 1), (1, 0)] if is_slow else [])


def test_a_slow_node_does_not_make_its_pairs_slow() -> None:
    codes = [20, 20, 50, 20]
    cells = [_cell(a, b, max(codes[a], codes[b])) for a in range(4) for b in range(4) if a != b]
    network = Network.of(NODES[:4], cells)
    assert network.cost == tuple(cost_ns_per_mib(code) for code in codes)
    assert not network.slow_pair.any()


@pytest.mark.slow
@given(st.randoms(use_true_random=False))
def test_a_network_does_not_depend_on_the_order_of_nodes_and_cells(rng: random.Random) -> None:
    cells = [
        _cell(a, b, rng.randrange(-1, 60), rng.randrange(-1, 60))
        for a in range(5)
        for b in range(5)
        if a != b and rng.random() < 0.8
    ]
    nodes = list(NODES)
    plain = Network.of(nodes, cells)
    rng.shuffle(cells)
    rng.shuffle(nodes)
    shuffled = Network.of(nodes, cells)
    assert (plain.nodes, plain.upload, plain.download) == (
        shuffled.nodes,
        shuffled.upload,
        shuffled.download,
    )
    assert (plain.hop_us == shuffled.hop_us).all()
    assert (plain.slow_pair == shuffled.slow_pair).all()
    assert (plain.hop_us == plain.hop_us.T).all()
    assert (plain.slow_pair == plain.slow_pair.T).all()
