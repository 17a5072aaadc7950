"""Validation of the prediction model against times measured on shaped networks."""

import random
from fractions import Fraction

import pytest

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.limits import MIB
from greedw_p2p.plan import compiled_loops, prediction
from greedw_p2p.plan.costs.bounds import bound_ns_per_mib
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.prediction import loads_of
from greedw_p2p.plan.stripe_selection import predict, scored_candidates
from greedw_p2p.plan.trees.candidates import striped_candidates
from greedw_p2p.plan.view import Stripe, Workload

from .testbeds import LARGE, MEDIUM, SHAPED, SMALL, bed, bound_s, cells_of, ids

# Median seconds, measured with a prototype and static plans: ring stripes, four trees, or else one
# greedy tree.
MEASURED = {
    ("homogeneous8", PlanStyle.RING): (0.0601, 0.500, 7.60),
    ("homogeneous8", PlanStyle.STRIPED): (0.063, 0.508, 7.66),
    ("homogeneous8", PlanStyle.CHAIN): (None, 0.67, None),
    ("homogeneous8", PlanStyle.STAR): (None, 2.33, None),
    ("one_slow8", PlanStyle.GREEDY): (0.1365, 1.131, 16.94),
    ("hetero8", PlanStyle.GREEDY): (0.139, 1.137, 17.06),
    ("two_sites8", PlanStyle.GREEDY): (0.1155, 0.99, 14.08),
    ("spread16", PlanStyle.GREEDY): (0.140, 1.14, 16.96),
}


def _best_stripes(network: Network, traffic: Workload) -> tuple[Stripe, ...]:
    if traffic.style is PlanStyle.STRIPED:
        return next(striped_candidates(network, 4)).stripes
    return min(scored_candidates(network, traffic), key=lambda option: option.predicted_ns).stripes


@pytest.mark.parametrize(("name", "style"), MEASURED)
def test_predicted_times_are_within_ten_percent_of_measured_ones(
    name: str, style: PlanStyle
) -> None:
    network = bed(name)
    for nbytes, measured_s in zip((SMALL, MEDIUM, LARGE), MEASURED[name, style], strict=True):
        if measured_s is not None:
            traffic = Workload(nbytes, style)
            predicted = predict(_best_stripes(network, traffic), network, traffic)
            assert predicted / 1e9 == pytest.approx(measured_s, rel=0.10)


def test_times_on_equal_unshaped_nodes_are_within_a_quarter_of_measured_ones() -> None:
    # These runs are CPU-bound, so they depend on the machine. This one had two cores for four
    # nodes.
    network = Network.of(ids(4), cells_of([9_000] * 4))
    for style, measured_s in (
        (PlanStyle.RING, 0.177),
        (PlanStyle.CHAIN, 0.23),
        (PlanStyle.STAR, 0.41),
    ):
        traffic = Workload(LARGE, style)
        predicted = predict(_best_stripes(network, traffic), network, traffic)
        assert predicted / 1e9 == pytest.approx(measured_s, rel=0.25)


@pytest.mark.parametrize("name", SHAPED)
def test_bound_matches_the_analytic_bound_at_the_delivered_bandwidth(name: str) -> None:
    bound = bound_ns_per_mib(bed(name)) * LARGE / MIB / 1e9
    # Adjacent cost codes are 2.2 % apart.
    assert bound == pytest.approx(bound_s(name, LARGE) / 0.956, rel=0.012)


@pytest.mark.parametrize("name", SHAPED)
def test_best_plan_is_predicted_within_the_target_ratio_of_the_bound(name: str) -> None:
    network = bed(name)
    for nbytes, ratio in ((SMALL, 1.15), (MEDIUM, 1.12), (LARGE, 1.10)):
        best = min(option.predicted_ns for option in scored_candidates(network, Workload(nbytes)))
        assert best / 1e9 <= ratio * bound_s(name, nbytes)


def _loads(stripes: tuple[Stripe, ...], count: int) -> tuple[list[Fraction], list[Fraction]]:
    """Return each node's sent and received volume in gradients, summed edge by edge."""
    total = sum(stripe.weight for stripe in stripes)
    sent, received = [Fraction(0)] * count, [Fraction(0)] * count
    for stripe in stripes:
        part = Fraction(stripe.weight, total)
        for node, parent in enumerate(stripe.up.parents):
            if node != parent:
                sent[node] += part
                received[parent] += part
        for node, parent in enumerate(stripe.down.parents):
            if node != parent:
                sent[parent] += part
                received[node] += part
    return sent, received


@pytest.mark.parametrize("name", SHAPED)
def test_candidate_loads_match_their_edges_and_bound_the_predicted_time(name: str) -> None:
    network = bed(name)
    for style in PlanStyle:
        for option in scored_candidates(network, Workload(MEDIUM, style)):
            loads = loads_of(option.stripes, network)
            sent, received = _loads(option.stripes, len(network))
            assert [Fraction(part, loads.total) for part in loads.up] == sent
            assert [Fraction(part, loads.total) for part in loads.down] == received
            busiest = max(
                *(s * c for s, c in zip(sent, network.upload, strict=True)),
                *(r * c for r, c in zip(received, network.download, strict=True)),
                sum(part for one, other, part in loads.cuts if (one, other) == (0, 1))
                * Fraction(network.cuts.costs[0][-1], loads.total),
            )
            assert loads.bottleneck_ns_per_mib(network) == int(busiest)
            assert option.predicted_ns >= int(busiest) * MEDIUM // MIB


def test_one_tree_crosses_the_cut_once_each_way_and_the_ring_twice() -> None:
    network = bed("two_sites8")
    tree = _best_stripes(network, Workload(LARGE, PlanStyle.GREEDY))
    assert loads_of(tree, network).cuts == ((0, 1, 1), (1, 0, 1))
    ring = _best_stripes(network, Workload(LARGE, PlanStyle.RING))
    loads = loads_of(ring, network)
    assert all(14 <= 8 * part // loads.total <= 16 for _, _, part in loads.cuts)


@pytest.mark.parametrize("count", [2, 7, 40])
def test_compiled_loops_match_the_python_reference(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(count)  # noqa: S311 - seeded, not secret
    rates = [rng.randrange(50, 400) for _ in range(count)]
    sites = [rng.randrange(3) for _ in range(count)]
    network = Network.of(ids(count), cells_of(rates, sites=sites, cut_mbit=20))
    found: list[list[tuple[str, tuple[Stripe, ...], int]]] = []
    for least in (1 << 30, 0):
        monkeypatch.setattr(compiled_loops, "COMPILED_NODES_MIN", least)
        made = scored_candidates(network, Workload(SMALL, PlanStyle.STRIPED))
        made += scored_candidates(network, Workload(SMALL, PlanStyle.GREEDY))
        found.append([(o.name, o.stripes, o.predicted_ns) for o in made])
    assert compiled_loops.LOOPS.for_nodes(count) is not None
    assert found[0] == found[1]


def test_order_from_the_root_down_has_parents_first() -> None:
    parents = (2, 0, 2, 1, 2)
    order = prediction.top_down_reference(parents)
    assert sorted(order) == list(range(5))
    assert all(order.index(p) <= order.index(n) for n, p in enumerate(parents))
