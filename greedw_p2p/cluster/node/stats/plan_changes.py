"""Descriptions of a plan change: the old and new shape, and the measurement behind it."""

from collections.abc import Callable, Sequence

from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.scale import (
    COST_CODES_PER_DOUBLING,
    LATENCY_CODES_PER_DOUBLING,
    latency_us,
    mbit_of,
)
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.trees.shape import describe_shape, shape_of
from greedw_p2p.plan.view import View, Workload

NAMED_MAX = 16
"""Maximum number of nodes named in one line."""

MEMBERS_CHANGED = "the members changed"

NameOf = Callable[[NodeId], str]


def describe_plan_change(before: View, after: View) -> str:
    """Describe the new plan's shape, and the old shape if it differs."""
    was, now = (
        describe_shape(shape_of(view.stripes), len(view.stripes)) for view in (before, after)
    )
    return now if was == now else f"{now} (was {was})"


def format_first_tree(view: View, name_of: NameOf) -> str:
    """Format the first stripe's tree as each parent with its children, root first."""
    children: dict[NodeId, list[NodeId]] = {}
    for edge in view.tree.edges_of(view.members):
        if edge.node != edge.parent:
            children.setdefault(edge.parent, []).append(edge.node)
    order = [view.root, *sorted(node for node in children if node != view.root)]
    parts = [
        f"{name_of(parent)} > {format_names(children[parent], name_of)}"
        for parent in order[:NAMED_MAX]
        if parent in children
    ]
    return "; ".join(parts)


def format_names(nodes: Sequence[NodeId], name_of: NameOf) -> str:
    """Join up to ``NAMED_MAX`` node names, followed by a count of the rest."""
    named = [name_of(node) for node in nodes[:NAMED_MAX]]
    if len(nodes) > NAMED_MAX:
        named.append(f"and {len(nodes) - NAMED_MAX} more")
    return ", ".join(named)


def plan_change_reason(before: View, after: View, name_of: NameOf) -> str:
    """Return the reason for a plan change, such as the link in use whose cost changed most."""
    if before.members != after.members:
        return MEMBERS_CHANGED
    if not before.workload.is_same_job(after.workload):
        return _describe_traffic(after.workload)
    lost_link = _describe_lost_link(before, after, name_of)
    if lost_link:
        return lost_link
    node_keys = frozenset((node, node) for node in after.members)
    used = node_keys | _pairs_in_use(before) | _pairs_in_use(after)
    cells = [
        (before.link_of.get(pair), after.link_of[pair])
        for pair in sorted(used)
        if pair in after.link_of
    ]
    # Format only the largest changes: a large cluster has hundreds of cells.
    changes = [_cell_changes(old, new) for old, new in cells]
    largest_change = max((max(steps) for steps in changes), default=0)
    if not largest_change:
        return "measurements of other links"
    return max(
        reason
        for (old, new), steps in zip(cells, changes, strict=True)
        if largest_change in steps
        for step, reason in zip(steps, _describe_cell_changes(old, new, name_of), strict=True)
        if step == largest_change
    )


def _describe_lost_link(before: View, after: View, name_of: NameOf) -> str:
    """Describe a link of the old plan that became unreachable, or return "" if none did."""
    unreachable = network_of(after).unreachable
    position = {node: place for place, node in enumerate(after.members)}
    lost = [
        pair
        for pair in sorted(_pairs_in_use(before))
        if unreachable[position[pair[0]], position[pair[1]]]
    ]
    if not lost:
        return ""
    one, other = lost[0]
    return f"{name_of(one)} and {name_of(other)} cannot connect to each other"


def _cell_changes(old: LinkCell | None, new: LinkCell) -> tuple[int, ...]:
    """Return the change in each of a cell's values, as a distance between cost codes.

    A node cell has two values, downlink and uplink. A link cell has one: the larger of its cost and
    latency changes.
    """
    cost, latency = (CODE_UNKNOWN, CODE_UNKNOWN) if old is None else (old.cost, old.latency)
    if new.is_node_cell:
        sent_cost = CODE_UNKNOWN if old is None else old.sent_cost
        return _code_distance(cost, new.cost), _code_distance(sent_cost, new.sent_cost)
    latency_change = (
        _code_distance(latency, new.latency) * COST_CODES_PER_DOUBLING // LATENCY_CODES_PER_DOUBLING
    )
    return (max(_code_distance(cost, new.cost), latency_change),)


def _describe_cell_changes(old: LinkCell | None, new: LinkCell, name_of: NameOf) -> tuple[str, ...]:
    """Describe the old and new values of a cell, in the order of ``_cell_changes``."""
    cost, latency = (CODE_UNKNOWN, CODE_UNKNOWN) if old is None else (old.cost, old.latency)
    if new.is_node_cell:
        name, sent_cost = name_of(new.writer), CODE_UNKNOWN if old is None else old.sent_cost
        return (
            (
                f"the downlink of {name} was {_format_bandwidth(cost)}, is now "
                f"{_format_bandwidth(new.cost)}"
            ),
            (
                f"the uplink of {name} was {_format_bandwidth(sent_cost)}, is now "
                f"{_format_bandwidth(new.sent_cost)}"
            ),
        )
    change = f"was {_format_link(cost, latency)}, is now {_format_link(new.cost, new.latency)}"
    return (f"the link {name_of(new.peer)} - {name_of(new.writer)} {change}",)


def _code_distance(was: int, now: int) -> int:
    """Return the distance between two codes; a change from or to unknown counts as 1."""
    return int(was != now) if CODE_UNKNOWN in (was, now) else abs(now - was)


def _describe_traffic(traffic: Workload) -> str:
    if not traffic.nbytes:
        return "no job is running"
    style_note = (
        ""
        if traffic.style is PlanStyle.AUTO
        else f", with the requested plan style {traffic.style}"
    )
    return f"the payload is now {traffic.nbytes:,} bytes per round{style_note}"


def _pairs_in_use(view: View) -> frozenset[tuple[NodeId, NodeId]]:
    """Return the endpoints of every tree edge, in both orders."""
    trees = [tree for stripe in view.stripes for tree in (stripe.up, stripe.down)]
    return frozenset(
        pair
        for tree in trees
        for edge in tree.edges_of(view.members)
        for pair in ((edge.node, edge.parent), (edge.parent, edge.node))
    )


def _format_link(cost: int, latency: int) -> str:
    """Format a link's bandwidth and latency."""
    known = [_format_bandwidth(cost)] if cost != CODE_UNKNOWN else []
    if latency != CODE_UNKNOWN:
        known.append(f"{latency_us(latency) / 1000:.2g} ms")
    return ", ".join(known) or "unknown"


def _format_bandwidth(cost: int) -> str:
    """Format a cost code as a bandwidth."""
    mbit = mbit_of(cost)
    if mbit is None:
        return "unknown"
    return f"{mbit:,.0f} Mbit/s" if mbit >= 10 else f"{mbit:.1f} Mbit/s"
