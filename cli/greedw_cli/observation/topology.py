"""``greedw topology``: the current all-reduce trees and their link costs."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Final

import typer
from rich.table import Table

from greedw_cli import formatting
from greedw_cli.console import make_console, print_json, print_line, print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S, AsJson, StateDir, connect, member_status
from greedw_cli.observation.explanation import print_explanation
from greedw_cli.observation.plan_text import bottleneck_text, draw_stripes
from greedw_cli.observation.tree_text import wrapped
from greedw_daemon.control import calls
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.diagnostic_calls import ExplainPlan
from greedw_p2p.cluster.node.status import JobStage, JobStatus, NodeStatus, TopologyStatus
from greedw_p2p.plan.explain.responses import LinkStatus
from greedw_p2p.plan.stripe_selection import IDLE_BYTES
from greedw_p2p.plan.trees.shape import describe_shape
from greedw_p2p.sizes import format_size

PLANNING_TIMEOUT_S: Final = 60.0
"""Timeout for calls in which the daemon computes many plans."""


def topology(
    context: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="[NODE]", show_default=False, description="With --explain, show only this node."
        ),
    ] = None,
    *,
    explain: Annotated[
        bool,
        typer.Option(
            "--explain",
            description="Show each link's cost, how it was measured, and why this plan was chosen.",
        ),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Draw or explain the all-reduce trees."""
    if node is not None and not explain:
        raise typer.BadParameter("requires --explain", param_hint="NODE")
    client = connect(context, state_dir, PLANNING_TIMEOUT_S if explain else CALL_TIMEOUT_S)
    if explain:
        response = client.send(ExplainPlan(node))
        if as_json:
            print_json(reply_json(response))
        else:
            print_explanation(response)
    elif as_json:
        print_json(reply_json(client.send(calls.GetTopology())))
    else:
        _print_topology(member_status(client))


def _print_topology(node: NodeStatus) -> None:
    tree, console = node.topology, make_console()
    if tree.root is None:
        reason = (
            "no member of the job can compute"
            if any(member.is_self for member in node.members)
            else "this node has not been admitted to a cluster"
        )
        print_line(f"There is no tree: {reason}.")
        print_stderr("Next: greedw status")
        return
    for line in topology_lines(node, console.width):
        print_line(line)
    if tree.links:
        print_line("")
        console.print(_link_table(tree.links))


def topology_lines(node: NodeStatus, width: int) -> list[str]:
    """Return the plan's use, its stripes, its time and its bottleneck."""
    tree = node.topology
    details = [
        prediction_text(tree, is_idle=is_idle(node.jobs)),
        f"{tree.links_known} of {formatting.plural(tree.links_wanted, 'link')} measured",
    ]
    if not is_idle(node.jobs):
        shares = ", ".join(f"{name} {tree.shares[name]}" for name in sorted(tree.shares))
        details.append(f"shares: {shares}")
    if tree.limit is not None:
        details.append(bottleneck_text(tree.limit))
    return [
        *wrapped(plan_heading(node), width),
        "",
        *draw_stripes(tree.form, tree.trees, width),
        "",
        *(line for text in filter(None, details) for line in wrapped(text, width)),
    ]


def plan_heading(node: NodeStatus) -> str:
    """Say whether rounds use the plan, which shape it has, and which members it omits."""
    tree = node.topology
    job = next((job for job in node.jobs if job.state.is_in_progress), None)
    if job is None:
        use = "A job would use"
    elif job.mode is not None and job.mode.solo_trainer:
        use = f"{job.mode.solo_trainer} trains in single-node mode. Data-parallel rounds would use"
    elif job.state is JobStage.WAITING:
        use = "The job waits. Its rounds would use"
    else:
        use = "The job's rounds use"
    absent = sorted(member.name for member in node.members if member.name not in tree.shares)
    without = f", without {formatting.listing(absent)}" if absent else ""
    return f"{use} {describe_shape(tree.form, tree.stripes)}{without}."


def parents_of(tree: TopologyStatus) -> dict[str, str | None]:
    """Return each node's parent in the first stripe, by name. The root maps to None."""
    if tree.root is None:
        return {}
    return {tree.root: None} | {edge.node: edge.parent for edge in tree.edges}


def is_idle(jobs: Iterable[JobStatus]) -> bool:
    """Return whether no job is active, in which case plans assume a default payload size."""
    return not any(job.state.is_in_progress for job in jobs)


def prediction_text(tree: TopologyStatus, *, is_idle: bool = False) -> str:
    """Describe the predicted all-reduce time and its lower bound.

    The result is empty while links are unmeasured and in a cluster of one node. A measured round
    takes longer, because it includes computing and waiting for stragglers. If ``is_idle``, the
    prediction is for the default payload size.
    """
    if not tree.predicted_ms:
        return ""
    payload = f"for {format_size(IDLE_BYTES)}" if is_idle else "per round"
    text = f"predicted all-reduce time: {formatting.millis(tree.predicted_ms)} {payload}"
    return (
        text if tree.bound_ms is None else f"{text}, lower bound {formatting.millis(tree.bound_ms)}"
    )


def _link_table(links: Sequence[LinkStatus]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in ("from", "to"):
        table.add_column(name, overflow="fold")
    for name in ("bandwidth", "reverse", "latency", "busy"):
        table.add_column(name, justify="right", no_wrap=True)
    for link in links:
        table.add_row(
            link.one,
            link.other,
            formatting.bandwidth(link.forward_mbit),
            formatting.bandwidth(link.backward_mbit),
            formatting.millis(link.latency_ms),
            f"{link.percent:.0f} %",
        )
    return table
