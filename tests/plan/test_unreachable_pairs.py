"""Unreachable pairs: no plan of any style uses one, and predictions account for them."""

import random
from collections.abc import Sequence
from itertools import combinations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import EntryIndex, Incarnation
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import degrees
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.stripe_selection import scored_candidates, select_stripes
from greedw_p2p.plan.view import Stripe, View, Workload
from tests.plan.testbeds import assert_valid_stripes, cells_of, ids

MEDIUM = 6_650_000

Pairs = set[tuple[int, int]]


def nat_pairs(count: int, open_nodes: int = 1) -> Pairs:
    """Return all pairs of nodes behind NAT. The first ``open_nodes`` nodes are public."""
    return set(combinations(range(open_nodes, count), 2))


def with_unreachable(cells: Sequence[LinkCell], pairs: Pairs) -> tuple[LinkCell, ...]:
    """Return the cells with ``pairs`` marked unreachable by one endpoint of each."""
    nodes = sorted({cell.writer for cell in cells})
    marked = {(nodes[one], nodes[other]) for one, other in pairs}
    return tuple(
        msgspec.structs.replace(cell, is_unreachable=True)
        if (cell.writer, cell.peer) in marked
        else cell
        for cell in cells
    )


def edges(stripes: Sequence[Stripe]) -> Pairs:
    return {
        (min(node, parent), max(node, parent))
        for stripe in stripes
        for tree in (stripe.up, stripe.down)
        for node, parent in enumerate(tree.parents)
        if node != parent
    }


def plan_edges(plan: Plan, members: Sequence[str]) -> Pairs:
    rank = {node: place for place, node in enumerate(members)}
    return {(rank[one], rank[other]) for one, other in plan.edges() if one < other}


def view_of(cells: tuple[LinkCell, ...], count: int, traffic: Workload) -> View:
    stripes = select_stripes(ids(count), cells, traffic, ())
    marks = (EntryIndex(1),) * len(cells)
    return View(EntryIndex(1), ids(count), cells, marks, (), (), (), traffic, stripes)


@st.composite
def partly_connected_networks(draw: st.DrawFn) -> tuple[tuple[LinkCell, ...], int, Pairs]:
    """Draw a network with unreachable pairs that a random spanning tree keeps connected."""
    count = draw(st.integers(2, 9))
    rng = random.Random(draw(st.integers(0, 10_000)))  # noqa: S311 - seeded, not secret
    joined = {(rng.randrange(node), node) for node in range(1, count)}
    percent = draw(st.sampled_from([20, 60, 100]))
    others = sorted(set(combinations(range(count), 2)) - joined)
    pairs = {pair for pair in others if rng.randrange(100) < percent}
    rates = [rng.choice([50, 100, 400, 20_000]) for _ in range(count)]
    sites = [rng.randrange(2) for _ in range(count)] if draw(st.booleans()) else None
    return with_unreachable(cells_of(rates, sites=sites), pairs), count, pairs


@pytest.mark.slow
@given(partly_connected_networks(), st.sampled_from(PlanStyle), st.sampled_from([0, 1_000, MEDIUM]))
def test_no_tree_of_any_style_uses_an_unreachable_pair(
    network: tuple[tuple[LinkCell, ...], int, Pairs], style: PlanStyle, nbytes: int
) -> None:
    cells, count, pairs = network
    traffic = Workload(nbytes, style)
    for option in scored_candidates(Network.of(ids(count), cells), traffic):
        assert_valid_stripes(option.stripes, count)
        assert not edges(option.stripes) & pairs, option.name
    before = select_stripes(ids(count), cells_of([100] * count), traffic, ())
    for root in (None, ids(count)[-1]):
        stripes = select_stripes(ids(count), cells, traffic, before, root=root)
        assert_valid_stripes(stripes, count)
        assert not edges(stripes) & pairs


