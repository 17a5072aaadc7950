"""Allocation of a round's work units to nodes so that all finish at the same time.

A node's timing is the pair (fixed_ns, unit_ns): it needs fixed_ns + n x unit_ns for n units. The
allocation uses the greedy highest-averages method, in which each unit goes to the node that would
finish it first. Finish times grow with the number of units, so this minimizes the makespan exactly.

When participants drop out of an entry, the remaining ones keep their ranges of units, because they
may have computed those gradients already. Only the lost ranges are reallocated.

If samples must be computed together, whole micro-batches are allocated instead of single units.

A node throttled to 50 % counts as half as fast, and a paused node gets no work unless all are
paused. A job may cap the share of any one node.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from functools import lru_cache
from heapq import heapify, heapreplace
from typing import Final

import msgspec

from greedw_p2p.ids import NodeId
from greedw_p2p.plan.plan import NodeUnits, Quota
from greedw_p2p.view import Speed, View

PAUSED: Final = (0, 0)
"""The timing that marks a node paused by its CPU throttle."""

SPLITS_KEPT: Final = 16
"""Number of allocations in the LRU caches. Every attempt needs the shares, but they rarely change.
"""


def allocate(
    nodes: Sequence[NodeId], units: int, speeds: Iterable[Speed], most_percent: int = 100
) -> tuple[Quota, ...]:
    """Split ``units`` among ``nodes``; the quotas are sorted by node and add up exactly.

    Every node that is not paused gets at least one unit if there are enough; otherwise the fastest
    nodes get one each.

    Args:
        nodes: the participants, in any order; at least one.
        units: the size of the round, >= 0.
        speeds: the known speeds; a node without one gets the median.
        most_percent: cap on one node's share, in percent of ``units``, if there are enough nodes.
    """
    paces = paces_of(sorted(nodes), speeds)
    shares = split(paces, units, most_percent)
    return tuple(Quota(node, share) for node, share in zip(sorted(nodes), shares, strict=True))


def spans_of(quotas: Iterable[Quota]) -> tuple[NodeUnits, ...]:
    """Return the unit ranges of a first attempt: one per node, in the given order."""
    spans: list[NodeUnits] = []
    start = 0
    for quota in quotas:
        spans.append(NodeUnits(start, quota.units, quota.node))
        start += quota.units
    return tuple(spans)


def spans_after(
    lists: Sequence[Sequence[NodeId]],
    units: int,
    speeds: Sequence[Speed],
    grain: int = 1,
    most_percent: int = 100,
) -> tuple[NodeUnits, ...]:
    """Return an attempt's unit ranges, sorted by start; they cover ``units`` exactly.

    Args:
        lists: the participants of each attempt so far, ending with this attempt. Each list is a
            subset of the previous one.
        units: the size of the round.
        speeds: the known speeds, as for ``allocate``.
        grain: the micro-batch size; every range starts at a multiple of it.
        most_percent: cap on one node's share in the first attempt, as for ``allocate``.
    """
    return _spans_after(tuple(map(tuple, lists)), units, tuple(speeds), grain, most_percent)


@lru_cache(SPLITS_KEPT)
def _spans_after(
    lists: tuple[tuple[NodeId, ...], ...],
    units: int,
    known: tuple[Speed, ...],
    grain: int,
    most_percent: int,
) -> tuple[NodeUnits, ...]:
    first, *later = lists
    speeds = of_grains(known, grain)
    spans = spans_of(allocate(first, grains_of(units, grain), speeds, most_percent))
    for staying in later:
        spans = _without_the_lost(spans, sorted(staying), speeds)
    return spans if grain == 1 else tuple(_ground(span, units, grain) for span in spans)


def grains_of(units: int, grain: int) -> int:
    """Return the number of micro-batches in ``units``; the last one may be smaller."""
    return -(-units // grain)


def of_grains(speeds: Sequence[Speed], grain: int) -> Sequence[Speed]:
    """Return the speeds with ``unit_ns`` scaled to a whole micro-batch."""
    if grain == 1:
        return speeds
    return [msgspec.structs.replace(speed, unit_ns=speed.unit_ns * grain) for speed in speeds]


def _ground(span: NodeUnits, units: int, grain: int) -> NodeUnits:
    """Convert a range of micro-batches to a range of work units, clipped to ``units``."""
    start, stop = (min(at * grain, units) for at in (span.start, span.start + span.units))
    return NodeUnits(start, stop - start, span.node)


def _without_the_lost(
    spans: Sequence[NodeUnits], staying: Sequence[NodeId], speeds: Iterable[Speed]
) -> tuple[NodeUnits, ...]:
    """Reallocate the ranges of dropped nodes among the remaining nodes, by speed."""
    present = frozenset(staying)
    kept = [span for span in spans if span.node in present]
    lost = deque((span.start, span.units) for span in spans if span.node not in present)
    shares = split(paces_of(staying, speeds), sum(units for _, units in lost))
    for node, share in zip(staying, shares, strict=True):
        wanted = share
        while wanted:
            start, units = lost.popleft()
            taken = min(wanted, units)
            if taken:
                kept.append(NodeUnits(start, taken, node))
            if taken < units:
                lost.appendleft((start + taken, units - taken))
            wanted -= taken
    return tuple(sorted(kept, key=lambda span: (span.start, span.units, span.node)))


def paces_of(nodes: Sequence[NodeId], speeds: Iterable[Speed]) -> list[tuple[int, int]]:
    """Return each node's (fixed_ns, unit_ns); a node of unknown speed gets the median.

    The timings include the CPU throttle, and a paused node gets ``PAUSED``. If all nodes are
    paused, the throttle is ignored: the work must still be assigned, and each host slows it down
    locally.
    """
    told = {speed.node: speed for speed in speeds}
    known = {
        node: (told[node].fixed_ns, max(told[node].unit_ns, 1)) for node in nodes if node in told
    }
    present = sorted(known.values())
    fixed = sorted(fixed for fixed, _ in present)
    unit = sorted(unit for _, unit in present)
    middle = len(present) // 2
    default = (fixed[middle], unit[middle]) if present else (0, 1)
    paces = [known.get(node, default) for node in nodes]
    allowed = [told[node].allowed_percent if node in told else 100 for node in nodes]
    if not any(allowed):
        return paces
    return [_slowed(pace, percent) for pace, percent in zip(paces, allowed, strict=True)]


def _slowed(pace: tuple[int, int], percent: int) -> tuple[int, int]:
    fixed, unit = pace
    return (fixed * 100 // percent, unit * 100 // percent) if percent else PAUSED


def split(paces: Sequence[tuple[int, int]], units: int, most_percent: int = 100) -> list[int]:
    """Split ``units`` among nodes with the given timings; ties go to the earlier node.

    No node gets more than ``most_percent`` of the units or an equal share, whichever is larger. The
    excess is split among the other nodes by the same rule.
    """
    shares = [0] * len(paces)
    ranks = [rank for rank, pace in enumerate(paces) if pace != PAUSED]
    most = max(-(-units * most_percent // 100), -(-units // len(ranks)))
    while True:
        found = _split(tuple(paces[rank] for rank in ranks), units)
        full = {rank for rank, share in zip(ranks, found, strict=True) if share > most}
        for rank, share in zip(ranks, found, strict=True):
            shares[rank] = min(share, most)
        if not full:
            return shares
        units -= most * len(full)
        ranks = [rank for rank in ranks if rank not in full]


@lru_cache(SPLITS_KEPT)
def _split(paces: tuple[tuple[int, int], ...], units: int) -> tuple[int, ...]:
    count = len(paces)
    if units < count:
        first_done = sorted((fixed + unit, index) for index, (fixed, unit) in enumerate(paces))
        chosen = {index for _, index in first_done[:units]}
        return tuple(1 if index in chosen else 0 for index in range(count))
    shares = _proportional_start(paces, units)
    heap = [
        (fixed + (shares[index] + 1) * unit, index) for index, (fixed, unit) in enumerate(paces)
    ]
    heapify(heap)
    for _ in range(units - sum(shares)):
        finish, index = heap[0]
        shares[index] += 1
        heapreplace(heap, (finish + paces[index][1], index))
    return tuple(shares)


def makespan_ns(paces: Sequence[tuple[int, int]], shares: Sequence[int]) -> int:
    """Return the finish time of the last node that has work; 0 if none has any."""
    return max(
        (fixed + share * unit for (fixed, unit), share in zip(paces, shares, strict=True) if share),
        default=0,
    )


def compute_ns(view: View, units: int) -> int:
    """Return the compute makespan of a round of the view's members; 0 without speeds."""
    if not view.speeds or not units:
        return 0
    grain = view.traffic.grain
    paces = paces_of(view.members, of_grains(view.speeds, grain))
    shares = split(paces, grains_of(units, grain), view.traffic.most_percent)
    return makespan_ns(paces, shares)


def _proportional_start(paces: Sequence[tuple[int, int]], units: int) -> list[int]:
    """Return initial shares that the greedy rule is sure to reach, leaving it few units.

    The shares are the units that each node finishes by a deadline at which at most ``units`` are
    finished in total. The greedy rule would assign these first, in some order. The deadline is
    found by bisection between the earliest and the latest finish time of equal shares. The
    bisection stops once at most two units per node remain.
    """

    def finished(time_ns: int) -> list[int]:
        return [max((time_ns - fixed) // unit, 1) for fixed, unit in paces]

    each = units // len(paces)
    low = min(fixed + each * unit for fixed, unit in paces)
    high = max(fixed + (each + 1) * unit for fixed, unit in paces)
    shares = finished(low)
    while low < high and units - sum(shares) > 2 * len(paces):
        middle = (low + high + 1) // 2
        tried = finished(middle)
        if sum(tried) <= units:
            low, shares = middle, tried
        else:
            high = middle - 1
    return shares
