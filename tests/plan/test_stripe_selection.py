"""Stripe selection: when new stripes replace the current ones, and when they do not."""

import random
from collections.abc import Sequence

import msgspec
import pytest

from greedw_p2p.config import Address, Config, Member
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import Incarnation
from greedw_p2p.limits import MIB
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import degrees
from greedw_p2p.plan.fold import genesis_view, next_view
from greedw_p2p.plan.planner import make_plan
from greedw_p2p.plan.prediction import loads_of
from greedw_p2p.plan.stripe_selection import (
    predict,
    scored_candidates,
    select_for_network,
    select_stripes,
    with_root,
)
from greedw_p2p.plan.view import View, ViewDelta, Workload

from .testbeds import LARGE, MEDIUM, SHAPED, bed, bed_cells, cells_of, ids

NODES = ids(8)
RUNNING = Workload(MEDIUM)
CONFIG = Config(
    tuple(
        Member(node, Incarnation(1), f"node-{n}", Address("127.0.0.1", 1_000 + n))
        for n, node in enumerate(NODES)
    )
)


def _view(cells: tuple[LinkCell, ...], traffic: Workload = RUNNING) -> View:
    return next_view(genesis_view(CONFIG), CONFIG, ViewDelta(cells), traffic)


def _after(view: View, cells: Sequence[LinkCell]) -> View:
    return next_view(view, CONFIG, ViewDelta(tuple(cells)), view.workload)


def _max_degree(view: View, node: int) -> int:
    trees = [tree for stripe in view.stripes for tree in (stripe.up, stripe.down)]
    return max(degrees(tree.parents)[node] for tree in trees)


@pytest.mark.parametrize("style", PlanStyle)
def test_each_style_has_its_stripes_and_keeps_its_leader(style: PlanStyle) -> None:
    several = {PlanStyle.AUTO, PlanStyle.STRIPED, PlanStyle.RING, PlanStyle.SHARDED_STAR}
    view = _view(bed_cells("homogeneous8"), Workload(MEDIUM, style))
    assert (len(view.stripes) > 1) == (style in several)
    if style is not PlanStyle.STAR:
        assert view.root == genesis_view(CONFIG).root
    plan = make_plan(view, NODES, 8, MEDIUM)
    assert plan.stripes == view.stripes
    assert plan.predicted_ns == predict(view.stripes, bed("homogeneous8"), view.workload)
    for leader in NODES:
        led = make_plan(view, NODES, 8, MEDIUM, root=leader)
        assert led.root == leader
        assert len(led.stripes) == len(view.stripes)


@pytest.mark.parametrize("count", [5, 6, 8, 12])
def test_ring_has_the_same_predicted_time_with_any_leader(count: int) -> None:
    network = Network.of(ids(count), cells_of([200] * count))
    (ring,) = scored_candidates(network, Workload(MEDIUM, PlanStyle.RING))
    led = ring.stripes
    for leader in (*range(count), *reversed(range(count))):
        led = with_root(led, leader)
        assert led[0].up.parents[leader] == leader
        assert loads_of(led, network) == loads_of(ring.stripes, network)
        assert predict(led, network, Workload(MEDIUM)) == ring.predicted_ns


@pytest.mark.parametrize("style", [PlanStyle.GREEDY, PlanStyle.STRIPED, PlanStyle.AUTO])
def test_inner_node_becomes_a_leaf_at_a_tenth_of_its_bandwidth_and_recovers_immediately(
    style: PlanStyle,
) -> None:
    view = _view(bed_cells("homogeneous8"), Workload(MEDIUM, style))
    inner = next(node for node in range(8) if _max_degree(view, node) > 1)
    rates = [20 if node == inner else 200 for node in range(8)]
    # Only the node cells report the drop; the pair cells are unchanged.
    node_cells = [cell for cell in cells_of(rates, version=2) if cell.is_node_cell]
    fallen = _after(view, node_cells)
    load = loads_of(fallen.stripes, Network.of(NODES, fallen.links, fallen.link_updated_at))
    assert load.up[inner] == load.down[inner] == load.total
    back = [cell for cell in cells_of([200] * 8, version=3) if cell.is_node_cell]
    again = _after(fallen, back)
    network = Network.of(NODES, again.links, again.link_updated_at)
    first = predict(view.stripes, network, view.workload)
    assert predict(again.stripes, network, view.workload) * 100 <= 108 * first


