"""The current plan for ``greedw topology``, and the snapshot for plan analysis."""

from collections.abc import Mapping

from greedw_p2p.errors import DaemonError
from greedw_p2p.explain.snapshot import ClusterSnapshot
from greedw_p2p.ids import NodeId
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.links.scale import latency_us, mbit_of
from greedw_p2p.links.table import LinkKey
from greedw_p2p.node.context import Context
from greedw_p2p.node.status import EdgeStatus, TopologyStatus
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.shares.reported_speeds import reported_speeds
from greedw_p2p.plan.trees.shape import shape_of
from greedw_p2p.view import Tree

Cells = Mapping[LinkKey, LinkCell]


def take_snapshot(context: Context) -> ClusterSnapshot:
    """Return a snapshot of the node's view, member names and measurements.

    Raises:
        DaemonError: the node is not a member, so it has no plan.
    """
    ledger = context.ledger
    if ledger is None or not context.is_member:
        raise DaemonError(
            "there is no plan yet: this node has not been admitted to a cluster",
            hint="greedw status shows what it is waiting for",
        )
    view, job = ledger.view, ledger.running_job
    return ClusterSnapshot(
        view,
        ledger.leader,
        {node: context.name_of(node) for node in view.members},
        {
            (cell.writer, cell.peer): context.link_ages.age_us(cell, context.now_us)
            for cell in view.links
        },
        0 if job is None else job.spec.round_samples,
        tuple(n for n in view.members if n in view.standby or context.job_excludes(n)),
        sample_ns={
            n: s.unit_ns for n, s in reported_speeds(context.measurements.reports.values()).items()
        },
        local_units=0 if job is None else job.spec.local_units,
    )


def topology_status(
    context: Context, plan: Plan | None, reachable_plan: Plan | None
) -> TopologyStatus:
    """Describe the agreed trees of ``plan``, and the shares of ``reachable_plan``."""
    ledger = context.ledger
    if plan is None or ledger is None:
        return TopologyStatus(0, None, (), {}, None, None, 0, 0)
    cells = {(cell.writer, cell.peer): cell for cell in ledger.view.links}
    count = len(ledger.view.members)
    first = plan.stripes[0]
    shares = (
        {}
        if reachable_plan is None
        else {node: reachable_plan.units_of(node) for node in reachable_plan.nodes}
    )
    return TopologyStatus(
        entry=plan.entry,
        root=context.name_of(plan.root),
        edges=_edges(context, cells, plan, first.up),
        shares={context.name_of(node): units for node, units in shares.items()},
        predicted_ms=plan.predicted_ns / 1e6,
        bound_ms=plan.bound_ns / 1e6,
        links_known=sum(1 for cell in ledger.view.links if _is_measured_pair(cell)),
        links_wanted=count * (count - 1) - int(network_of(ledger.view).unreachable.sum()),
        unreachable=tuple(context.name_of(node) for node in plan.nodes if node not in shares),
        down_edges=() if first.up == first.down else _edges(context, cells, plan, first.down),
        form=shape_of(plan.stripes),
        stripes=len(plan.stripes),
    )


def _is_measured_pair(cell: LinkCell) -> bool:
    known = CODE_UNKNOWN not in (cell.cost, cell.latency)
    return known and not cell.is_node_cell and not cell.is_unreachable


def _edges(context: Context, cells: Cells, plan: Plan, tree: Tree) -> tuple[EdgeStatus, ...]:
    return tuple(
        _edge(context, cells, edge.node, edge.parent)
        for edge in tree.edges_of(plan.nodes)
        if edge.node != edge.parent
    )


def _edge(context: Context, cells: Cells, node: NodeId, parent: NodeId) -> EdgeStatus:
    up, down = cells.get((parent, node)), cells.get((node, parent))
    latency = next(
        (latency_us(c.latency) / 1000 for c in (up, down) if c and c.latency != CODE_UNKNOWN), None
    )
    return EdgeStatus(
        node=context.name_of(node),
        parent=context.name_of(parent),
        up_mbit=None if up is None else mbit_of(up.cost),
        down_mbit=None if down is None else mbit_of(down.cost),
        latency_ms=latency,
    )
