"""Text for all-reduce plans: tree drawings, bottlenecks and lower bounds."""

from collections.abc import Sequence
from typing import Final

from greedw_cli import formatting
from greedw_cli.console import make_console
from greedw_cli.observation.tree_text import children_of, draw, wrapped
from greedw_p2p.plan.explain.link_load import BoundBy, NetworkPart
from greedw_p2p.plan.explain.responses import LimitStatus, PlanStatus, StripeStatus
from greedw_p2p.plan.trees.shape import TreeShape

_NAMED_MAX: Final = 4
"""Maximum number of nodes listed by name for each side of a network cut between sites."""

_INDENT: Final = "  "
_TITLE_COLUMNS: Final = 6


def draw_stripes(form: TreeShape, stripes: Sequence[StripeStatus], width: int) -> list[str]:
    """Draw all stripes. Those of a ring differ only in their root, so its cycle is drawn once."""
    if len(stripes) == 1:
        return _draw_stripe(stripes[0], width)
    if form is TreeShape.RING:
        return wrapped(_ring_text(stripes), width)
    lines: list[str] = []
    for number, stripe in enumerate(stripes, 1):
        lines.append(f"stripe {number}, {stripe.percent:.0f} % of the payload")
        lines += [_INDENT + line for line in _draw_stripe(stripe, width - len(_INDENT))]
    return lines


def _draw_stripe(stripe: StripeStatus, width: int) -> list[str]:
    """Draw one tree, or the reduce and broadcast trees if they differ."""
    if stripe.up == stripe.down:
        return draw(stripe.root, children_of(stripe.up), width)
    up, down = (
        draw(stripe.root, children_of(parents), width - _TITLE_COLUMNS)
        for parents in (stripe.up, stripe.down)
    )
    return [*_titled("up", up), *_titled("down", down)]


def _ring_text(stripes: Sequence[StripeStatus]) -> str:
    """List the nodes in the order in which they send, back to the first."""
    successor = {node: parent for stripe in stripes for node, parent in stripe.up.items()}
    successor |= {parent: node for stripe in stripes for node, parent in stripe.down.items()}
    cycle = [stripes[0].root]
    for _ in successor:
        cycle.append(successor[cycle[-1]])
    return " > ".join(cycle)


def other_stripes_text(form: TreeShape, stripes: int) -> str:
    """Describe the stripes after the first; empty if there is only one stripe."""
    if stripes < 2:
        return ""
    kind = "different trees" if form is TreeShape.MIXED else form.value
    return f"and {formatting.plural(stripes - 1, 'more stripe')}: {kind}"


def draw_first_stripe(plan: PlanStatus) -> list[str]:
    """Draw a plan's first stripe, followed by the number of other stripes."""
    more = other_stripes_text(plan.form, len(plan.stripes))
    return [*_draw_stripe(plan.stripes[0], make_console().width), *([more] if more else [])]


def bottleneck_cell(limit: LimitStatus | None) -> str:
    """Describe a plan's bottleneck and its bandwidth briefly, for a table cell."""
    if limit is None:
        return "nothing"
    return (
        f"{_network_part_text(limit, named_max=1)}, {formatting.bandwidth(limit.mbit)}, "
        f"{limit.carries:.2g} x"
    )


def bottleneck_text(limit: LimitStatus | None) -> str:
    """Describe a plan's bottleneck in a sentence."""
    if limit is None:
        return "Bottleneck: none, the cluster has one node."
    alike = f" (and {limit.alike} more with equal load)" if limit.alike else ""
    load = (
        f"{_network_part_text(limit, named_max=_NAMED_MAX)}{alike}, which carries "
        f"{limit.carries:.2g} x the "
        f"payload at {formatting.bandwidth(limit.mbit)} in {formatting.millis(limit.busy_ms)}"
    )
    if limit.is_deep:
        return f"Tree depth accounts for most of the time. Highest load: {load}."
    return f"Bottleneck: {load}."


def lower_bound_text(plan: PlanStatus, members: int) -> str:
    """Describe the lower bound on the all-reduce time and its cause."""
    reason = {
        BoundBy.NODE: "the slowest node must send and receive the payload once",
        BoundBy.CUT: "the payload must cross between sites in both directions",
        BoundBy.FORWARDING: (
            "nodes without a direct link must relay through nodes that all can reach"
        ),
        BoundBy.TOGETHER: f"the nodes must transfer the payload {2 * (members - 1)} times in total",
    }[plan.bound_by]
    return f"Lower bound: {formatting.millis(plan.bound_ms)}, because {reason}."


def ratio_to_bound(predicted_ms: float, plan: PlanStatus) -> str:
    """Format a time as a multiple of the lower bound."""
    return f"{predicted_ms / plan.bound_ms:.2f} x" if plan.bound_ms else "-"


def _network_part_text(limit: LimitStatus, named_max: int) -> str:
    first, between = ("between", "and") if limit.both_ways else ("from", "to")
    match limit.part:
        case NetworkPart.CUT:
            one, other = (_site_text(names, named_max) for names in (limit.nodes, limit.beyond))
            return f"the cut {first} {one} {between} {other}"
        case NetworkPart.PAIR:
            return f"the link {first} {limit.nodes[0]} {between} {limit.nodes[1]}"
        case _:
            links = "uplink and downlink" if limit.both_ways else limit.part.value
            return f"the {links} of {limit.nodes[0]}"


def _site_text(names: tuple[str, ...], named_max: int) -> str:
    more = f" + {len(names) - named_max}" if len(names) > named_max else ""
    listed = ", ".join(names[:named_max])
    return f"({listed}{more})" if len(names) > 1 else listed


def _titled(title: str, lines: list[str]) -> list[str]:
    return [f"{title if n == 0 else '':<{_TITLE_COLUMNS}}{line}" for n, line in enumerate(lines)]