def test_stripes_adapt_when_a_cut_is_halved_removed_or_restored() -> None:
    view = _view(bed_cells("two_sites8"))
    for version, mbit, style in ((2, 30, "halved"), (3, 400, "gone"), (4, 60, "back")):
        cells = bed_cells("two_sites8", cut_mbit=mbit, version=version)
        view = _after(view, cells)
        network = Network.of(NODES, view.links, view.link_updated_at)
        best = select_for_network(network, view.workload, ())
        found = predict(view.stripes, network, view.workload)
        assert found * 92 <= 100 * predict(best, network, view.workload), style


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", [name for name in SHAPED if len(SHAPED[name]) == 8])
@pytest.mark.parametrize("style", [PlanStyle.AUTO, PlanStyle.GREEDY])
def test_noise_within_the_dead_band_rarely_changes_the_stripes(name: str, style: PlanStyle) -> None:
    rng = random.Random(name)  # noqa: S311 - seeded, not secret
    cells = bed_cells(name)
    view = _view(cells, Workload(MEDIUM, style))
    stripes, changes = view.stripes, 0
    for version in range(2, 62):
        noisy = [
            msgspec.structs.replace(
                cell,
                version=version,
                cost=cell.cost + rng.choice((-3, 0, 3)),
                sent_cost=cell.sent_cost + (rng.choice((-3, 0, 3)) if cell.is_node_cell else 0),
            )
            for cell in cells
            if rng.random() < 0.2
        ]
        view = _after(view, noisy)
        changes += view.stripes != stripes
        stripes = view.stripes
    assert changes <= 2


def test_automatic_plans_use_several_stripes_only_where_they_help() -> None:
    assert len(select_for_network(bed("homogeneous8"), RUNNING, ())) == 4
    for name in ("one_slow8", "hetero8", "two_sites8", "spread16"):
        assert len(select_for_network(bed(name), Workload(LARGE), ())) == 1


def test_change_of_members_or_traffic_triggers_replanning() -> None:
    view = _view(bed_cells("hetero8"))
    ring = next_view(view, CONFIG, ViewDelta(), Workload(MEDIUM, PlanStyle.RING))
    assert len(ring.stripes) == 4
    assert ring.root == view.root
    fewer = Config(CONFIG.members[1:])
    after = next_view(ring, fewer, ViewDelta(), ring.workload)
    assert len(after.stripes) == 7
    assert (
        select_stripes(
            NODES, view.links, RUNNING, (), link_updated_at=view.link_updated_at, root=view.root
        )
        == view.stripes
    )


def test_view_records_the_entry_at_which_each_cost_last_changed() -> None:
    view = _view(bed_cells("hetero8"))
    assert set(view.link_updated_at) == {1}
    moved = msgspec.structs.replace(view.links[3], version=2, cost=view.links[3].cost + 1)
    same = msgspec.structs.replace(view.links[5], version=2, latency=9)
    view = _after(next_view(view, CONFIG, ViewDelta(), RUNNING), [moved, same])
    assert view.links[5] == same
    assert view.link_updated_at == (1, 1, 1, 3, *[1] * (len(view.links) - 4))


def test_plan_estimates_are_cached_until_the_view_changes() -> None:
    view = _view(bed_cells("hetero8"))
    plan = make_plan(view, NODES, 8, MEDIUM)
    quiet = next_view(view, CONFIG, ViewDelta(), RUNNING)
    again = make_plan(quiet, NODES, 8, MEDIUM)
    assert again.predicted_ns == plan.predicted_ns
    assert again.send_buffers is plan.send_buffers
    other = _after(view, bed_cells("homogeneous8", version=2))
    assert make_plan(other, NODES, 8, MEDIUM).bound_ns != plan.bound_ns
    assert make_plan(quiet, NODES, 8, 2 * MEDIUM).bound_ns == pytest.approx(
        2 * plan.bound_ns, abs=MIB
    )


def test_cpu_bound_network_stripes_only_large_gradients() -> None:
    cells = cells_of([9_000] * 8)
    assert Network.of(NODES, cells).is_cpu_bound
    assert len(_view(cells, Workload(800_000)).stripes) == 1
    assert len(_view(cells, Workload(LARGE)).stripes) > 1