@pytest.mark.slow
@given(partly_connected_networks(), st.data())
def test_no_attempt_uses_an_unreachable_pair_while_its_participants_are_connected(
    network: tuple[tuple[LinkCell, ...], int, Pairs], data: st.DataObject
) -> None:
    cells, count, pairs = network
    view = view_of(cells, count, Workload(MEDIUM))
    all_nodes = range(count)
    kept = data.draw(st.sets(st.sampled_from(all_nodes), min_size=1))
    root = data.draw(st.sampled_from(sorted(kept)))
    nodes = [view.members[node] for node in kept]
    star = data.draw(st.booleans())
    plan = make_plan(view, nodes, 50, MEDIUM, view.members[root], star=star)
    assert plan.root == view.members[root]
    is_connected = len(Network.of(nodes, cells).groups) == 1
    assert not (is_connected and plan_edges(plan, view.members) & pairs)


def test_single_open_node_is_the_hub_and_determines_the_bound() -> None:
    rates = [400, *[100] * 5]
    everywhere = bound_ns_per_mib(Network.of(ids(6), cells_of(rates)))
    network = Network.of(ids(6), with_unreachable(cells_of(rates), nat_pairs(6)))
    (stripe,) = select_stripes(
        ids(6), with_unreachable(cells_of(rates), nat_pairs(6)), Workload(MEDIUM), ()
    )
    assert stripe.up.parents == stripe.down.parents == (0,) * 6
    assert bound_ns_per_mib(network) == pytest.approx(5 * network.upload[0], rel=1e-6)
    assert everywhere < bound_ns_per_mib(network)


def test_two_open_nodes_share_the_work_and_one_of_them_leads() -> None:
    cells = with_unreachable(cells_of([100] * 8), nat_pairs(8, 2))
    stripes = select_stripes(ids(8), cells, Workload(MEDIUM), (), root=ids(8)[7])
    loads = [sum(ends) for ends in zip(*(degrees(s.up.parents) for s in stripes), strict=True)]
    assert max(loads[2:]) < min(loads[:2])
    assert max(loads[:2]) <= 5 * len(stripes)
    assert stripes[0].up.parents[0] == 0 or stripes[0].up.parents[1] == 1


def test_current_stripes_are_replaced_only_if_one_of_their_pairs_becomes_unreachable() -> None:
    traffic, cells = Workload(MEDIUM, PlanStyle.GREEDY), cells_of([100] * 5)
    before = select_stripes(ids(5), cells, traffic, ())
    used = sorted(edges(before))
    unused = sorted(set(combinations(range(5), 2)) - edges(before))
    assert edges(
        select_stripes(ids(5), with_unreachable(cells, {unused[0]}), traffic, before)
    ) == edges(before)
    assert used[0] not in edges(
        select_stripes(ids(5), with_unreachable(cells, {used[0]}), traffic, before)
    )


def test_disconnected_groups_are_detected_and_planned_as_if_fully_connected() -> None:
    cells = with_unreachable(cells_of([100] * 4), {(0, 2), (0, 3), (1, 2), (1, 3)})
    network = Network.of(ids(4), cells)
    assert network.groups == ((0, 1), (2, 3))
    assert not network.has_unreachable_pairs
    assert_valid_stripes(select_stripes(ids(4), cells, Workload(MEDIUM), ()), 4)


def test_pair_marked_by_either_end_is_unreachable_both_ways_and_its_bandwidth_is_ignored() -> None:
    marked_cell = LinkCell(ids(3)[2], ids(3)[1], Incarnation(1), 9, 4, 9, is_unreachable=True)
    cells = [
        c
        for c in cells_of([100] * 3)
        if (c.writer, c.peer) != (marked_cell.writer, marked_cell.peer)
    ]
    network = Network.of(ids(3), [*cells, marked_cell])
    assert network.unreachable[1, 2]
    assert network.unreachable[2, 1]
    assert network.upload == Network.of(ids(3), cells_of([100] * 3)).upload
    assert network.open_nodes == (0,)


@pytest.mark.parametrize("open_nodes", [1, 2])
def test_plan_for_sixty_four_members_behind_nat_avoids_unreachable_pairs(open_nodes: int) -> None:
    rng = random.Random(1)  # noqa: S311 - seeded, not secret
    rates = [rng.choice([50, 100, 400]) for _ in range(64)]
    rates[:2] = [1_000, 1_000]
    cells = with_unreachable(cells_of(rates), nat_pairs(64, open_nodes))
    stripes = select_stripes(ids(64), cells, Workload(4 * MIB), ())
    assert not edges(stripes) & nat_pairs(64, open_nodes)
