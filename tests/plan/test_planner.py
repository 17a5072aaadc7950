import random
from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.process.kernels import planner_loops
from greedw_p2p.config import Address, Config, Member
from greedw_p2p.ids import EntryIndex, Incarnation, NodeId
from greedw_p2p.limits import CHUNK_BYTES_MAX, KIB, MIB
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.scale import code_of_cost
from greedw_p2p.plan.fold import genesis_view, next_view, preferred_root
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.stripe_selection import select_stripes
from greedw_p2p.plan.view import View, ViewDelta, Workload
from greedw_p2p.record import pack, unpack
from tests.support.views import view_of

from .line_count import lines_run

NODES = tuple(NodeId(f"{number:032x}") for number in range(16))

SMALL, MEDIUM, LARGE = 800_000, 6_650_000, 100_000_000


def _view(mbits: Sequence[int]) -> View:
    """Return a fully measured view of nodes with the given symmetric bandwidths."""
    count = len(mbits)
    config = Config(
        tuple(
            Member(NODES[n], Incarnation(1), f"node-{n}", Address("127.0.0.1", 1_000 + n))
            for n in range(count)
        )
    )
    cells = tuple(
        LinkCell(NODES[a], NODES[b], Incarnation(1), 1, 10, _code(min(mbits[a], mbits[b])))
        for a in range(count)
        for b in range(count)
        if a != b
    )
    return next_view(genesis_view(config), config, ViewDelta(cells), Workload())


