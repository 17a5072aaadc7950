"""Finds the members that slow a job down only because its rounds need a quorum. Diagnostic only.

The user can exclude them, which suspends their votes. greedw does not do that itself, because the
job then survives fewer failures.
"""

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.plan.active_set import ActiveSet, is_quorum, links_of
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.mode import is_faster
from greedw_p2p.plan.set_search import SetSearch
from greedw_p2p.plan.solo_times import solo_times
from greedw_p2p.plan.standby import current_active_set, included_nodes
from greedw_p2p.plan.view import View


def worth_excluding(view: View, config: Config) -> tuple[NodeId, ...]:
    """Return the members outside a clearly faster set that is no quorum; empty if there is none."""
    workload = view.workload
    speeds = view.share_speeds
    links = links_of(view)
    if not workload.standby_units or not speeds:
        return ()

    def derive() -> tuple[NodeId, ...]:
        all_members = ActiveSet.with_stripes(view.stripes, network_of(view), workload)
        nodes = included_nodes(all_members, workload)
        if len(nodes) <= 2 or len(speeds) < len(nodes):
            return ()
        active = current_active_set(view, all_members, config, links, workload)
        found = SetSearch(all_members, links, speeds, workload, lambda _: True).run(nodes, active)
        best_ns, best = min((found.trimmed, *found.others), key=lambda one: one.planned_ns)
        current_ns = min([found.current.planned_ns, *solo_times(nodes, speeds, workload).values()])
        if is_quorum(config, best.nodes) or not is_faster(best_ns, current_ns):
            return ()
        return tuple(node for node in nodes if node not in best.nodes)

    inputs = speeds, workload, config, view.active_set, view.stripes
    return links.cached("worth excluding", inputs, derive)
