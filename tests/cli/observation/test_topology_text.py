from typing import Any

import msgspec

from greedw_cli.observation.topology import (
    draw_topology,
    mark_unreachable,
    more_stripes,
    prediction_text,
)
from greedw_p2p.node.status import EdgeStatus, TopologyStatus
from greedw_p2p.plan.trees.shape import TreeShape


def topology(**changes: Any) -> TopologyStatus:
    default = TopologyStatus(
        entry=9,
        root="attic",
        edges=(
            EdgeStatus("pi-1", "attic", 940.0, 940.0, 0.2),
            EdgeStatus("pi-2", "attic", 46.0, 46.0, 0.4),
        ),
        shares={},
        predicted_ms=2.8,
        bound_ms=2.5,
        links_known=6,
        links_wanted=6,
        stripes=1,
    )
    return msgspec.structs.replace(default, **changes)


def test_single_tree_is_drawn_without_a_stripe_note() -> None:
    assert draw_topology(topology()) == ["attic ─┬─ pi-1", "       └─ pi-2"]
    assert more_stripes(topology()) == ""


def test_first_tree_is_drawn_and_the_other_stripes_are_counted() -> None:
    assert draw_topology(topology(stripes=2))[-1] == "and 1 more stripe: tree"
    ring = topology(form=TreeShape.RING, stripes=8)
    assert draw_topology(ring)[-1] == "and 7 more stripes: ring"
    assert (
        more_stripes(topology(form=TreeShape.MIXED, stripes=4))
        == "and 3 more stripes: different trees"
    )


def test_up_and_down_trees_are_both_drawn_if_they_differ() -> None:
    down = (
        EdgeStatus("pi-1", "pi-2", 940.0, 940.0, 0.2),
        EdgeStatus("pi-2", "attic", 46.0, 46.0, 0.4),
    )
    assert draw_topology(topology(down_edges=down)) == [
        "up    attic ─┬─ pi-1",
        "             └─ pi-2",
        "down  attic ─── pi-2 ─── pi-1",
    ]


def test_unreachable_nodes_are_marked_in_both_trees() -> None:
    down = (EdgeStatus("pi-2", "attic", None, None, None),)
    tree = mark_unreachable(topology(down_edges=down, unreachable=("pi-2",)))
    assert [edge.node for edge in tree.edges] == ["pi-1", "pi-2 (unreachable)"]
    assert [edge.node for edge in tree.down_edges] == ["pi-2 (unreachable)"]


def test_no_tree_or_prediction_is_shown_without_a_plan() -> None:
    none = topology(root=None, edges=(), predicted_ms=None)
    assert draw_topology(none) == []
    assert prediction_text(none) == ""


def test_single_node_has_no_all_reduce_prediction() -> None:
    assert prediction_text(topology(root="attic", edges=(), predicted_ms=0.0, bound_ms=0.0)) == ""
