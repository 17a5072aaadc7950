"""``greedw topology``: the current all-reduce trees and their link costs."""

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec
import typer
from rich.table import Table

from greedw_cli import formatting
from greedw_cli.console import make_console, print_json, print_line, print_stderr
from greedw_cli.daemon import CALL_TIMEOUT_S, AsJson, StateDir, connect, member_status
from greedw_cli.observation.explanation import print_explanation
from greedw_cli.observation.plan_text import draw_trees, other_stripes_text
from greedw_daemon.control import calls
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.diagnostic_calls import ExplainPlan
from greedw_p2p.node.status import EdgeStatus, JobStatus, TopologyStatus
from greedw_p2p.plan.stripe_selection import IDLE_BYTES

PLANNING_TIMEOUT_S: Final = 60.0
"""Timeout for calls in which the daemon computes many plans."""

"""States of an active job, whether it is stalled or not."""


def topology(
    context: typer.Context,
    node: Annotated[
        str | None,
        typer.Argument(
            metavar="[NODE]", show_default=False, help="With --explain, show only this node."
        ),
    ] = None,
    *,
    explain: Annotated[
        bool,
        typer.Option(
            "--explain",
            help="Show each link's cost, how it was measured, and why this plan was chosen.",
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
        status = member_status(client)
        _print_topology(mark_unreachable(status.topology), is_idle=is_idle(status.jobs))


def _print_topology(tree: TopologyStatus, *, is_idle: bool) -> None:
    if tree.root is None:
        print_line("There is no tree yet: this node has not been admitted to a cluster.")
        print_stderr("Next: greedw status")
        return
    for line in draw_topology(tree):
        print_line(line)
    print_line("")
    print_line(
        "; ".join(
            filter(None, (prediction_text(tree, is_idle=is_idle), _links_measured_text(tree)))
        )
    )
    if len(tree.edges) > 1:
        for line, edges in _edge_lists(tree):
            print_line(line)
            make_console().print(_edge_table(tree, edges))


def mark_unreachable(tree: TopologyStatus) -> TopologyStatus:
    """Return the topology with unreachable members marked in their names, for display."""
    names = {name: f"{name} (unreachable)" for name in tree.unreachable}

    def relabel(edges: tuple[EdgeStatus, ...]) -> tuple[EdgeStatus, ...]:
        return tuple(
            msgspec.structs.replace(
                edge,
                node=names.get(edge.node, edge.node),
                parent=names.get(edge.parent, edge.parent),
            )
            for edge in edges
        )

    root = tree.root if tree.root is None else names.get(tree.root, tree.root)
    edges, down = relabel(tree.edges), relabel(tree.down_edges)
    return msgspec.structs.replace(tree, root=root, edges=edges, down_edges=down)


def draw_topology(tree: TopologyStatus) -> list[str]:
    """Draw the first stripe's trees, followed by the number of other stripes."""
    if tree.root is None:
        return []
    up, down = _parents(tree.root, tree.edges), _parents(tree.root, tree.down_edges)
    lines = draw_trees(tree.root, up, down if tree.down_edges else up)
    more = more_stripes(tree)
    return [*lines, *([more] if more else [])]


def more_stripes(tree: TopologyStatus) -> str:
    """Describe the stripes after the first; empty if there is only one stripe."""
    return other_stripes_text(tree.form, tree.stripes)


def parents_of(tree: TopologyStatus) -> dict[str, str | None]:
    """Return each node's parent in the first stripe, by name. The root maps to None."""
    return {} if tree.root is None else _parents(tree.root, tree.edges)


def _parents(root: str, edges: tuple[EdgeStatus, ...]) -> dict[str, str | None]:
    return {root: None} | {edge.node: edge.parent for edge in edges}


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
    payload = f"for {formatting.size(IDLE_BYTES)}" if is_idle else "per round"
    text = f"predicted all-reduce time: {formatting.millis(tree.predicted_ms)} {payload}"
    return (
        text if tree.bound_ms is None else f"{text}, lower bound {formatting.millis(tree.bound_ms)}"
    )


def _links_measured_text(tree: TopologyStatus) -> str:
    return f"{tree.links_known} of {formatting.plural(tree.links_wanted, 'link')} measured"


def _edge_lists(tree: TopologyStatus) -> list[tuple[str, tuple[EdgeStatus, ...]]]:
    """Return (heading, edges) pairs: one, or two if reduce and broadcast trees differ."""
    if not tree.down_edges:
        return [("", tree.edges)]
    return [("\nup", tree.edges), ("\ndown", tree.down_edges)]


def _edge_table(tree: TopologyStatus, edges: tuple[EdgeStatus, ...]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("node")
    table.add_column("parent")
    for name in ("up", "down", "latency", "share"):
        table.add_column(name, justify="right")
    for edge in edges:
        share = tree.shares.get(edge.node)
        table.add_row(
            edge.node,
            edge.parent,
            formatting.bandwidth(edge.up_mbit),
            formatting.bandwidth(edge.down_mbit),
            formatting.millis(edge.latency_ms),
            "-" if share is None else str(share),
        )
    return table
