"""The text of ``greedw topology``."""

from typing import Any

import pytest
from msgspec.structs import replace

from greedw_cli.observation.plan_text import draw_stripes, other_stripes_text
from greedw_cli.observation.topology import plan_heading, prediction_text, topology_lines
from greedw_p2p.cluster.node.status import ModeStatus
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.plan.explain.responses import StripeStatus
from greedw_p2p.plan.trees.shape import TreeShape
from greedw_p2p.testing.cluster import SimCluster
from tests.support.cli.node_details import node
from tests.support.statuses import job_with

SECOND_US = 1_000_000
STAR = {"pi-1": "attic", "pi-2": "attic"}
CHAIN = {"pi-1": "pi-2", "pi-2": "attic"}


def test_single_tree_is_drawn_without_a_title() -> None:
    lines = draw_stripes(TreeShape.TREE, [StripeStatus(100, "attic", STAR, STAR)], 80)
    assert lines == ["attic ─┬─ pi-1", "       └─ pi-2"]


def test_every_stripe_is_drawn_with_both_trees_if_they_differ() -> None:
    stripes = [StripeStatus(75, "attic", STAR, CHAIN), StripeStatus(25, "attic", CHAIN, CHAIN)]
    assert draw_stripes(TreeShape.TREE, stripes, 80) == [
        "stripe 1, 75 % of the payload",
        "  up    attic ─┬─ pi-1",
        "               └─ pi-2",
        "  down  attic ─── pi-2 ─── pi-1",
        "stripe 2, 25 % of the payload",
        "  attic ─── pi-2 ─── pi-1",
    ]


def test_summary_counts_the_stripes_after_the_first() -> None:
    assert other_stripes_text(TreeShape.TREE, 1) == ""
    assert other_stripes_text(TreeShape.RING, 8) == "and 7 more stripes: ring"
    assert other_stripes_text(TreeShape.MIXED, 4) == "and 3 more stripes: different trees"


@pytest.mark.parametrize(
    ("job", "use"),
    [
        ({"state": "finished"}, "A job would use"),
        ({"state": "preparing"}, "A job would use"),
        ({"state": "running"}, "The job's rounds use"),
        ({"state": "waiting"}, "The job waits. Its rounds would use"),
        (
            {"ways": ModeStatus("pi-1", "pi-1", 1, 2)},
            "pi-1 trains in single-node mode. Data-parallel rounds would use",
        ),
    ],
)
def test_heading_says_whether_the_plan_is_in_use(job: dict[str, Any], use: str) -> None:
    tree = replace(node().topology, shares={"attic": 1, "pi-1": 1}, stripes=1)
    seen = node(jobs=(job_with(**job),), topology=tree)
    assert plan_heading(seen) == f"{use} one tree, without pi-2."


@pytest.mark.slow_variants
@pytest.mark.parametrize("style", [PlanStyle.RING, PlanStyle.CHAIN, PlanStyle.SHARDED_STAR])
def test_plan_of_long_names_fits_80_columns(style: PlanStyle) -> None:
    cluster = SimCluster(4, seed=1)
    for host in cluster.hosts:
        host.name = f"workstation-in-the-basement-{host.name}"
    cluster.found()
    for number in range(1, 4):
        cluster.join(number)
    cluster.run_until(lambda: cluster.are_members(*range(4)), within_us=20 * SECOND_US)
    cluster.submit(0, epochs=1000, style=style)
    cluster.run_until(lambda: cluster.job_state(0) == "running", within_us=20 * SECOND_US)
    status = cluster.status(0)
    lines = topology_lines(status, 80)
    assert max(map(len, lines)) <= 80
    drawing = "\n".join(lines).split("\n\n")[1]
    trees = 1 if style is PlanStyle.RING else status.topology.stripes
    assert all(drawing.count(host.name) >= trees for host in cluster.hosts)


@pytest.mark.parametrize("predicted_ms", [None, 0.0])
def test_no_prediction_is_shown_without_a_plan_or_a_peer(predicted_ms: float | None) -> None:
    assert prediction_text(replace(node().topology, predicted_ms=predicted_ms)) == ""
