"""``greedw plan``: predict round times for the current or a hypothetical cluster."""

from collections.abc import Mapping, Sequence
from typing import Annotated, Final

import typer
from rich.table import Table

from greedw_cli import formatting
from greedw_cli.console import make_console, print_json, print_line
from greedw_cli.daemon import AsJson, StateDir, connect
from greedw_cli.observation.plan_text import bottleneck_cell, draw_first_stripe
from greedw_cli.observation.topology import PLANNING_TIMEOUT_S
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.diagnostic_calls import ForecastPlan
from greedw_p2p.plan.explain.responses import ForecastStatus
from greedw_p2p.plan.stripe_selection import GAIN_PERCENT
from greedw_p2p.plan.trees.shape import describe_shape
from greedw_p2p.sizes import format_size

_PAIRS_SHOWN: Final = 16
_SOLO_MEMBERS_SHOWN: Final = 4


def plan(
    context: typer.Context,
    *,
    without: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NODE", show_default=False, description="Predict without this member."
        ),
    ] = None,
    add: Annotated[
        list[str] | None,
        typer.Option(
            metavar="SPEED:MBIT",
            show_default=False,
            description=(
                "Predict with an additional machine: its throughput as a multiple of the median "
                "member's, and its bandwidth in Mbit/s in each direction."
            ),
        ),
    ] = None,
    rate: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NODE:MBIT",
            show_default=False,
            description="Predict with a different bandwidth for this member, in Mbit/s in each "
            "direction.",
        ),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Show the plan, or predict round times with different machines or links.

    The cluster is not changed. Each option can be repeated.
    """
    options = (("drop", without), ("add", add), ("rate", rate))
    changes = [f"{what}={value}" for what, values in options for value in values or ()]
    response = connect(context, state_dir, PLANNING_TIMEOUT_S).send(ForecastPlan(tuple(changes)))
    if as_json:
        print_json(reply_json(response))
    else:
        print_forecast(response)


def print_forecast(forecast: ForecastStatus) -> None:
    """Print the predicted plan, or the current one if no changes were given."""
    print_line(headline(forecast))
    print_line("")
    for line in draw_first_stripe(forecast.after):
        print_line(line)
    print_line("")
    make_console().print(timing_table(forecast))
    print_line("")
    print_line(round_time_text(forecast))
    if len(forecast.alone_ms) > 1:
        print_line(solo_times_text(forecast.alone_ms))
    for line in edge_change_lines(forecast):
        print_line(line)
    if forecast.dialling_only:
        print_line(outbound_only_note(forecast.dialling_only))


def headline(forecast: ForecastStatus) -> str:
    """Return one sentence with the hypothetical changes and the resulting plan."""
    changes_text = " and ".join(_change_text(change) for change in forecast.changes)
    kind = describe_shape(forecast.after.form, len(forecast.after.stripes))
    if not forecast.changes:
        return f"The plan is {kind}:"
    if forecast.is_kept:
        stay = f"If {changes_text}, the plan would remain {kind}"
        return f"{stay}: no other plan would be {GAIN_PERCENT} % faster."
    return f"If {changes_text}, the plan would be {kind}:"


def timing_table(forecast: ForecastStatus) -> Table:
    """Return a table of the predicted times before and after the changes."""
    before, after = forecast.before, forecast.after
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("")
    for name in ("compute", "all-reduce", "lower bound"):
        table.add_column(name, justify="right")
    table.add_column("bottleneck")
    rows = [("now", before, before.predicted_ms, bottleneck_cell(before.limit))]
    if forecast.kept_ms is not None and not forecast.is_kept:
        rows.append(("after, same plan", after, forecast.kept_ms, ""))
    if forecast.changes:
        rows.append(("after", after, after.predicted_ms, bottleneck_cell(after.limit)))
    for name, predicted, all_reduce_ms, limit in rows:
        computing = formatting.millis(predicted.compute_ms) if predicted.compute_ms else "-"
        bound = formatting.millis(predicted.bound_ms)
        table.add_row(name, computing, formatting.millis(all_reduce_ms), bound, limit)
    return table


def round_time_text(forecast: ForecastStatus) -> str:
    """Describe the predicted round time, if the compute time is known."""
    if not forecast.before.compute_ms:
        return "Compute time is known only while a job is running."
    now, then = (formatting.millis(plan.round_ms) for plan in (forecast.before, forecast.after))
    if not forecast.changes:
        return f"Round time: at most {now}, less if compute and all-reduce overlap."
    return f"Round time: at most {then} (now {now}), less if compute and all-reduce overlap."


def solo_times_text(solo_ms: Mapping[str, float]) -> str:
    """List the round times of the fastest members in single-node mode."""
    fastest = sorted(solo_ms, key=lambda name: (solo_ms[name], name))[:_SOLO_MEMBERS_SHOWN]
    times = (f"{formatting.millis(solo_ms[name])} on {name}" for name in fastest)
    return f"Round time in single-node mode: {formatting.listing(list(times))}."


def edge_change_lines(forecast: ForecastStatus) -> list[str]:
    """List the edges that would be added and removed, and the payload size assumed."""
    lines = [
        f"{title:<8} {_format_pairs(pairs)}"
        for title, pairs in (("added", forecast.added), ("removed", forecast.removed))
        if pairs
    ]
    size = format_size(forecast.nbytes)
    payload = (
        f"for the default payload of {size}"
        if forecast.is_idle
        else f"for a payload of {size} per round"
    )
    if not forecast.changes:
        return [f"All times are {payload}."]
    return [*(lines or ["No edge would change."]), f"All times are {payload}. Nothing was changed."]


def outbound_only_note(outbound_only: Sequence[str]) -> str:
    """Explain why hypothetical added machines have no link to the outbound-only members."""
    named = formatting.listing(outbound_only[:_PAIRS_SHOWN])
    more = len(outbound_only) - _PAIRS_SHOWN
    others = f" and {more} more" if more > 0 else ""
    return f"Added machines are assumed to accept no inbound connections, like {named}{others}."


def _change_text(change: str) -> str:
    kind, _, rest = change.partition("=")
    if kind == "drop":
        return f"{rest} left"
    if kind == "add":
        speed, _, mbit = rest.partition(":")
        return f"a machine with relative speed {speed} and {mbit} Mbit/s joined"
    node, _, mbit = rest.rpartition(":")
    return f"{node} had {mbit} Mbit/s in each direction"


def _format_pairs(pairs: Sequence[tuple[str, str]]) -> str:
    named = [f"{one} - {other}" for one, other in pairs[:_PAIRS_SHOWN]]
    if len(pairs) > _PAIRS_SHOWN:
        named.append(f"and {len(pairs) - _PAIRS_SHOWN} more")
    return ", ".join(named)
