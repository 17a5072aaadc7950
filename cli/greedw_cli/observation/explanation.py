"""Text and tables of ``greedw topology --explain``."""

from collections.abc import Iterable, Sequence
from typing import Final

from rich.table import Table

from greedw_cli import formatting
from greedw_cli.console import make_console, print_line
from greedw_cli.observation.plan_text import (
    bottleneck_cell,
    bottleneck_text,
    draw_stripes,
    lower_bound_text,
    ratio_to_bound,
)
from greedw_p2p.description.mode import PlanStyle
from greedw_p2p.plan.explain.responses import (
    AlternativeStatus,
    ExplanationStatus,
    HopStatus,
    LoadStatus,
    PlanStatus,
    RateStatus,
)
from greedw_p2p.plan.stripe_selection import GAIN_PERCENT
from greedw_p2p.plan.trees.shape import describe_shape
from greedw_p2p.sizes import format_size

_POSITIONS_MAX: Final = 5

_SOURCES: Final = {
    "probe": "measured with dedicated probes",
    "traffic": "measured on transfers that this link or node limited",
    "at least": "measured on transfers with another bottleneck; the true bandwidth may be higher",
    "best pair": "the bandwidth of the node's fastest link",
    "shared": "measured on another pair of nodes between the same sites",
    "assumed": "not measured yet; assumed to match the known links",
    "processor": "limited by the machines' processors, not by the link",
}


def print_explanation(explanation: ExplanationStatus) -> None:
    """Print the plan, its link loads and the alternatives."""
    for line in summary(explanation):
        print_line(line)
    if explanation.node is None:
        print_line("")
        plan = explanation.plan
        for line in draw_stripes(plan.form, plan.stripes, make_console().width):
            print_line(line)
    stripes = len(explanation.plan.stripes)
    tables = [hop_table(explanation.hops, stripes), load_table(explanation.loads)]
    if explanation.places:
        tables.append(
            _alternative_table(
                f"{explanation.node} moved", _best_positions(explanation), explanation.plan
            )
        )
    tables.append(_alternative_table("plan", explanation.alternatives, explanation.plan))
    for table in tables:
        if table.row_count:
            print_line("")
            make_console().print(table)
    print_line("")
    for line in legend_lines(explanation):
        print_line(line)


def summary(explanation: ExplanationStatus) -> list[str]:
    """Return the opening lines: the plan, its predicted time, bottleneck and lower bound."""
    plan = explanation.plan
    size = format_size(explanation.nbytes)
    payload = (
        f"{size} (default size, no job is running)" if explanation.is_idle else f"{size} per round"
    )
    kind = describe_shape(plan.form, len(plan.stripes))
    rooted = f", rooted at {plan.stripes[0].root}" if len(plan.stripes) == 1 else ""
    time = f"{formatting.millis(plan.predicted_ms)} for {payload}"
    ratio = ratio_to_bound(plan.predicted_ms, plan)
    lines = [f"Plan: {kind}{rooted}. Predicted all-reduce time: {time}, {ratio} the lower bound."]
    if explanation.node is not None:
        lines.insert(
            0,
            _tree_position(explanation.node, plan)
            + _bandwidth_position(explanation.loads[0], explanation.members),
        )
    return [*lines, bottleneck_text(plan.limit), lower_bound_text(plan, explanation.members)]


def _tree_position(node: str, plan: PlanStatus) -> str:
    """Describe a node's position in the trees."""
    first = plan.stripes[0]
    if len(plan.stripes) > 1:
        roots = sum(stripe.root == node for stripe in plan.stripes)
        leaves = sum(
            node not in {*stripe.up.values(), *stripe.down.values()} for stripe in plan.stripes
        )
        inner = len(plan.stripes) - roots - leaves
        roles = [f"the root of {roots}"] * (roots > 0) + [f"an inner node of {inner}"] * (inner > 0)
        roles += [f"a leaf of {leaves}"] * (leaves > 0)
        return f"{node} is {formatting.listing(roles)} of {len(plan.stripes)} stripes."
    children = [child for child, parent in first.up.items() if parent == node]
    if node == first.root:
        return (
            f"{node} is the root and the parent of "
            f"{formatting.listing(children) or 'no other node'}."
        )
    if not children:
        return f"{node} is a leaf under {first.up[node]}."
    return (
        f"{node} is a child of {first.up[node]} and the parent of {formatting.listing(children)}."
    )


