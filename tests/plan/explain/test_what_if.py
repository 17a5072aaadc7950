import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.costs.rooted_trees import degrees
from greedw_p2p.plan.explain.what_if import alternatives, hypothetical_view, placements
from greedw_p2p.plan.stripe_selection import predict, select_stripes
from greedw_p2p.plan.view import Tree, View, Workload
from tests.support.views import NBYTES, node_id, view_of

EQUAL = [(200.0, 200.0)] * 6


def cost_of(mbit: float) -> int:
    return round(MIB * 8000 / mbit)


def is_tree(tree: Tree) -> bool:
    for node in range(len(tree.parents)):
        path = [node]
        while tree.parents[path[-1]] != path[-1]:
            path.append(tree.parents[path[-1]])
            if len(path) > len(tree.parents):
                return False
    return sum(node == parent for node, parent in enumerate(tree.parents)) == 1


def capacities(view: View, number: int) -> tuple[float, float]:
    network = network_of(view)
    rank = view.members.index(node_id(number))
    return MIB * 8000 / network.upload[rank], MIB * 8000 / network.download[rank]


# -- alternatives ---------------------------------------------------------------------------------


def test_every_style_is_among_the_alternatives_and_the_fastest_comes_first() -> None:
    view = view_of([(200, 200)] * 7 + [(50, 50)])
    found = alternatives(network_of(view), view.workload)
    names = {name for _, names in found for name in names}
    assert {"tree", "2 trees", "ring", "star", "sharded-star", "chain", "mst"} <= names
    times = [option.predicted_ns for option, _ in found]
    assert times == sorted(times)
    assert len({option.stripes for option, _ in found}) == len(found)


def test_requested_style_does_not_hide_the_alternatives() -> None:
    traffic = Workload(NBYTES, PlanStyle.STAR)
    view = view_of(EQUAL, traffic=traffic)
    assert len(alternatives(network_of(view), traffic)) > 3


# -- moving one node -------------------------------------------------------------------------------


@pytest.mark.slow
@settings(deadline=None, max_examples=40)
@given(
    st.lists(st.sampled_from([50.0, 100.0, 400.0]), min_size=2, max_size=8),
    st.sampled_from(list(PlanStyle)),
    st.data(),
)
def test_placements_are_valid_trees_with_the_node_under_the_stated_parent(
    speeds: list[float], style: PlanStyle, data: st.DataObject
) -> None:
    view = view_of([(speed, speed) for speed in speeds], traffic=Workload(NBYTES, style))
    network = network_of(view)
    node = data.draw(st.integers(0, len(speeds) - 1))
    found = placements(view.stripes, node, range(len(speeds)), network, view.workload)
    for place in found:
        assert place.parent != node
        assert place.predicted_ns == predict(place.stripes, network, view.workload)
        for stripe, before in zip(place.stripes, view.stripes, strict=True):
            for tree, old in ((stripe.up, before.up), (stripe.down, before.down)):
                assert is_tree(tree)
                assert tree.parents[node] == place.parent
                below = [n for n, up in enumerate(tree.parents) if up == node]
                kept = [n for n, up in enumerate(old.parents) if up == node]
                assert below == ([] if place.is_leaf else kept)
    assert [place.predicted_ns for place in found] == sorted(p.predicted_ns for p in found)
    assert view.stripes not in [place.stripes for place in found]


def test_node_is_moved_with_its_subtree_only_if_the_result_is_a_tree() -> None:
    view = view_of(EQUAL)
    tree = Tree((0, 0, 1, 1, 0, 4))
    stripe = (type(view.stripes[0])(1, tree, tree),)
    network = network_of(view)
    whole = {
        p.parent for p in placements(stripe, 1, range(6), network, view.workload) if not p.is_leaf
    }
    assert whole == {4, 5}  # 2 and 3 are its children, and 0 is its current parent
    root = placements(stripe, 0, range(6), network, view.workload)
    assert {place.is_leaf for place in root} == {True}
    assert {place.stripes[0].up.parents[place.parent] for place in root} == {1, 2, 3, 4, 5}


# -- hypothetical networks -------------------------------------------------------------------------


def test_dropping_members_removes_their_links_and_selects_a_new_plan() -> None:
    view = view_of([(200, 200)] * 5 + [(50, 50)])
    digest = view.digest()
    after = hypothetical_view(view, [node_id(5), node_id(1)], {})
    assert after.members == tuple(node_id(n) for n in (0, 2, 3, 4))
    assert {cell.writer for cell in after.links} == set(after.members)
    fresh = select_stripes(
        after.members,
        after.links,
        view.workload,
        (),
        root=view.root,
        link_updated_at=after.link_updated_at,
    )
    assert after.stripes == fresh
    assert view.digest() == digest


def test_slowed_node_gets_one_neighbor_and_other_links_are_unchanged() -> None:
    view = view_of(EQUAL)
    hub = view.members.index(view.root)
    after = hypothetical_view(view, [], {view.root: cost_of(10)})
    assert capacities(after, hub) == pytest.approx((10, 10), rel=0.02)
    others = [number for number in range(6) if number != hub]
    assert all(capacities(after, n) == capacities(view, n) for n in others)
    assert not network_of(after).has_slow_pairs
    for stripe in after.stripes:
        assert degrees(stripe.up.parents)[hub] == 1


@pytest.mark.parametrize("with_node_cells", [True, False])
def test_speeding_up_the_slow_node_removes_the_bottleneck(with_node_cells: bool) -> None:
    view = view_of([(200, 200)] * 5 + [(20, 20)], with_node_cells=with_node_cells)
    after = hypothetical_view(view, [], {node_id(5): cost_of(200)})
    assert capacities(after, 5) == pytest.approx((200, 200), rel=0.02)
    assert not network_of(after).has_slow_pairs
    times = [predict(v.stripes, network_of(v), v.workload) for v in (view, after)]
    assert times[1] < times[0] / 3


def test_cut_between_sites_is_independent_of_a_node_bandwidth() -> None:
    slow = {(a, b): 40.0 for a in range(6) for b in range(6) if (a < 3) != (b < 3)}
    view = view_of([(200.0, 200.0)] * 6, pairs=slow)
    for mbit in (100, 1000):
        after = hypothetical_view(view, [], {node_id(1): cost_of(mbit)})
        assert network_of(after).cuts.costs == network_of(view).cuts.costs
        assert network_of(after).cuts.site_of == network_of(view).cuts.site_of


def test_plan_stays_if_nothing_is_clearly_better() -> None:
    view = view_of([(200, 200)] * 5 + [(50, 50)])
    assert hypothetical_view(view, [], {node_id(5): cost_of(51)}).stripes == view.stripes
    assert hypothetical_view(view, [], {}).stripes == view.stripes
