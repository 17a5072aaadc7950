"""State replication in single-node mode: the first followers, and the segment duration.

A solo segment's entry is chosen as soon as a quorum has the resulting state. The state is therefore
sent first to the fastest members that complete a quorum (the *first followers*), because further
receivers would compete for the solo trainer's uplink. The other members fetch the state after the
entry is chosen.
"""

from collections.abc import Collection
from typing import Final

from greedw_p2p.config import Config
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import MIB
from greedw_p2p.plan.costs.network import Network, network_of
from greedw_p2p.plan.costs.snapshots import is_large, snapshot_interval_us
from greedw_p2p.plan.view import View

SEGMENT_US_MIN: Final = 2_000_000
"""Minimum duration of a solo segment. A segment is trained again if its trainer fails."""

SEGMENT_US_MAX: Final = 600_000_000
"""Maximum duration to which slow links extend a segment. Only the disk writes of a state above 3 GB
extend it further."""

FIRST_SEGMENT_US: Final = 30_000_000
"""Maximum duration of a trainer's first segment of a large state, so that a quorum soon has a
trained state and the view has the trainer's sustained speed."""

TRIAL_ROUNDS: Final = 8
"""Rounds in a trainer's first segment after data-parallel rounds, which may prove faster."""

TRAINING_US_PER_MIB: Final = 50_000
"""Minimum segment duration per MiB of state, however fast the links are. The worker pauses for
about 2 % of this time, to write the snapshot."""

SERVING_US_PER_MIB: Final = 200_000
"""Additional segment duration per MiB for each member that fetches the state. Serving one member
costs the daemon up to 2.5 % of this time. With seven followers and 2 s segments, serving took 15 %
of a core, often at the expense of the node's own worker."""

AMORTIZED_US_MAX: Final = 60_000_000
"""Maximum duration to which a segment is extended to amortize the copying and serving overhead,
because a failure loses the whole segment."""


def first_followers(
    view: View, config: Config, me: NodeId, available: Collection[NodeId]
) -> tuple[NodeId, ...]:
    """Return the members that get this node's state first: those that fetch it fastest.

    They are the fewest that form a quorum with this node. If the members in ``available`` are too
    few, all of them are returned.
    """
    return _fastest_quorum(network_of(view), config, me, available)[1]


def quorum_transfer_us(view: View, config: Config, me: NodeId, state_bytes: int) -> int:
    """Return the predicted time until the first followers have fetched a state."""
    ns_per_mib, _ = _fastest_quorum(network_of(view), config, me, view.members)
    return ns_per_mib // 1_000 * state_bytes // MIB


def replication_us(view: View, config: Config, me: NodeId, state_bytes: int) -> int:
    """Return the time allowed for the first followers to fetch a state.

    It is twice their concurrent transfer time, within the limits on a segment's duration.
    """
    ns_per_mib, _ = _fastest_quorum(network_of(view), config, me, view.members)
    needed_us = max(2 * ns_per_mib // 1_000, TRAINING_US_PER_MIB) * state_bytes // MIB
    return min(max(SEGMENT_US_MIN, needed_us), SEGMENT_US_MAX)


def segment_us(view: View, config: Config, me: NodeId, state_bytes: int) -> int:
    """Return the duration of this node's solo segments.

    A segment is long enough for the first followers to keep up, and to amortize this node's
    overhead. A large state is a file on every member, so its disk writes must be amortized too.
    """
    us_per_mib = TRAINING_US_PER_MIB + SERVING_US_PER_MIB * (len(view.members) - 1)
    amortized_us = min(us_per_mib * state_bytes // MIB, AMORTIZED_US_MAX)
    usual_us = max(
        replication_us(view, config, me, state_bytes),
        amortized_us,
        snapshot_interval_us(state_bytes),
    )
    speed = next((speed for speed in view.speeds if speed.node == me), None)
    if speed is not None and speed.has_trained_solo:
        return usual_us
    if speed is not None and view.steps is not None and view.steps.rounds_ns:
        return min(usual_us, trial_segment_us(speed.idle_solo_ns(view.workload.solo_units)))
    return min(usual_us, FIRST_SEGMENT_US) if is_large(state_bytes) else usual_us


def trial_segment_us(solo_ns: int) -> int:
    """Return the duration of a segment that measures a trainer with this predicted round time."""
    return max(TRIAL_ROUNDS * solo_ns // 1_000, SEGMENT_US_MIN)


def state_transfer_costs(network: Network, config: Config) -> dict[NodeId, int]:
    """Return the nanoseconds that a quorum needs to fetch one MiB of state from each member."""
    members = frozenset(network.nodes)
    return {node: _fastest_quorum(network, config, node, members)[0] for node in network.nodes}


def _fastest_quorum(
    network: Network, config: Config, holder: NodeId, available: Collection[NodeId]
) -> tuple[int, tuple[NodeId, ...]]:
    """Return the nanoseconds until a quorum has one MiB from ``holder``, and its receivers.

    A quorum is a majority of the voters, or half of them including the tie-breaker.
    """
    voters, tie_breaker = {member.node for member in config.voters}, config.tie_breaker.node
    own_votes = int(holder in voters)
    position = network.nodes.index(holder)
    upload, ends = (
        network.upload[position],
        (network.nodes, network.download, network.slow_rows[position]),
    )
    cost = {
        node: max(upload, download, slow)
        for node, download, slow in zip(*ends, strict=True)
        if node != holder and node in available and node in voters
    }
    nearest = sorted(cost, key=lambda node: (cost[node], node))
    smallest = sorted(nearest, key=lambda node: node != tie_breaker)[
        : config.quorum_size - own_votes
    ]
    options = [nearest[: len(voters) // 2 + 1 - own_votes]]
    if tie_breaker in (holder, *smallest):
        options.insert(0, smallest)
    timed = [
        (max([len(receivers) * upload, *(cost[n] for n in receivers)]), tuple(receivers))
        for receivers in options
    ]
    return min(timed, key=lambda option: option[0])
