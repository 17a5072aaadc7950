"""Choose the active set of data-parallel rounds, and thus the standby members.

A standby member discards its state and must fetch it again to return. Another active set must
therefore save ``GAIN_PERCENT`` of a round, net of that transfer.
"""

from collections.abc import Sequence
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.active_set import ActiveSet, Links, is_quorum
from greedw_p2p.plan.stripe_selection import select_for_network
from greedw_p2p.view import ActiveMembers, Speed, Workload

GAIN_PERCENT: Final = 10


def included_nodes(all_members: ActiveSet, workload: Workload) -> tuple[NodeId, ...]:
    """Return the members that the job does not leave out."""
    return tuple(node for node in all_members.nodes if node not in workload.excluded_nodes)


def current_active_set(
    recorded: ActiveMembers | None,
    all_members: ActiveSet,
    config: Config,
    links: Links,
    workload: Workload,
) -> ActiveSet:
    """Return the recorded active set if it is still valid, else all of the job's members."""
    nodes = included_nodes(all_members, workload) or all_members.nodes
    if recorded is not None and not workload.excluded_nodes and is_quorum(config, recorded.nodes):
        nodes = recorded.nodes
    if nodes == all_members.nodes:
        return all_members
    if recorded is not None and recorded.nodes == nodes:
        return ActiveSet.from_record(recorded, links, workload)
    network = links.among(nodes)
    return ActiveSet.with_stripes(select_for_network(network, workload, ()), network, workload)


def next_active_set(
    active: ActiveSet,
    all_members: ActiveSet,
    config: Config,
    links: Links,
    speeds: Sequence[Speed],
    workload: Workload,
    *,
    prediction_error_ns: int | None,
    state_bytes_per_round: int,
) -> ActiveSet:
    """Return the active set for the next rounds. It is always a quorum.

    ``state_bytes_per_round`` is the size of the state divided by the remaining rounds.
    """
    current_ns = active.round_ns(speeds, workload, prediction_error_ns)
    candidates = [all_members]
    # Fewer members compute no faster, so a subset can save at most the transfer time.
    if speeds and _is_clear_gain(current_ns - active.transfer_ns, current_ns):
        # The older of two members is a quorum. As an active set it would tie with single-node mode
        # and prevent the switch to it, although it needs a log entry for every round.
        subsets = all_members.subsets(links, workload)
        candidates += (s for s in subsets if len(s.nodes) > 1 and is_quorum(config, s.nodes))
    link_costs = dict(zip(all_members.nodes, all_members.network.cost, strict=True))

    def cost_ns(candidate: ActiveSet) -> int:
        # A member that is left out returns only when its link is as fast as the others'.
        returning = [link_costs[node] for node in candidate.nodes if node not in active.nodes]
        ns_per_mib = max(returning, default=min(link_costs.values()))
        transfer_ns = ns_per_mib * state_bytes_per_round // MIB
        return candidate.round_ns(speeds, workload, prediction_error_ns) + transfer_ns

    others = [(cost_ns(one), one) for one in candidates if one.nodes != active.nodes]
    if not others:
        return active
    best_ns, best = min(others, key=lambda pair: (pair[0], -len(pair[1].nodes), pair[1].nodes))
    if not _is_clear_gain(best_ns, current_ns):
        return active
    return best if best is all_members else best.with_best_stripes(workload)


def _is_clear_gain(new_ns: int, old_ns: int) -> bool:
    return new_ns * (100 + GAIN_PERCENT) < old_ns * 100
