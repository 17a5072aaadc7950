"""Tree construction against an oracle that enumerates all trees by Pruefer sequence."""

import random
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_daemon.process.kernels import planner_loops
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.costs.cuts import one_site
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import (
    Parents,
    bottleneck_ns_per_mib,
    count_slow_edges,
    degrees,
    eccentricities,
)
from greedw_p2p.plan.trees import tree as tree_module
from greedw_p2p.plan.trees.growth import grow
from greedw_p2p.plan.trees.repair import repair_tree
from greedw_p2p.plan.trees.tree import build_tree, caps_within, optimal_degrees
from tests.plan.line_count import lines_run

Edges = tuple[tuple[int, int], ...]


def _network(
    costs: Sequence[int],
    hops: Sequence[Sequence[int]] | None = None,
    slow: Sequence[Sequence[int]] | None = None,
) -> Network:
    count = len(costs)
    hop_us = np.full((count, count), 100, np.int64) if hops is None else np.array(hops, np.int64)
    np.fill_diagonal(hop_us, 0)
    pairs = np.zeros((count, count), np.int64) if slow is None else np.array(slow, np.int64)
    nodes = tuple(NodeId(f"{number:032x}") for number in range(count))
    cost = tuple(costs)
    unreachable, groups = np.zeros((count, count), np.bool_), (tuple(range(count)),)
    site = one_site(count)
    return Network(nodes, cost, cost, cost, hop_us, pairs, site, unreachable, groups)


# -- the oracle --------------------------------------------------------------------------------


def _all_trees(count: int) -> Iterator[Edges]:
    """Yield every tree over ``count`` labelled nodes. Source: H. Pruefer, 1918."""
    for sequence in product(range(count), repeat=count - 2):
        degree = [1 + sequence.count(node) for node in range(count)]
        edges: list[tuple[int, int]] = []
        for node in sequence:
            leaf = degree.index(1)
            edges.append((leaf, node))
            degree[leaf] = 0
            degree[node] -= 1
        one, other = (node for node in range(count) if degree[node] == 1)
        yield (*edges, (one, other))


TREES = {count: tuple(_all_trees(count)) for count in range(2, 7)}


def _loads(edges: Edges, costs: Sequence[int]) -> list[int]:
    ends = [node for edge in edges for node in edge]
    return [ends.count(node) * cost for node, cost in enumerate(costs)]


def _bottleneck(edges: Edges, network: Network) -> int:
    pairs = (int(network.slow_pair[edge]) for edge in edges)
    return max(*_loads(edges, network.cost), *pairs)


def _hub_load(edges: Edges, network: Network) -> int:
    loads = zip(_loads(edges, network.cost), network.cost, strict=True)
    return max((load for load, cost in loads if load > cost), default=0)


def _depth(edges: Edges, network: Network) -> int:
    """Return the minimum over all roots of the distance to the farthest node."""
    count = len(network)
    far = 10**15
    distance = [[0 if a == b else far for b in range(count)] for a in range(count)]
    for a, b in edges:
        distance[a][b] = distance[b][a] = int(network.hop_us[a, b])
    for via, a, b in product(range(count), repeat=3):
        distance[a][b] = min(distance[a][b], distance[a][via] + distance[via][b])
    return min(max(row) for row in distance)


def _edges(parents: Parents) -> Edges:
    return tuple((node, parent) for node, parent in enumerate(parents) if node != parent)


def _assert_spans(parents: Parents) -> None:
    (root,) = (node for node, parent in enumerate(parents) if node == parent)
    for start in range(len(parents)):
        node = start
        for _ in parents:
            node = parents[node]
        assert node == root


# -- against the oracle ------------------------------------------------------------------------


@st.composite
def networks(draw: st.DrawFn, *, slow_pairs: bool, latencies: bool) -> Network:
    count = draw(st.integers(2, 6))
    costs = draw(st.lists(st.integers(4, 40), min_size=count, max_size=count))
    rng = draw(st.randoms(use_true_random=False))
    hops = [[100] * count for _ in range(count)]
    slow = [[0] * count for _ in range(count)]
    for a in range(count):
        for b in range(a):
            if latencies:
                hops[a][b] = hops[b][a] = rng.randrange(50, 2_000)
            if slow_pairs and rng.random() < 0.5:
                cost = int(max(costs[a], costs[b]) * rng.choice((1.7, 2.5, 4, 8)))
                slow[a][b] = slow[b][a] = cost
    return _network(costs, hops, slow)


