"""Striped trees on random networks: valid, near the bound, with minimal cut crossings."""

from collections.abc import Sequence

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import degrees, depth_in_hops
from greedw_p2p.plan.prediction import loads_of
from greedw_p2p.plan.stripe_selection import scored_candidates
from greedw_p2p.plan.trees.baselines import BASELINES
from greedw_p2p.plan.trees.stripes import even_stripes, separate_trees, striped_trees
from greedw_p2p.plan.view import Stripe, Workload
from tests.plan.testbeds import LARGE, MEDIUM, SMALL, assert_valid_stripes, bed, cells_of, ids

rates = st.integers(10, 2_000)
sizes = st.sampled_from([1_000, SMALL, MEDIUM, LARGE])


def _network(up: Sequence[int], down: Sequence[int] | None = None) -> Network:
    return Network.of(ids(len(up)), cells_of(up, down))


@st.composite
def asymmetric_networks(draw: st.DrawFn) -> Network:
    count = draw(st.integers(2, 12))
    up, down = (draw(st.lists(rates, min_size=count, max_size=count)) for _ in range(2))
    return _network(up, down)


@st.composite
def with_sites(draw: st.DrawFn) -> Network:
    count = draw(st.integers(3, 10))
    up = draw(st.lists(st.integers(100, 800), min_size=count, max_size=count))
    sites = draw(st.lists(st.integers(0, 2), min_size=count, max_size=count))
    cut = draw(st.integers(5, 50))
    return Network.of(ids(count), cells_of(up, sites=sites, cut_mbit=cut))


@settings(max_examples=60)
@given(up=st.lists(rates, min_size=2, max_size=24), count=st.sampled_from([1, 2, 4, 8]))
@example(up=[200] * 8, count=4)
@example(up=[10] + [2_000] * 20, count=8)
def test_striped_trees_are_within_one_stripe_of_the_bound(up: list[int], count: int) -> None:
    network = _network(up)
    trees = striped_trees(network, network.cost, count)
    assert trees is not None
    stripes = even_stripes([(tree, tree) for tree in trees])
    assert_valid_stripes(stripes, len(up))
    load = loads_of(stripes, network).bottleneck_ns_per_mib(network)
    assert load * count <= (count + 1) * bound_ns_per_mib(network)


@settings(max_examples=40)
@given(network=asymmetric_networks(), count=st.sampled_from([1, 2, 4]))
def test_separate_trees_are_within_one_stripe_of_the_bound_on_asymmetric_links(
    network: Network, count: int
) -> None:
    pairs = separate_trees(network, count)
    assert pairs is not None
    stripes = even_stripes(pairs)
    assert_valid_stripes(stripes, len(network))
    load = loads_of(stripes, network).bottleneck_ns_per_mib(network)
    assert load * count <= (count + 1) * bound_ns_per_mib(network)


@settings(max_examples=40)
@given(network=with_sites(), count=st.sampled_from([1, 2, 4]))
def test_each_stripe_connects_the_sites_with_the_minimum_number_of_crossings(
    network: Network, count: int
) -> None:
    trees = striped_trees(network, network.cost, count)
    assert trees is not None
    site_of = network.cuts.site_of
    for tree in trees:
        crossing = [(n, p) for n, p in enumerate(tree) if site_of[n] != site_of[p]]
        assert len(crossing) == network.cuts.count - 1


def test_stripes_of_three_sites_spread_over_the_three_cuts() -> None:
    network = Network.of(ids(9), cells_of([800] * 9, sites=[0, 0, 0, 1, 1, 1, 2, 2, 2]))
    trees = striped_trees(network, network.cost, 8)
    assert trees is not None
    stripes = even_stripes([(tree, tree) for tree in trees])
    loads = loads_of(stripes, network)
    # Sixteen crossings over three cuts.
    assert sorted(part for _, _, part in loads.cuts) == [5, 5, 5, 5, 6, 6]
    assert loads.bottleneck_ns_per_mib(network) * 2 < 3 * bound_ns_per_mib(network)


def test_four_trees_of_equal_nodes_are_double_stars_with_equal_loads() -> None:
    network = bed("homogeneous8")
    trees = striped_trees(network, network.cost, 4)
    assert trees is not None
    assert [sorted(degrees(tree)) for tree in trees] == [[1] * 6 + [4] * 2] * 4
    loads = loads_of(even_stripes([(tree, tree) for tree in trees]), network)
    assert loads.up == loads.down == (7,) * 8


# -- candidate selection --------------------------------------------------------------------------

networks = st.one_of(
    st.lists(rates, min_size=2, max_size=12).map(_network), asymmetric_networks(), with_sites()
)


