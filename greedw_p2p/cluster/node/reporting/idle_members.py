"""Says why a member has no share of the running job. Diagnostic only."""

from greedw_p2p.ids import NodeId
from greedw_p2p.links.scale import mbit_of_ns
from greedw_p2p.plan.costs.network import network_of
from greedw_p2p.plan.shares.allocation import PAUSED, RoundShares, round_shares
from greedw_p2p.plan.standby import GAIN_PERCENT
from greedw_p2p.plan.view import View


def no_share_reason(view: View, node: NodeId) -> str:
    """Return the reason as a clause about "it"; empty if the member has a share or is left out."""
    workload = view.workload
    is_included = node in view.members and node not in workload.excluded_nodes
    if not is_included or not workload.units or node == view.solo_trainer:
        return ""
    computing = view.active_nodes if view.solo_trainer is None else (view.solo_trainer,)
    nodes = tuple(sorted({*computing, node}))
    shares = round_shares(nodes, view.share_speeds, workload, workload.units)
    position = nodes.index(node)
    if shares.micro_batches[position] and node in computing:
        return ""
    if all(speed.node != node for speed in view.share_speeds):
        return "it has not timed the job yet"
    if not shares.micro_batches[position]:
        return _speed_reason(shares, position, workload.micro_batch_size)
    without_ns = round_shares(computing, view.share_speeds, workload, workload.units).makespan_ns
    saved_ns = without_ns - shares.makespan_ns
    if saved_ns * 100 <= GAIN_PERCENT * without_ns:
        return f"it would shorten a round by less than {GAIN_PERCENT} %"
    network = network_of(view)
    own = network.nodes.index(node)
    path_cost = min(network.slow_rows[own][network.nodes.index(other)] for other in computing)
    mbit = mbit_of_ns(max(network.cost[own], path_cost))
    link = "" if network.is_cpu_bound else f" at {float(f'{mbit:.2g}'):,g} Mbit/s"
    return f"it would save {_duration(saved_ns)} per round, too little for its transfers{link}"


def _speed_reason(shares: RoundShares, position: int, unit_samples: int) -> str:
    if shares.timings[position] == PAUSED:
        return "its CPU limit has paused it"
    others = f"and a whole round computes in {_duration(shares.makespan_ns)} without it"
    if shares.apply_ns[position] >= shares.makespan_ns:
        return f"it needs {_duration(shares.apply_ns[position])} to apply a result, {others}"
    smallest = "one sample" if unit_samples == 1 else f"the smallest share ({unit_samples} samples)"
    return f"it needs {_duration(sum(shares.timings[position]))} for {smallest}, {others}"


def _duration(ns: int) -> str:
    return f"{ns / 1e9:,.1f} s" if ns >= 999_500_000 else f"{ns / 1e6:.3g} ms"
