"""Splitting of a share into blocks, so that other nodes can steal unstarted work.

Two costs limit how small a block can be. First, every block has a fixed compute overhead, and its
gradients must be added to the earlier ones. Second, gradients are sent only while the last block is
computed, so that block must last long enough to send them (unless the job sends nothing before the
end). A share that takes less than ``SHORTEST_US`` is not split.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.shares.allocation import PAUSED, paces_of
from greedw_p2p.view import Speed

SHORTEST_US: Final = 40_000
"""Minimum expected compute time of a round, in microseconds, for shares to be split. A steal
request takes 1 to 2 ms on a busy host, and the next round's shares adapt to a slowdown anyway."""

BLOCKS: Final = 8
"""Maximum number of blocks per share. A node that becomes four times slower is stuck in one block
for the time of four, which favors small blocks. But each block adds overhead: 384 samples of
Mnist-CNN took 15 to 19 % longer in 16 blocks than in one, and 0 to 11 % longer in 8."""

FIXED_TIMES: Final = 12
"""Minimum block size as a multiple of a block's fixed overhead, so that the overhead stays small.
"""


@dataclass(frozen=True, slots=True)
class Division:
    """The block sizes of one node's share, and all nodes' expected finish times.

    The worker starts ``block`` units at a time, and the last block has at least ``last`` units.
    ``paces`` holds the (fixed_ns, unit_ns) of each node that is not paused. ``ends_us`` holds their
    expected finish times by the agreed speeds, relative to the start of the round, and ``due_us``
    is the latest of them. Until ``opens_us``, this node is applying the previous round's result.
    """

    grain: int
    block: int
    last: int
    paces: dict[NodeId, tuple[int, int]]
    ends_us: dict[NodeId, int]
    due_us: int
    opens_us: int


def divide(
    plan: Plan,
    me: NodeId,
    speeds: tuple[Speed, ...],
    grain: int,
    fixed_units: int = 0,
    *,
    sends_meanwhile: bool = True,
) -> Division | None:
    """Return the blocks of a node's share in a first attempt; None if it is not split.

    Args:
        plan: the attempt's plan.
        me: the node that owns the share.
        speeds: the agreed speeds; without them, stragglers cannot be detected.
        grain: the micro-batch size; blocks start at multiples of it.
        fixed_units: the fixed overhead of a block on this node, expressed in work units.
        sends_meanwhile: whether gradients are sent while the last block is computed.
    """
    if not speeds or len(plan.nodes) < 2:
        return None
    paces, units, ends_us = foreseen(plan, speeds)
    if me not in paces:
        return None
    due_us = max(ends_us.values())
    if due_us < SHORTEST_US:
        return None
    fixed_ns, unit_ns = paces[me]
    block_ns = fixed_units * unit_ns
    block = _whole(max(due_us * 1000 // BLOCKS, block_ns * FIXED_TIMES), unit_ns, grain)
    last = max(block, _whole(plan.predicted_ns, unit_ns, grain)) if sends_meanwhile else block
    if block + last > units[me]:
        return None
    opens_us = max(fixed_ns - block_ns, 0) // 1000
    return Division(grain, block, last, paces, ends_us, due_us, opens_us)


def foreseen(
    plan: Plan, speeds: tuple[Speed, ...]
) -> tuple[dict[NodeId, tuple[int, int]], dict[NodeId, int], dict[NodeId, int]]:
    """Return the unpaused nodes' timings, all nodes' units, and the expected finish times."""
    told = zip(plan.nodes, paces_of(plan.nodes, speeds), strict=True)
    paces = {node: pace for node, pace in told if pace != PAUSED}
    units = dict.fromkeys(plan.nodes, 0)
    for span in plan.spans:
        units[span.node] += span.units
    ends_us = {
        node: (fixed_ns + units[node] * unit_ns) // 1000 if units[node] else 0
        for node, (fixed_ns, unit_ns) in paces.items()
    }
    return paces, units, ends_us


def _whole(time_ns: int, unit_ns: int, grain: int) -> int:
    """Return the fewest units, in whole micro-batches, that take at least ``time_ns``."""
    return -(-time_ns // (unit_ns * grain)) * grain
