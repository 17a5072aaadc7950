"""The current plan for ``greedw topology``, and the snapshot for plan analysis."""

from collections.abc import Sequence

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.reporting.current_plan import unreachable_members
from greedw_p2p.cluster.node.status import EdgeStatus, TopologyStatus
from greedw_p2p.errors import DaemonError
from greedw_p2p.links.cell import CODE_UNKNOWN, LinkCell
from greedw_p2p.plan.active_set import links_of
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.explain.responses import LinkStatus
from greedw_p2p.plan.explain.snapshot import ClusterSnapshot, busiest_resource, stripe_statuses
from greedw_p2p.plan.explain.used_links import UsedLinks
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.planner import star_stripes
from greedw_p2p.plan.shares.reported_speeds import reported_speeds
from greedw_p2p.plan.stripe_selection import IDLE_BYTES
from greedw_p2p.plan.trees.shape import shape_of
from greedw_p2p.plan.view import ActiveMembers, Tree, View


def take_snapshot(context: Context, plan: Plan | None) -> ClusterSnapshot:
    """Return a snapshot of the node's view, current plan, member names and measurements.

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
        participants=None if plan is None else ActiveMembers(plan.nodes, plan.stripes),
    )


def topology_status(context: Context, plan: Plan | None) -> TopologyStatus:
    """Describe the current plan, its links and its bottleneck."""
    ledger = context.ledger
    if ledger is None or not context.is_member:
        return TopologyStatus(0, None, (), {}, None, None, 0, 0)
    view = ledger.view
    count = len(view.members)
    links_known = sum(1 for cell in view.links if _is_measured_pair(cell))
    links_wanted = count * (count - 1) - int(network_of(view).unreachable.sum())
    unreachable = tuple(map(context.name_of, unreachable_members(context, ledger)))
    if plan is None:
        return TopologyStatus(
            view.entry, None, (), {}, None, None, links_known, links_wanted, unreachable
        )
    network = network_of(view) if plan.nodes == view.members else links_of(view).among(plan.nodes)
    names = [context.name_of(node) for node in plan.nodes]
    links = UsedLinks(plan.stripes, network, view.link_of)
    nbytes = view.workload.nbytes or IDLE_BYTES
    first = plan.stripes[0]
    return TopologyStatus(
        entry=plan.entry,
        root=context.name_of(plan.root),
        edges=_edges(first.up, links, names),
        shares={name: plan.units_of(node) for name, node in zip(names, plan.nodes, strict=True)},
        predicted_ms=plan.predicted_ns / 1e6,
        bound_ms=plan.bound_ns / 1e6,
        links_known=links_known,
        links_wanted=links_wanted,
        unreachable=unreachable,
        down_edges=() if first.up == first.down else _edges(first.down, links, names),
        form=shape_of(plan.stripes),
        stripes=len(plan.stripes),
        trees=stripe_statuses(plan.stripes, names),
        links=links.statuses(names),
        limit=busiest_resource(plan.stripes, network, names, nbytes, plan.predicted_ns),
        replica_links=_replica_links(view, network, names),
    )


def _replica_links(view: View, network: Network, names: Sequence[str]) -> tuple[LinkStatus, ...]:
    if view.solo_trainer is None or view.solo_trainer not in network.nodes:
        return ()
    star = star_stripes(network, network.nodes.index(view.solo_trainer))
    return UsedLinks(star, network, view.link_of).statuses(names)


def _is_measured_pair(cell: LinkCell) -> bool:
    known = CODE_UNKNOWN not in (cell.cost, cell.latency)
    return known and not cell.is_node_cell and not cell.is_unreachable


def _edges(tree: Tree, links: UsedLinks, names: Sequence[str]) -> tuple[EdgeStatus, ...]:
    return tuple(
        EdgeStatus(
            node=names[node],
            parent=names[parent],
            up_mbit=links.mbit(node, parent),
            down_mbit=links.mbit(parent, node),
            latency_ms=links.latency_ms(node, parent),
        )
        for node, parent in enumerate(tree.parents)
        if node != parent
    )
