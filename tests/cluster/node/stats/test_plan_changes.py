import re

from greedw_p2p.cluster.node.stats.plan_changes import (
    MEMBERS_CHANGED,
    describe_plan_change,
    format_first_tree,
    format_names,
    plan_change_reason,
)
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import EntryIndex, Incarnation, NodeId
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.scale import code_of_cost, code_of_latency
from greedw_p2p.plan.view import Stripe, Tree, View, Workload

A, B, C, D, E = MEMBERS = tuple(NodeId(letter * 32) for letter in "abcde")
NAMES = {A: "attic", B: "lab", C: "pi-1", D: "pi-2", E: "pi-3"}


def name_of(node: NodeId) -> str:
    return NAMES[node]


def stripe(up: tuple[int, ...], down: tuple[int, ...] | None = None) -> Stripe:
    return Stripe(1, Tree(up), Tree(up if down is None else down))


def cell(writer: NodeId, peer: NodeId, mbit: int, version: int = 1) -> LinkCell:
    cost = code_of_cost(2**20 * 8 * 1000 // mbit)
    return LinkCell(writer, peer, Incarnation(1), version, code_of_latency(100), cost)


TREE = (stripe((0, 0, 0, 2, 2)),)
RING = tuple(
    stripe(
        tuple(n if n == root else (n + 1) % 5 for n in range(5)),
        tuple(n if n == root else (n - 1) % 5 for n in range(5)),
    )
    for root in range(5)
)


def view(
    stripes: tuple[Stripe, ...] = TREE,
    links: tuple[LinkCell, ...] = (),
    members: tuple[NodeId, ...] = MEMBERS,
    traffic: Workload = Workload(1000),  # noqa: B008 - frozen
) -> View:
    since = (EntryIndex(1),) * len(links)
    return View(EntryIndex(3), members, links, since, (), (), (), traffic, stripes)


def test_plan_change_names_previous_shape_only_if_shape_changed() -> None:
    assert describe_plan_change(view(), view(RING)) == "5 ring stripes (was one tree)"
    assert describe_plan_change(view(RING), view()) == "one tree (was 5 ring stripes)"
    assert describe_plan_change(view(), view((stripe((1, 1, 1, 2, 2)),))) == "one tree"


def test_first_tree_is_formatted_from_its_root() -> None:
    assert format_first_tree(view(), name_of) == "attic > lab, pi-1; pi-1 > pi-2, pi-3"


def test_reason_is_the_used_link_that_changed_most() -> None:
    before = (cell(A, B, 200), cell(A, C, 200), cell(B, D, 200))
    after = (cell(A, B, 150, 2), cell(A, C, 40, 2), cell(B, D, 10, 2))
    reason = plan_change_reason(view(links=before), view(links=after), name_of)
    assert reason.startswith("the link pi-1 - attic was ")
    assert "Mbit/s" in reason


def test_links_of_all_stripes_count_as_used() -> None:
    before, after = (cell(D, E, 200),), (cell(D, E, 40, 2),)  # not an edge of the tree
    unused = plan_change_reason(view(links=before), view(links=after), name_of)
    used = plan_change_reason(view(links=before), view(RING, links=after), name_of)
    assert unused == "measurements of other links"
    assert used.startswith("the link pi-3 - pi-2 ")


def test_reason_is_a_node_uplink_if_that_changed_most() -> None:
    costs = [code_of_cost(2**20 * 8 * 1000 // mbit) for mbit in (200, 20)]
    own = [LinkCell(D, D, Incarnation(1), 1, -1, costs[0], cost) for cost in costs]
    reason = plan_change_reason(
        view(links=(cell(A, B, 200), own[0])), view(links=(cell(A, B, 150, 2), own[1])), name_of
    )
    assert re.fullmatch(
        r"the uplink of pi-2 was (19|20)\d Mbit/s, is now (19|20) Mbit/s", reason
    ), reason


def test_new_measurement_ranks_below_a_changed_one() -> None:
    before, after = (cell(A, B, 200),), (cell(A, B, 150, 2), cell(A, C, 10))
    reason = plan_change_reason(view(links=before), view(links=after), name_of)
    assert reason.startswith("the link lab - attic ")
    reason = plan_change_reason(view(), view(links=(cell(A, C, 10),)), name_of)
    assert reason.startswith("the link pi-1 - attic was unknown, is now 9.9 Mbit/s, ")


def test_membership_and_job_changes_have_their_own_reasons() -> None:
    three = view((stripe((0, 0, 0)),), members=(A, B, C))
    assert plan_change_reason(view(), three, name_of) == MEMBERS_CHANGED
    idle = view(traffic=Workload())
    assert plan_change_reason(view(), idle, name_of) == "no job is running"
    larger = view(traffic=Workload(6_650_000, PlanStyle.RING))
    assert plan_change_reason(idle, larger, name_of) == (
        "the payload is now 6,650,000 bytes per round, with the requested plan style ring"
    )


def test_long_list_of_names_is_truncated() -> None:
    many = [A] * 20
    assert format_names(many, name_of) == ", ".join(["attic"] * 16) + ", and 4 more"
