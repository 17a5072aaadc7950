"""The timings on which the choice of a job's execution mode rests."""

from collections.abc import Collection, Mapping
from typing import Final

from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.explain.snapshot import ClusterSnapshot
from greedw_p2p.ids import NodeId
from greedw_p2p.jobs.registry import layout_of
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.stripe_selection import predict, select_for_network
from greedw_p2p.view import Workload

CONSENSUS_ROUND_TRIPS: Final = 1.5
"""Round trips between the end of an all-reduce and the next round: the proposal, the
acknowledgments, and the commit with the next start."""


def step_times_ns(
    snapshot: ClusterSnapshot,
    nodes: Collection[NodeId],
    me: NodeId,
    batch: int,
    own_us: int,
    trial_us: Mapping[NodeId, int],
) -> dict[NodeId, int]:
    """Return each node's time for one step of ``batch`` samples, which takes ``own_us`` here.

    A trial's times are used if there are any. Otherwise, the nodes keep the relative speeds of the
    running or the previous job. A node without a time counts as the slowest one.
    """
    relative = (
        dict(trial_us)
        or {speed.node: speed.fixed_ns + batch * speed.unit_ns for speed in snapshot.view.speeds}
        or dict(snapshot.sample_ns)
    )
    slowest = max(relative.values(), default=1)
    scale = 1_000 if trial_us else 1_000 * own_us / max(relative.get(me, slowest), 1)
    return {node: max(int(scale * relative.get(node, slowest)), 1) for node in nodes}


def exchange_ns(
    snapshot: ClusterSnapshot, nodes: Collection[NodeId], spec: JobSpec, reduction: Reduction
) -> int:
    """Return the time from the end of a round's computation to the start of the next one."""
    if len(nodes) < 2:
        return 0
    view, layout = snapshot.view, layout_of(spec.with_mode(reduction=reduction))
    network, workload = (
        Network.of(nodes, view.links),
        Workload(layout.gradient.nbytes, spec.mode.plan),
    )
    all_reduce_ns = predict(select_for_network(network, workload, ()), network, workload)
    return all_reduce_ns + int(CONSENSUS_ROUND_TRIPS * 1_000 * int(network.hop_us.max()))
