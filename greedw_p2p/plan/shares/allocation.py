"""Allocation of a round's work units to nodes so that all finish at the same time.

These are the shares by speed of GreedW (Wang et al., 2024).

A node's timing is the pair (fixed_ns, unit_ns): it needs fixed_ns + n x unit_ns for n units. The
allocation uses the greedy highest-averages method, in which each unit goes to the node that would
finish it first. Finish times grow with the number of units, so this minimizes the makespan exactly.

When participants drop out of an entry, the remaining ones keep their ranges of units, because they
may have computed those gradients already. Only the lost ranges are reallocated.

If samples must be computed together, whole micro-batches are allocated instead of single units.

A node throttled to 50 % counts as half as fast, and a paused node gets no work unless all are
paused. A job may cap the share of any one node.

A node gets no unit if it would finish its first one last, unless the job has a minimum share.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from functools import lru_cache
from heapq import heapify, heapreplace
from typing import Final, NamedTuple

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.limits import PAUSED_PERCENT
from greedw_p2p.plan.plan import NodeUnits, Quota
from greedw_p2p.plan.view import Speed, View, Workload

PAUSED: Final = (0, 0)
"""The timing that marks a node paused by its CPU throttle."""

SPLIT_CACHE_SIZE: Final = 16
"""Number of allocations in the LRU caches. Every attempt needs the shares, but they rarely change.
"""


class RoundShares(NamedTuple):
    """Each participant's timing per micro-batch, its share, and its time to apply a result."""

    timings: Sequence[tuple[int, int]]
    micro_batches: Sequence[int]
    apply_ns: Sequence[int]

    @property
    def makespan_ns(self) -> int:
        """The time of the longest share."""
        return makespan_ns(self.timings, self.micro_batches)

    @property
    def busy_ns(self) -> int:
        """The time until the all-reduce has all parts, including the zeros of empty shares."""
        pairs = zip(self.apply_ns, self.micro_batches, strict=True)
        return max([self.makespan_ns, *(ns for ns, share in pairs if not share)])