def _bandwidth_position(load: LoadStatus, members: int) -> str:
    """Describe a node's bandwidth and its position among the members."""
    up, down = formatting.bandwidth(load.up.mbit), formatting.bandwidth(load.down.mbit)
    rates = f" Bandwidth: {up} up, {down} down"
    if load.place == 1 and members > 1:
        return f"{rates}, the lowest in the cluster."
    return f"{rates}; slower members: {load.place - 1} of {members}."


def hop_table(hops: Sequence[HopStatus], stripes: int) -> Table:
    """Return a table of the plan's directed links, busiest first."""
    table = _table(("from", "to"), ("bandwidth", "source", "age", "latency", "volume", "busy"))
    if stripes > 1:
        table.add_column("stripes", justify="right")
    for hop in sorted(hops, key=lambda hop: (-round(hop.percent), hop.sender, hop.receiver)):
        row = [
            hop.sender,
            hop.receiver,
            *_bandwidth_cells(hop.rate),
            formatting.millis(hop.latency_ms),
        ]
        row += [f"{hop.carries:.2f} x", f"{hop.percent:.0f} %"]
        table.add_row(*row, *([_ranges(hop.stripes, stripes)] if stripes > 1 else []))
    return table


def load_table(loads: Sequence[LoadStatus]) -> Table:
    """Return a table of each node's bandwidth and load in both directions."""
    columns = ("up", "source", "age", "sends", "busy")
    table = _table(("node",), (*columns, "down", *columns[1:3], "receives", "busy"))
    for load in loads:
        table.add_row(
            load.node,
            *_bandwidth_cells(load.up),
            f"{load.sends:.2f} x",
            f"{load.up_percent:.0f} %",
            *_bandwidth_cells(load.down),
            f"{load.receives:.2f} x",
            f"{load.down_percent:.0f} %",
        )
    return table


def legend_lines(explanation: ExplanationStatus) -> list[str]:
    """Return the legend for the terms that occur in the tables."""
    rates = [hop.rate for hop in explanation.hops]
    rates += [rate for load in explanation.loads for rate in (load.up, load.down)]
    used = {rate.source for rate in rates}
    lines = [f"{source}: {text}" for source, text in _SOURCES.items() if source in used]
    if any(rate.age_ms is not None for rate in rates):
        lines.append("age: time since this node measured the value or received it from a peer")
    lines.append("volume, sends, receives: data transferred, as a multiple of the payload")
    lines.append("busy: transfer time, relative to the bottleneck's")
    return [*lines, *_faster_plan_note(explanation)]


def _faster_plan_note(explanation: ExplanationStatus) -> list[str]:
    """Explain why a plan that is predicted to be faster is not in use, if there is one."""
    fastest, current_ms = explanation.alternatives[0], explanation.plan.predicted_ms
    if fastest.is_in_force:
        return []
    if explanation.style is not PlanStyle.AUTO:
        return [
            f"The job requests the {explanation.style} plan; the others are shown for comparison."
        ]
    if current_ms - fastest.predicted_ms < current_ms * GAIN_PERCENT / 100:
        return [f"The plan changes only if another is at least {GAIN_PERCENT} % faster."]
    return []


def _best_positions(explanation: ExplanationStatus) -> tuple[AlternativeStatus, ...]:
    return explanation.places[:_POSITIONS_MAX]


def _alternative_table(
    title: str, alternatives: Iterable[AlternativeStatus], plan: PlanStatus
) -> Table:
    table = _table((title,), ("stripes", "predicted", "vs. bound"))
    table.add_column("bottleneck")
    for other in alternatives:
        table.add_row(
            f"{other.plan} (current)" if other.is_in_force else other.plan,
            str(other.stripes),
            formatting.millis(other.predicted_ms),
            ratio_to_bound(other.predicted_ms, plan),
            bottleneck_cell(other.limit),
        )
    return table


def _table(left: Sequence[str], right: Sequence[str]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in left:
        table.add_column(name)
    for name in right:
        table.add_column(name, justify="right")
    return table


def _bandwidth_cells(rate: RateStatus) -> tuple[str, str, str]:
    return (
        formatting.bandwidth(rate.mbit),
        rate.source,
        "-" if rate.age_ms is None else formatting.age(rate.age_ms),
    )


def _ranges(numbers: Sequence[int], count: int) -> str:
    """Format stripe indices as ranges numbered from 1: "all", "1-3, 7"."""
    if len(numbers) == count:
        return "all"
    runs: list[list[int]] = []
    for number in numbers:
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(
        f"{run[0] + 1}" if len(run) == 1 else f"{run[0] + 1}-{run[-1] + 1}" for run in runs
    )