def _code(mbit: int) -> int:
    return code_of_cost(MIB * 8_000 // mbit)


def _edges(plan: Plan) -> set[frozenset[NodeId]]:
    edges = plan.tree.edges_of(plan.nodes)
    return {frozenset((e.node, e.parent)) for e in edges if e.node != e.parent}


FAST = 8_000
BEDS = {
    "homogeneous": [200] * 8,
    "one slow": [50, *[200] * 7],
    "unequal": [50, 50, 100, 100, 200, 200, 400, 400],
    "fast": [FAST] * 4,
    "pair": [200, 200],
    "alone": [200],
}


@pytest.mark.slow_variants
@pytest.mark.parametrize("bed", BEDS)
@pytest.mark.parametrize("gradient_bytes", [0, 4, SMALL, MEDIUM, LARGE])
def test_every_plan_is_complete_and_within_its_bounds(bed: str, gradient_bytes: int) -> None:
    view = _view(BEDS[bed])
    plan = make_plan(view, view.members, 128, gradient_bytes)
    assert plan.entry == view.entry
    assert plan.view_digest == view.digest()
    assert tuple(edge.node for edge in plan.tree.edges_of(plan.nodes)) == view.members
    assert len(_edges(plan)) == len(view.members) - 1
    assert sum(span.units for span in plan.spans) == 128
    assert plan.chunk_bytes % 64 == 0
    assert 16 * KIB <= plan.chunk_bytes <= CHUNK_BYTES_MAX
    assert plan.chunk_bytes <= min(plan.send_buffers) <= (2 if gradient_bytes == LARGE else 1) * MIB
    assert MIB // 4 <= plan.window_chunks * plan.chunk_bytes <= 64 * MIB
    assert plan.bound_ns <= plan.predicted_ns
    assert unpack(pack(plan), Plan) == plan


def test_a_plan_is_rooted_at_the_leader_over_the_same_edges() -> None:
    view = _view(BEDS["unequal"])
    preferred = make_plan(view, view.members, 10, SMALL)
    assert preferred.root == preferred_root(view)
    for leader in view.members:
        plan = make_plan(view, view.members, 10, SMALL, root=leader)
        assert plan.root == leader
        assert plan.tree.parent_of(plan.nodes, leader) is None
        assert _edges(plan) == _edges(preferred)
        below = {leader}
        for _ in view.members:
            below |= {child for node in below for child in plan.tree.children_of(plan.nodes, node)}
        assert below == set(view.members)


def test_a_plan_without_some_members_has_a_tree_of_its_own() -> None:
    view = _view(BEDS["unequal"])
    hub = max(view.members, key=lambda node: sum(node in edge for edge in view_edges(view)))
    rest = tuple(node for node in view.members if node != hub)
    plan = make_plan(view, rest, 100, SMALL)
    assert tuple(edge.node for edge in plan.tree.edges_of(plan.nodes)) == rest
    assert [span.node for span in plan.spans] == list(rest)
    assert make_plan(view, reversed(rest), 100, SMALL) == plan
    assert plan.root in rest


def view_edges(view: View) -> list[tuple[NodeId, NodeId]]:
    return [(e.node, e.parent) for e in view.tree.edges_of(view.members) if e.node != e.parent]


def test_plan_uses_the_current_tree_even_if_another_would_be_better() -> None:
    view = _view(BEDS["one slow"])
    chain = genesis_view(
        Config(
            tuple(
                Member(node, Incarnation(1), "n", Address("127.0.0.1", 1)) for node in view.members
            )
        )
    ).stripes
    kept = msgspec.structs.replace(view, stripes=chain)
    assert chain != view.stripes
    assert make_plan(kept, view.members, 10, SMALL).stripes == chain


def test_sizes_follow_the_gradient_and_the_network() -> None:
    slow, fast = _view(BEDS["homogeneous"]), _view(BEDS["fast"])
    sizes = [
        [make_plan(v, v.members, 8, nbytes).chunk_bytes // KIB for nbytes in (SMALL, MEDIUM, LARGE)]
        for v in (slow, fast)
    ]
    assert sizes == [[16, 32, 64], [256, 512, 512]]


def test_larger_gradients_travel_in_larger_chunks_over_a_gigabit() -> None:
    view = _view([1000] * 4)
    sizes = [make_plan(view, view.members, 8, n).chunk_bytes for n in (SMALL, MEDIUM, LARGE)]
    assert sizes == [64 * KIB, 128 * KIB, 256 * KIB]


def test_chunk_size_depends_on_a_cut_but_not_on_an_avoidable_slow_pair() -> None:
    crossing = [(a, b) for a in range(4) for b in range(4) if a // 2 != b // 2]
    slow_pairs = [], [(0, 1), (1, 0)], crossing
    views = [view_of([(1000, 1000)] * 4, pairs=dict.fromkeys(some, 50)) for some in slow_pairs]
    sizes = [make_plan(view, view.members, 8, MEDIUM).chunk_bytes // KIB for view in views]
    assert sizes == [128, 128, 32]


def test_send_buffers_grow_with_bandwidth_up_to_the_size_for_unshaped_links() -> None:
    views = [_view([mbit] * 2) for mbit in (200, 1000, 2000, FAST)]
    sizes = [make_plan(view, view.members, 8, MEDIUM).send_buffers[0] for view in views]
    assert sizes == pytest.approx([128 * KIB, MIB / 2, MIB, MIB], rel=0.1)


def test_window_is_at_least_the_size_that_benchmarks_require() -> None:
    # Equal nodes at 200 Mbit: a chain moves the gradient at half of 25 MB/s.
    slow = _view(BEDS["homogeneous"])
    plan = make_plan(slow, slow.members, 8, LARGE)
    total = plan.window_chunks * plan.chunk_bytes * len(plan.stripes)
    assert total >= 0.25 * 12_500_000
    fast = _view(BEDS["fast"])
    for nbytes in (SMALL, LARGE):
        plan = make_plan(fast, fast.members, 8, nbytes)
        assert plan.window_chunks * plan.chunk_bytes >= 8 * MIB


@pytest.mark.parametrize("bed", ["homogeneous", "one slow", "unequal"])
def test_the_send_buffers_of_the_busiest_node_hold_ten_to_twenty_milliseconds(bed: str) -> None:
    mbits = BEDS[bed]
    view = _view(mbits)
    plan = make_plan(view, view.members, 8, MEDIUM)
    held_s = [0.0] * len(mbits)
    for node, mbit in enumerate(mbits):
        buffer = plan.send_buffer_of(plan.nodes[node])
        for stripe in plan.stripes:
            flows = stripe.down.parents.count(node) - (stripe.down.parents[node] == node)
            flows += stripe.up.parents[node] != node
            held_s[node] += flows * buffer / (mbit * 125_000)
    assert 0.010 <= max(held_s) <= 0.020


def test_bound_matches_the_known_values_of_the_testbeds() -> None:
    # M = 6.65 MB at 95.6 % of 200 and 50 Mbit/s: 0.4657 s with equal nodes, 1.065 s with one slow
    # node.
    for mbits, bound_s in (([191] * 8, 0.4657 * 1.0), ([48, *[191] * 7], 1.065 * 1.04)):
        view = _view(mbits)
        plan = make_plan(view, view.members, 8, MEDIUM)
        assert plan.bound_ns == pytest.approx(bound_s * 1e9, rel=0.06)


def test_plan_with_one_slow_node_is_within_ten_percent_of_the_bound() -> None:
    view = _view(BEDS["one slow"])
    plan = make_plan(view, view.members, 8, MEDIUM)
    assert plan.predicted_ns < 1.10 * plan.bound_ns


@pytest.mark.slow
def test_planning_a_thousand_nodes_runs_no_loop_over_their_million_pairs() -> None:
    planner_loops()
    rng = random.Random(3)  # noqa: S311 - seeded, not secret
    nodes = tuple(NodeId(f"{number:032x}") for number in range(1_000))
    codes = [rng.randrange(60) for _ in nodes]
    cells = tuple(
        LinkCell(nodes[a], nodes[b], Incarnation(1), 1, rng.randrange(60), max(codes[a], codes[b]))
        for a in range(1_000)
        for b in rng.sample(range(1_000), 40)
        if a != b
    )
    plans: list[Plan] = []

    def decide_and_plan() -> None:
        traffic = Workload(LARGE)
        stripes = select_stripes(nodes, cells, traffic, ())
        marks = (EntryIndex(1),) * len(cells)
        view = View(EntryIndex(1), nodes, cells, marks, (), (), (), traffic, stripes)
        plans.append(make_plan(view, nodes, 10_000, LARGE))

    # Measured: 820,000 lines (0.07 s) for 40,000 cells.
    assert lines_run(decide_and_plan) < 1_200_000
    assert len(_edges(plans[0])) == 999


# -- attempts after the first one -----------------------------------------------------------------


def _neighbours_in_a_plan(count: int) -> tuple[View, tuple[NodeId, NodeId]]:
    """Return a view and a pair of nodes that are adjacent in its tree."""
    view = _view([100 + 10 * n for n in range(count)])
    edge = next(e for e in view.tree.edges_of(view.members) if e.node != e.parent)
    return view, (edge.node, edge.parent)


@pytest.mark.parametrize("count", [3, 5, 6, 7, 12])
def test_an_edge_to_avoid_is_not_in_the_tree(count: int) -> None:
    view, pair = _neighbours_in_a_plan(count)
    for avoid in (pair, (pair[1], pair[0])):
        plan = make_plan(view, view.members, 50, SMALL, view.members[0], avoid=[avoid])
        assert frozenset(pair) not in _edges(plan)
        assert len(_edges(plan)) == count - 1
        assert plan.root == view.members[0]


@pytest.mark.slow
@given(
    count=st.integers(2, 9),
    star=st.booleans(),
    data=st.data(),
)
def test_tree_avoids_the_given_edges_whenever_such_a_tree_exists(
    count: int,
    star: bool,
    data: st.DataObject,
) -> None:
    view = _view([200] * count)
    nodes = view.members
    pairs = [(a, b) for a in nodes for b in nodes if a < b]
    avoid = data.draw(st.lists(st.sampled_from(pairs), unique=True, max_size=len(pairs)))
    root = data.draw(st.sampled_from(nodes))
    plan = make_plan(view, nodes, 50, SMALL, root, avoid=avoid, star=star)
    assert tuple(edge.node for edge in plan.tree.edges_of(plan.nodes)) == nodes
    assert len(_edges(plan)) == count - 1
    assert plan.root == root
    reached, frontier = {root}, [root]
    while frontier:
        one = frontier.pop()
        near = {n for n in nodes if n not in reached and tuple(sorted((one, n))) not in avoid}
        reached |= near
        frontier += near
    if len(reached) == count:
        assert not _edges(plan) & {frozenset(pair) for pair in avoid}


def test_star_attaches_every_node_to_the_root_except_over_avoided_edges() -> None:
    view = _view([200] * 6)
    root, far, *others = view.members
    plan = make_plan(view, view.members, 50, SMALL, root, avoid=[(far, root)], star=True)
    assert plan.tree.children_of(plan.nodes, root) == tuple(others)
    assert plan.tree.parent_of(plan.nodes, far) == others[0]


def test_remaining_nodes_keep_their_samples_when_a_node_drops_out() -> None:
    view = _view(BEDS["unequal"])
    whole = make_plan(view, view.members, 128, SMALL)
    rest = view.members[1:]
    plan = make_plan(view, rest, 128, SMALL, before=[view.members])
    for node in rest:
        assert set(whole.spans_of(node)) <= set(plan.spans_of(node))
    assert plan.units_of(view.members[0]) == 0
    assert sum(span.units for span in plan.spans) == 128