def round_shares(
    nodes: Sequence[NodeId], speeds: Sequence[Speed], workload: Workload, units: int
) -> RoundShares:
    """Return the shares of a first attempt with ``units`` samples, for sorted nodes."""
    timings = timings_of(nodes, per_micro_batch(speeds, workload.micro_batch_size))
    micro_batches = count_micro_batches(units, workload.micro_batch_size)
    shares = split(timings, micro_batches, workload.max_share_percent, workload.min_share)
    apply_ns = {s.node: s.apply_ns * 100 // max(s.allowed_percent, PAUSED_PERCENT) for s in speeds}
    return RoundShares(timings, shares, [apply_ns.get(node, 0) for node in nodes])


def allocate(
    nodes: Sequence[NodeId],
    units: int,
    speeds: Iterable[Speed],
    max_share_percent: int = 100,
    min_share: int = 1,
) -> tuple[Quota, ...]:
    """Split ``units`` among ``nodes``; the quotas are sorted by node and add up exactly.

    Args:
        nodes: the participants, in any order; at least one.
        units: the size of the round, >= 0.
        speeds: the known speeds; a node without one gets the median.
        max_share_percent: cap on one node's share, in percent of ``units``, if there are enough
            nodes.
        min_share: 1 if every node that is not paused must get a unit, else 0. If there are too few
            units for that, the fastest nodes get one each.
    """
    timings = timings_of(sorted(nodes), speeds)
    shares = split(timings, units, max_share_percent, min_share)
    return tuple(Quota(node, share) for node, share in zip(sorted(nodes), shares, strict=True))


def spans_of(quotas: Iterable[Quota]) -> tuple[NodeUnits, ...]:
    """Return the unit ranges of a first attempt: one per node, in the given order."""
    spans: list[NodeUnits] = []
    start = 0
    for quota in quotas:
        spans.append(NodeUnits(start, quota.units, quota.node))
        start += quota.units
    return tuple(spans)


def spans_for_attempt(
    participant_lists: Sequence[Sequence[NodeId]],
    units: int,
    speeds: Sequence[Speed],
    micro_batch_size: int = 1,
    max_share_percent: int = 100,
    min_share: int = 1,
) -> tuple[NodeUnits, ...]:
    """Return an attempt's unit ranges, sorted by start; they cover ``units`` exactly.

    Args:
        participant_lists: the participants of each attempt so far, ending with this attempt. Each
            list is a subset of the previous one.
        units: the size of the round.
        speeds: the known speeds, as for ``allocate``.
        micro_batch_size: the micro-batch size; every range starts at a multiple of it.
        max_share_percent: cap on one node's share in the first attempt, as for ``allocate``.
        min_share: the smallest share in micro-batches, as for ``allocate``.
    """
    return _spans_for_attempt(
        tuple(map(tuple, participant_lists)),
        units,
        tuple(speeds),
        micro_batch_size,
        max_share_percent,
        min_share,
    )


@lru_cache(SPLIT_CACHE_SIZE)
def _spans_for_attempt(
    participant_lists: tuple[tuple[NodeId, ...], ...],
    units: int,
    known: tuple[Speed, ...],
    micro_batch_size: int,
    max_share_percent: int,
    min_share: int,
) -> tuple[NodeUnits, ...]:
    first, *later = participant_lists
    speeds = per_micro_batch(known, micro_batch_size)
    micro_batches = count_micro_batches(units, micro_batch_size)
    spans = spans_of(allocate(first, micro_batches, speeds, max_share_percent, min_share))
    for remaining_nodes in later:
        spans = _reallocate_lost(spans, sorted(remaining_nodes), speeds, min_share)
    return (
        spans
        if micro_batch_size == 1
        else tuple(_to_unit_range(span, units, micro_batch_size) for span in spans)
    )


def count_micro_batches(units: int, micro_batch_size: int) -> int:
    """Return the number of micro-batches in ``units``; the last one may be smaller."""
    return -(-units // micro_batch_size)


def per_micro_batch(speeds: Sequence[Speed], micro_batch_size: int) -> Sequence[Speed]:
    """Return the speeds with ``unit_ns`` scaled to a whole micro-batch."""
    if micro_batch_size == 1:
        return speeds
    return [
        msgspec.structs.replace(speed, unit_ns=speed.unit_ns * micro_batch_size) for speed in speeds
    ]


def _to_unit_range(span: NodeUnits, units: int, micro_batch_size: int) -> NodeUnits:
    """Convert a range of micro-batches to a range of work units, clipped to ``units``."""
    start, stop = (
        min(at * micro_batch_size, units) for at in (span.start, span.start + span.units)
    )
    return NodeUnits(start, stop - start, span.node)


def _reallocate_lost(
    spans: Sequence[NodeUnits],
    remaining_nodes: Sequence[NodeId],
    speeds: Iterable[Speed],
    min_share: int,
) -> tuple[NodeUnits, ...]:
    """Reallocate the ranges of dropped nodes among the remaining nodes, by speed."""
    present = frozenset(remaining_nodes)
    kept = [span for span in spans if span.node in present]
    lost = deque((span.start, span.units) for span in spans if span.node not in present)
    lost_units = sum(units for _, units in lost)
    shares = split(timings_of(remaining_nodes, speeds), lost_units, min_share=min_share)
    for node, share in zip(remaining_nodes, shares, strict=True):
        needed = share
        while needed:
            start, units = lost.popleft()
            taken = min(needed, units)
            if taken:
                kept.append(NodeUnits(start, taken, node))
            if taken < units:
                lost.appendleft((start + taken, units - taken))
            needed -= taken
    return tuple(sorted(kept, key=lambda span: (span.start, span.units, span.node)))


def timings_of(nodes: Sequence[NodeId], speeds: Iterable[Speed]) -> list[tuple[int, int]]:
    """Return each node's (fixed_ns, unit_ns); a node of unknown speed gets the median.

    The timings include the CPU throttle, and a paused node gets ``PAUSED``. If all nodes are
    paused, the throttle is ignored: the work must still be assigned, and each host slows it down
    locally.
    """
    by_node = {speed.node: speed for speed in speeds}
    known = {
        node: (by_node[node].fixed_ns, max(by_node[node].unit_ns, 1))
        for node in nodes
        if node in by_node
    }
    present = sorted(known.values())
    fixed = sorted(fixed for fixed, _ in present)
    unit = sorted(unit for _, unit in present)
    middle = len(present) // 2
    default = (fixed[middle], unit[middle]) if present else (0, 1)
    timings = [known.get(node, default) for node in nodes]
    allowed = [by_node[node].allowed_percent if node in by_node else 100 for node in nodes]
    if not any(allowed):
        return timings
    return [_throttled(timing, percent) for timing, percent in zip(timings, allowed, strict=True)]


def _throttled(timing: tuple[int, int], percent: int) -> tuple[int, int]:
    fixed, unit = timing
    return (fixed * 100 // percent, unit * 100 // percent) if percent else PAUSED


def split(
    timings: Sequence[tuple[int, int]], units: int, max_share_percent: int = 100, min_share: int = 1
) -> list[int]:
    """Split ``units`` among nodes with the given timings; ties go to the earlier node.

    No node gets more than ``max_share_percent`` of the units or an equal share, whichever is
    larger. The excess is split among the other nodes by the same rule.
    """
    shares = [0] * len(timings)
    positions = [position for position, timing in enumerate(timings) if timing != PAUSED]
    max_share = max(-(-units * max_share_percent // 100), -(-units // len(positions)))
    while True:
        found = _split(tuple(timings[position] for position in positions), units, min_share)
        full = {
            position for position, share in zip(positions, found, strict=True) if share > max_share
        }
        for position, share in zip(positions, found, strict=True):
            shares[position] = min(share, max_share)
        if not full:
            return shares
        units -= max_share * len(full)
        positions = [position for position in positions if position not in full]


@lru_cache(SPLIT_CACHE_SIZE)
def _split(timings: tuple[tuple[int, int], ...], units: int, min_share: int) -> tuple[int, ...]:
    count = len(timings)
    if units < count * min_share:
        first_done = sorted((fixed + unit, index) for index, (fixed, unit) in enumerate(timings))
        chosen = {index for _, index in first_done[:units]}
        return tuple(1 if index in chosen else 0 for index in range(count))
    shares = _proportional_start(timings, units, min_share)
    heap = [
        (fixed + (shares[index] + 1) * unit, index) for index, (fixed, unit) in enumerate(timings)
    ]
    heapify(heap)
    for _ in range(units - sum(shares)):
        finish, index = heap[0]
        shares[index] += 1
        heapreplace(heap, (finish + timings[index][1], index))
    return tuple(shares)


def makespan_ns(timings: Sequence[tuple[int, int]], shares: Sequence[int]) -> int:
    """Return the finish time of the last node that has work; 0 if none has any."""
    return max(
        (
            fixed + share * unit
            for (fixed, unit), share in zip(timings, shares, strict=True)
            if share
        ),
        default=0,
    )


def compute_ns(view: View, units: int) -> int:
    """Return the compute makespan of a round of the view's members; 0 without speeds."""
    if not view.speeds or not units:
        return 0
    return round_shares(view.members, view.speeds, view.workload, units).makespan_ns


def _proportional_start(
    timings: Sequence[tuple[int, int]], units: int, min_share: int
) -> list[int]:
    """Return lower bounds on the greedy shares, so that few units remain to be assigned.

    The shares are the units that each node finishes by a deadline at which at most ``units`` are
    finished in total. The greedy rule would assign these first, in some order. The deadline is
    found by bisection between the earliest and the latest finish time of equal shares. The
    bisection stops once at most two units per node remain.
    """

    def finished(time_ns: int) -> list[int]:
        return [max((time_ns - fixed) // unit, min_share) for fixed, unit in timings]

    each = units // len(timings)
    low = min(fixed + each * unit for fixed, unit in timings)
    high = max(fixed + (each + 1) * unit for fixed, unit in timings)
    shares = finished(low)
    while low < high and units - sum(shares) > 2 * len(timings):
        middle = (low + high + 1) // 2
        tried = finished(middle)
        if sum(tried) <= units:
            low, shares = middle, tried
        else:
            high = middle - 1
    return shares
