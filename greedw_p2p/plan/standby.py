"""Choose the active set of data-parallel rounds, and thus the standby members.

Every set is judged by its predicted round: the shares that its members would get, and the
all-reduce over their links. The speeds are those that determine the shares, so a passing delay
changes neither. Rules:

1. An active set is a quorum of at least two of the job's members. A new member starts in it.
2. A standby member discards its state and must fetch it again to return. Another active set must
   therefore save ``GAIN_PERCENT`` of a round, net of that transfer.
3. A member without a share goes on standby without such a gain, because its timings
   (``node.scheduling.timings``) would delay the rounds. It stays if the quorum needs it, if it
   speeds up the all-reduce, or if its return would cost more than those delays.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.active_set import ActiveSet, Links, is_quorum
from greedw_p2p.plan.set_search import SetSearch
from greedw_p2p.plan.view import Speed, View, Workload

GAIN_PERCENT: Final = 5

TIMING_DELAY_PERCENT: Final = 2
"""The largest part of the time for which rounds wait while a participant is timed."""


def included_nodes(all_members: ActiveSet, workload: Workload) -> tuple[NodeId, ...]:
    """Return the members that the job does not leave out."""
    return tuple(node for node in all_members.nodes if node not in workload.excluded_nodes)


def current_active_set(
    before: View | None,
    all_members: ActiveSet,
    config: Config,
    links: Links,
    workload: Workload,
) -> ActiveSet:
    """Return the job's members without those on standby, unless the quorum needs these."""
    nodes = included_nodes(all_members, workload) or all_members.nodes
    recorded = None if before is None else before.active_set
    if before is not None and recorded is not None and workload.standby_units:
        kept = tuple(n for n in nodes if n in recorded.nodes or n not in before.members)
        if len(kept) > 1 and is_quorum(config, kept):
            nodes = kept
    if nodes == all_members.nodes:
        return all_members
    if recorded is not None and recorded.nodes == nodes:
        return ActiveSet.from_record(recorded, links, workload)
    return ActiveSet.of(nodes, links, workload)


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
    """Return the active set for the next rounds.

    ``state_bytes_per_round`` is the size of the state divided by the remaining rounds.
    """
    nodes = included_nodes(all_members, workload)
    if not speeds or len(nodes) <= 2:
        return active
    search = SetSearch(all_members, links, speeds, workload, partial(is_quorum, config))
    inputs = speeds, workload, config, active.nodes, active.stripes, all_members.stripes
    current, trimmed, others = links.cached("search", inputs, partial(search.run, nodes, active))
    link_costs = dict(zip(all_members.nodes, all_members.network.cost, strict=True))

    def cost_ns(planned_ns: int, candidate: ActiveSet) -> int:
        round_ns = planned_ns + candidate.bounded_error_ns(prediction_error_ns)
        if candidate.nodes == active.nodes:
            return round_ns
        # A member that is left out returns only when its link is as fast as the others'.
        returning = [link_costs[node] for node in candidate.nodes if node not in active.nodes]
        ns_per_mib = max(returning, default=min(link_costs.values()))
        return round_ns + ns_per_mib * state_bytes_per_round // MIB

    if 100 * cost_ns(*trimmed) <= (100 + TIMING_DELAY_PERCENT) * cost_ns(*current):
        current = trimmed
    best = min(others, key=lambda other: cost_ns(*other), default=current)
    is_clear_gain = (100 + GAIN_PERCENT) * cost_ns(*best) < 100 * cost_ns(*current)
    chosen = (best if is_clear_gain else current).members
    return all_members if chosen.nodes == all_members.nodes else chosen
