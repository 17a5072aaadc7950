import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.explain.link_load import (
    BoundBy,
    NetworkPart,
    bound_by,
    hops_of,
    is_deep,
    link_loads,
)
from greedw_p2p.plan.prediction import loads_of
from greedw_p2p.plan.trees.baselines import BASELINES
from greedw_p2p.plan.view import Stripe, Tree
from tests.support.views import view_of

rates = st.lists(st.sampled_from([50.0, 100.0, 200.0, 400.0]), min_size=2, max_size=9)


def test_slowest_node_of_a_tree_has_the_highest_load() -> None:
    view = view_of([(200, 200)] * 5 + [(20, 40)])
    first, *others = link_loads(view.stripes, network_of(view))
    assert (first.part, first.source, first.target) == (NetworkPart.UPLINK, 5, 5)
    assert first.parts == first.total
    assert 8 * MIB * 1000 / first.cost_ns == pytest.approx(20, rel=0.02)
    assert all(other.busy_ns <= first.busy_ns for other in others)


def test_cut_carries_the_load_of_all_traffic_that_crosses_it() -> None:
    slow = {(a, b): 40.0 for a in range(6) for b in range(6) if (a < 3) != (b < 3)}
    view = view_of([(200, 200)] * 6, pairs=slow)
    star = (Stripe(1, Tree((0,) * 6), Tree((0,) * 6)),)
    first = link_loads(star, network_of(view))[0]
    assert first.part is NetworkPart.CUT
    assert {first.source, first.target} == {0, 1}
    assert first.parts == 3 * first.total


@pytest.mark.slow
@settings(deadline=None)
@given(rates, st.sampled_from(sorted(BASELINES)))
def test_hops_add_up_to_what_nodes_send_and_receive(speeds: list[float], style: str) -> None:
    view = view_of([(speed, speed) for speed in speeds])
    network = network_of(view)
    stripes = next(make(network) for name, make in BASELINES.items() if name == style)
    loads, hops = loads_of(stripes, network), hops_of(stripes)
    for node in range(len(network)):
        assert sum(hop.parts for hop in hops if hop.sender == node) == loads.up[node]
        assert sum(hop.parts for hop in hops if hop.receiver == node) == loads.down[node]
    assert all(hop.stripes == tuple(sorted(set(hop.stripes))) != () for hop in hops)


def test_plan_is_deep_if_it_takes_over_twice_the_busiest_link_time() -> None:
    view = view_of([(100, 100)] * 4)
    load = link_loads(view.stripes, network_of(view))[0]
    busy_ns = load.busy_ns * 1000 // MIB
    assert is_deep(2 * busy_ns + 1, load, 1000)
    assert not is_deep(2 * busy_ns, load, 1000)


def test_bound_comes_from_a_slow_node_from_total_bandwidth_or_from_a_cut() -> None:
    equal, one_slow = [(200.0, 200.0)] * 6, [(200.0, 200.0)] * 5 + [(50.0, 50.0)]
    slow = {(a, b): 30.0 for a in range(6) for b in range(6) if (a < 3) != (b < 3)}
    assert bound_by(network_of(view_of(equal))) is BoundBy.TOGETHER
    assert bound_by(network_of(view_of(one_slow))) is BoundBy.NODE
    assert bound_by(network_of(view_of(equal, pairs=slow))) is BoundBy.CUT
