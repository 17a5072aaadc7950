"""The README's picture of a tree shows the planner's current output."""

from pathlib import Path

from tree_picture import MACHINES, picture, plan_of

ROOT = Path(__file__).parents[2]


def test_picture_is_up_to_date():
    assert (ROOT / "docs" / "tree.svg").read_text(encoding="utf-8") == picture(MACHINES)


def test_caption_is_true_of_the_plan():
    plan = plan_of(MACHINES)
    times = {round(plan.units_of(node) * machine.slowdown) for node, machine in MACHINES.items()}
    assert len(times) == 1
    hubs = {edge.parent for edge in plan.tree.edges_of(plan.nodes)}
    assert {MACHINES[hub].up_mbit for hub in hubs} == {400}