@settings(max_examples=60, deadline=None)
@given(networks(slow_pairs=True, latencies=True))
def test_tree_has_the_minimum_bottleneck_even_with_slow_pairs(network: Network) -> None:
    parents = build_tree(network)
    _assert_spans(parents)
    best = min(_bottleneck(edges, network) for edges in TREES[len(network)])
    assert _bottleneck(_edges(parents), network) == best
    assert bottleneck_ns_per_mib(parents, network) == best


@settings(max_examples=30, deadline=None)
@given(networks(slow_pairs=False, latencies=True))
def test_tree_is_the_shallowest_among_those_with_minimum_hub_load(network: Network) -> None:
    trees = TREES[len(network)]
    best = min(_bottleneck(edges, network) for edges in trees)
    within = [edges for edges in trees if _bottleneck(edges, network) == best]
    hub_load = max(min(_hub_load(edges, network) for edges in within), best // 2)
    idle = [edges for edges in within if _hub_load(edges, network) <= hub_load]
    parents = build_tree(network)
    assert _edges_bottleneck_and_hubs(parents, network) <= (best, hub_load)
    assert _depth(_edges(parents), network) == min(_depth(edges, network) for edges in idle)


def _edges_bottleneck_and_hubs(parents: Parents, network: Network) -> tuple[int, int]:
    edges = _edges(parents)
    return _bottleneck(edges, network), _hub_load(edges, network)


def test_tree_of_seven_nodes_is_grown_within_a_fifth_of_the_optimum() -> None:
    rng = random.Random(7)  # noqa: S311 - seeded, not secret
    trees = tuple(_all_trees(7))
    assert len(set(trees)) == 7**5
    for _ in range(2):
        slow = [[0] * 7 for _ in range(7)]
        for a in range(7):
            for b in range(a):
                slow[a][b] = slow[b][a] = rng.choice((0, 0, 90, 150))
        network = _network([rng.randrange(10, 50) for _ in range(7)], slow=slow)
        parents = build_tree(network)
        best = min(_bottleneck(edges, network) for edges in trees)
        assert best <= _bottleneck(_edges(parents), network) <= 1.2 * best


@pytest.mark.parametrize("count", [3, 4, 5, 6, 8, 9, 20, 65])
def test_equal_nodes_form_a_chain_rooted_in_the_middle(count: int) -> None:
    network = _network([10] * count)
    parents = build_tree(network)
    _assert_spans(parents)
    assert max(degrees(parents)) == 2
    root = next(node for node, parent in enumerate(parents) if node == parent)
    assert eccentricities(parents, network.hop_rows)[root] == count // 2 * 100


# -- networks too large for the oracle ---------------------------------------------------------


@settings(max_examples=40, deadline=None)
@given(st.lists(st.integers(1, 60), min_size=2, max_size=40))
def test_optimal_degrees_minimize_the_maximum_load(costs: list[int]) -> None:
    ends = optimal_degrees(costs)
    assert sum(ends) == 2 * len(costs) - 2
    load = max(end * cost for end, cost in zip(ends, costs, strict=True))
    # With any lower load, the maximum degrees that fit are too small for a tree.
    fits = [(load - 1) // cost for cost in costs]
    assert min(fits) < 1 or sum(fits) < 2 * len(costs) - 2


@settings(max_examples=30, deadline=None)
@given(st.lists(st.integers(1, 60), min_size=9, max_size=40), st.randoms(use_true_random=False))
def test_grown_trees_keep_the_optimal_bottleneck_without_slow_pairs(
    costs: list[int], rng: random.Random
) -> None:
    count = len(costs)
    hops = [[0] * count for _ in costs]
    for a in range(count):
        for b in range(a):
            hops[a][b] = hops[b][a] = rng.randrange(50, 5_000)
    network = _network(costs, hops)
    parents = build_tree(network)
    _assert_spans(parents)
    ends = optimal_degrees(costs)
    best = max(end * cost for end, cost in zip(ends, costs, strict=True))
    assert bottleneck_ns_per_mib(parents, network) == best


@settings(max_examples=40, deadline=None)
@given(networks(slow_pairs=True, latencies=True))
def test_grown_and_repaired_trees_respect_caps_and_budget(network: Network) -> None:
    budget = 4 * max(network.cost)
    caps = caps_within(network.cost, budget)
    grown = grow(network, caps, budget)
    if grown is None:
        return
    better = repair_tree(grown, network, caps, budget)
    for parents in (grown, better):
        _assert_spans(parents)
        assert bottleneck_ns_per_mib(parents, network) <= budget
        assert all(end <= cap for end, cap in zip(degrees(parents), caps, strict=True))
    assert count_slow_edges(better, network) <= count_slow_edges(grown, network)
    root = next(node for node, parent in enumerate(grown) if node == parent)
    assert better[root] == root


@pytest.mark.slow
def test_growth_and_exact_search_agree_for_all_but_a_few_networks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The exact search handles small networks. It is the reference for the growth heuristic, which
    # handles large ones.
    rng = random.Random(11)  # noqa: S311 - seeded, not secret
    missed, deeper = 0, 0.0
    for _ in range(100):
        count = rng.randrange(5, 8)
        hops = [[rng.randrange(50, 3_000) for _ in range(count)] for _ in range(count)]
        hops = [[max(hops[a][b], hops[b][a]) for b in range(count)] for a in range(count)]
        slow = [[0] * count for _ in range(count)]
        for a in range(count):
            for b in range(a):
                slow[a][b] = slow[b][a] = rng.choice((0, 0, 0, 90, 150))
        network = _network([rng.randrange(10, 50) for _ in range(count)], hops, slow)
        exact = build_tree(network)
        with monkeypatch.context() as patch:
            patch.setattr(tree_module, "EXACT_NODES_MAX", 0)
            grown = build_tree(network)
        exact_load, grown_load = (bottleneck_ns_per_mib(t, network) for t in (exact, grown))
        assert exact_load <= grown_load <= 2 * exact_load
        missed += grown_load > exact_load
        depths = [min(eccentricities(t, network.hop_rows)) for t in (grown, exact)]
        deeper += depths[0] / depths[1] / 100
    assert missed <= 10
    assert deeper < 1.1


def test_slow_node_is_a_leaf_and_the_only_bottleneck() -> None:
    costs = [160 if node == 3 else 40 for node in range(8)]
    network = _network(costs)
    parents = build_tree(network)
    assert degrees(parents)[3] == 1
    assert bottleneck_ns_per_mib(parents, network) == 160
    # Hub loads stay within half of the bottleneck, so no single hub serves all nodes.
    assert max(degrees(parents)) * 40 <= 80


def test_hubs_take_up_to_half_the_bottleneck_and_keep_the_tree_flat() -> None:
    network = _network([400, *[40] * 15])
    parents = build_tree(network)
    assert bottleneck_ns_per_mib(parents, network) == 400
    assert max(degrees(parents)) <= 5
    assert min(eccentricities(parents, network.hop_rows)) <= 300


def test_two_sites_are_joined_by_one_edge() -> None:
    for count in (8, 12, 16):
        slow = [[90 * ((a ^ b) & 1) for b in range(count)] for a in range(count)]
        parents = build_tree(_network([20] * count, slow=slow))
        assert sum(1 for node, parent in enumerate(parents) if (node ^ parent) & 1) == 1


def _random_network(rng: random.Random, count: int) -> Network:
    """Return the hardest kind of network: unequal nodes, latencies and 40 % slow pairs."""
    hops = [[0] * count for _ in range(count)]
    slow = [[0] * count for _ in range(count)]
    for a in range(count):
        for b in range(a):
            hops[a][b] = hops[b][a] = rng.randrange(50, 3_000)
            slow[a][b] = slow[b][a] = rng.choice((0, 0, 0, 90, 150))
    return _network([rng.randrange(10, 50) for _ in range(count)], hops, slow)


@pytest.mark.slow_variants
@pytest.mark.parametrize("count", [6, 7, 8, 16, 24, 32, 48, 64])
def test_building_trees_of_up_to_64_nodes_does_not_block_the_event_loop(count: int) -> None:
    # Measured: up to 110,000 lines (2 to 3 ms).
    planner_loops()
    rng = random.Random(count)  # noqa: S311 - seeded, not secret
    for _ in range(7):
        network = _random_network(rng, count)
        assert lines_run(partial(build_tree, network)) < 200_000