@pytest.mark.slow
@settings(max_examples=60)
@given(network=networks, nbytes=sizes)
def test_best_candidate_is_predicted_between_the_bound_and_every_baseline(
    network: Network, nbytes: int
) -> None:
    found = scored_candidates(network, Workload(nbytes))
    for option in found:
        assert_valid_stripes(option.stripes, len(network))
    best = min(option.predicted_ns for option in found)
    assert best >= bound_ns_per_mib(network) * nbytes // MIB
    for style in BASELINES:
        (option,) = scored_candidates(network, Workload(nbytes, style))
        assert_valid_stripes(option.stripes, len(network))
        assert best <= option.predicted_ns


@settings(max_examples=30)
@given(network=networks, nbytes=sizes)
def test_greedy_style_has_one_stripe_and_striped_style_has_several(
    network: Network, nbytes: int
) -> None:
    assert all(
        len(o.stripes) == 1 for o in scored_candidates(network, Workload(nbytes, PlanStyle.GREEDY))
    )
    assert all(
        len(o.stripes) >= 2 for o in scored_candidates(network, Workload(nbytes, PlanStyle.STRIPED))
    )


def _edges(parents: Sequence[int]) -> set[tuple[int, int]]:
    return {(node, parent) for node, parent in enumerate(parents) if node != parent}


def _only(network: Network, style: PlanStyle) -> tuple[Stripe, ...]:
    (option,) = scored_candidates(network, Workload(MEDIUM, style))
    return option.stripes


def test_ring_sends_only_to_the_next_node_and_loads_all_nodes_equally() -> None:
    stripes = _only(bed("homogeneous8"), PlanStyle.RING)
    assert len(stripes) == 4
    ups = {edge for stripe in stripes for edge in _edges(stripe.up.parents)}
    downs = {edge for stripe in stripes for edge in _edges(stripe.down.parents)}
    following = dict(ups)
    assert len(ups) == len(following) == 8
    assert downs == {(after, node) for node, after in following.items()}
    loads = loads_of(stripes, bed("homogeneous8"))
    assert loads.up == loads.down == (7,) * 8


@pytest.mark.parametrize("count", [*range(2, 10), 64])
def test_ring_of_any_length_gives_every_node_the_minimum_load(count: int) -> None:
    network = _network([10] * count)
    stripes = _only(network, PlanStyle.RING)
    loads = loads_of(stripes, network)
    least = 2 * (count - 1) * loads.total // count
    assert loads.up == loads.down == (least,) * count


def test_each_baseline_style_has_the_expected_shape() -> None:
    network = bed("hetero8")
    (star,) = _only(network, PlanStyle.STAR)
    assert len(_edges(star.up.parents)) == max(degrees(star.up.parents)) == 7
    assert min(network.cost) == network.cost[degrees(star.up.parents).index(7)]
    shards = _only(network, PlanStyle.SHARDED_STAR)
    assert sorted(degrees(shard.up.parents).index(7) for shard in shards) == list(range(8))
    (chain,) = _only(network, PlanStyle.CHAIN)
    assert sorted(degrees(chain.up.parents)) == [1, 1, *[2] * 6]
    (tree,) = _only(network, PlanStyle.MST)
    hop = network.hop_rows
    assert sum(hop[n][p] for n, p in _edges(tree.up.parents)) == 7 * min(
        hop[a][b] for a in range(8) for b in range(a)
    )


def test_small_messages_get_flat_trees_and_large_ones_do_not() -> None:
    network = _network([200] * 12)
    found = {
        nbytes: min(
            scored_candidates(network, Workload(nbytes, PlanStyle.GREEDY)),
            key=lambda o: o.predicted_ns,
        ).stripes[0]
        for nbytes in (1_000, LARGE)
    }
    assert depth_in_hops(found[1_000].up.parents) <= 2
    assert depth_in_hops(found[LARGE].up.parents) == 6


def test_nodes_with_slow_uploads_are_parents_only_in_the_reduce_tree() -> None:
    # Half of the nodes have fast uploads and the other half fast downloads, so one tree for both
    # directions takes twice as long.
    network = _network([400] * 4 + [50] * 4, [50] * 4 + [400] * 4)
    found = scored_candidates(network, Workload(LARGE, PlanStyle.GREEDY))
    best = min(found, key=lambda option: option.predicted_ns)
    assert best.name == "trees up and down"
    assert best.predicted_ns * 10 < found[0].predicted_ns * 6
    up, down = best.stripes[0].up.parents, best.stripes[0].down.parents
    assert sum(parent in range(4) for _, parent in _edges(up)) <= 1
    assert sum(parent in range(4, 8) for _, parent in _edges(down)) <= 1
