"""Splitting of a share into blocks, so that other nodes can steal unstarted work.

Blocks are the units of the dynamic rescheduling of DSANA (Zhang et al., 2020).

Two costs limit how small a block can be. First, every block has a fixed compute overhead, and its
gradients must be added to the earlier ones. Second, gradients are sent only while the last block is
computed, so that block must last long enough to send them (unless the job sends its gradients only
after the whole share is computed). A share that takes less than ``SPLIT_US_MIN`` is not split.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.shares.allocation import PAUSED, timings_of
from greedw_p2p.plan.view import Speed

SPLIT_US_MIN: Final = 40_000
"""Minimum expected compute time of a round, in microseconds, for shares to be split. The next
round's shares adapt to a slowdown anyway."""

BLOCKS_MAX: Final = 8
"""Maximum number of blocks per share. A block that has been started cannot be stolen, however slow
its node becomes, which favors small blocks. But each block adds overhead."""

OVERHEAD_MULTIPLE_MIN: Final = 12
"""Minimum block size as a multiple of a block's fixed overhead, so that the overhead stays small.
"""


@dataclass(frozen=True, slots=True)
class StealableBlocks:
    """The block sizes of one node's share, and all nodes' expected finish times.

    The worker starts ``block_units`` units at a time, and the last block has at least
    ``last_block_units`` units. ``timings`` holds the (fixed_ns, unit_ns) of each node that is not
    paused. ``ends_us`` holds their expected finish times by the agreed speeds, relative to the
    start of the round, and ``makespan_us`` is the latest of them. Until ``compute_start_us``, this
    node is applying the previous round's result.
    """

    micro_batch_size: int
    block_units: int
    last_block_units: int
    timings: dict[NodeId, tuple[int, int]]
    ends_us: dict[NodeId, int]
    makespan_us: int
    compute_start_us: int


def split_into_blocks(
    plan: Plan,
    me: NodeId,
    speeds: tuple[Speed, ...],
    micro_batch_size: int,
    fixed_units: int = 0,
    *,
    overlaps_sending: bool = True,
) -> StealableBlocks | None:
    """Return the blocks of a node's share in a first attempt; None if it is not split.

    Args:
        plan: the attempt's plan.
        me: the node that owns the share.
        speeds: the agreed speeds; without them, stragglers cannot be detected.
        micro_batch_size: the micro-batch size; blocks start at multiples of it.
        fixed_units: the fixed overhead of a block on this node, expressed in work units.
        overlaps_sending: whether gradients are sent while the last block is computed.
    """
    if not speeds or len(plan.nodes) < 2:
        return None
    timings, units, ends_us = expected_schedule(plan, speeds)
    if me not in timings:
        return None
    makespan_us = max(ends_us.values())
    if makespan_us < SPLIT_US_MIN:
        return None
    fixed_ns, unit_ns = timings[me]
    block_ns = fixed_units * unit_ns
    block = _units_for_time(
        max(makespan_us * 1000 // BLOCKS_MAX, block_ns * OVERHEAD_MULTIPLE_MIN),
        unit_ns,
        micro_batch_size,
    )
    last = (
        max(block, _units_for_time(plan.predicted_ns, unit_ns, micro_batch_size))
        if overlaps_sending
        else block
    )
    if block + last > units[me]:
        return None
    compute_start_us = max(fixed_ns - block_ns, 0) // 1000
    return StealableBlocks(
        micro_batch_size, block, last, timings, ends_us, makespan_us, compute_start_us
    )


def expected_schedule(
    plan: Plan, speeds: tuple[Speed, ...]
) -> tuple[dict[NodeId, tuple[int, int]], dict[NodeId, int], dict[NodeId, int]]:
    """Return the unpaused nodes' timings, all nodes' units, and the expected finish times."""
    node_timings = zip(plan.nodes, timings_of(plan.nodes, speeds), strict=True)
    timings = {node: timing for node, timing in node_timings if timing != PAUSED}
    units = dict.fromkeys(plan.nodes, 0)
    for span in plan.spans:
        units[span.node] += span.units
    ends_us = {
        node: (fixed_ns + units[node] * unit_ns) // 1000 if units[node] else 0
        for node, (fixed_ns, unit_ns) in timings.items()
    }
    return timings, units, ends_us


def _units_for_time(time_ns: int, unit_ns: int, micro_batch_size: int) -> int:
    """Return the fewest units, in whole micro-batches, that take at least ``time_ns``."""
    return -(-time_ns // (unit_ns * micro_batch_size)) * micro_batch_size
