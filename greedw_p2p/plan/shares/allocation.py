"""Shares: how many work units each node computes, so that all finish together.

Greedy highest averages: each unit goes to the node that would finish it first. With finish times
that grow with the units this minimises the last finish time exactly.

When participants drop out of an entry, those who stay keep the runs of units they have, whose sums
they may have computed already, and only what was the others' is shared out anew.

Where samples belong together, a whole grain of them is shared out as one unit.

A host that lets greedw use half of its speed counts as half as fast, and one that pauses gets
nothing while others work. A job may bound what one node computes.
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
"""The pace of a node whose host lets it compute nothing."""

SPLITS_KEPT: Final = 16
"""Shares move seldom, and every attempt asks for them: the newest few are kept."""


def allocate(
    nodes: Sequence[NodeId], units: int, speeds: Iterable[Speed], most_percent: int = 100
) -> tuple[Quota, ...]:
    """Split ``units`` among ``nodes``; the parts add up exactly, sorted by node.

    Every node that does not pause gets at least one unit if there are enough; otherwise the fastest
    get one each.

    Args:
        nodes: who takes part, in any order, at least one.
        units: size of the round, >= 0.
        speeds: what is known; a node without a speed counts as the median of those with one.
        most_percent: of the units, what one node gets at most, if there are nodes enough.
    """
    paces = paces_of(sorted(nodes), speeds)
    shares = split(paces, units, most_percent)
    return tuple(Quota(node, share) for node, share in zip(sorted(nodes), shares, strict=True))


def spans_of(quotas: Iterable[Quota]) -> tuple[NodeUnits, ...]:
    """Return the runs of units of a first attempt: one for each node, in the order given."""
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
    """Return the runs of units of an attempt, sorted by start; they cover ``units`` exactly.

    Args:
        lists: the participants of the attempts so far, each list a part of the one before it; the
            last one is of this attempt.
        units: size of the round.
        speeds: what is known, as for ``allocate``.
        grain: every run begins at a multiple of it.
        most_percent: what one node gets at most in the first attempt, as for ``allocate``.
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
    """Return how many grains there are; the last one may be smaller."""
    return -(-units // grain)


def of_grains(speeds: Sequence[Speed], grain: int) -> Sequence[Speed]:
    """Return the speeds by whole grains instead of by unit."""
    if grain == 1:
        return speeds
    return [msgspec.structs.replace(speed, unit_ns=speed.unit_ns * grain) for speed in speeds]


def _ground(span: NodeUnits, units: int, grain: int) -> NodeUnits:
    """Return a run of grains as one of the ``units`` that they consist of."""
    start, stop = (min(at * grain, units) for at in (span.start, span.start + span.units))
    return NodeUnits(start, stop - start, span.node)


def _without_the_lost(
    spans: Sequence[NodeUnits], staying: Sequence[NodeId], speeds: Iterable[Speed]
) -> tuple[NodeUnits, ...]:
    """Share the runs of nodes that do not stay out among those who do, by speed."""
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
    """Return (fixed_ns, unit_ns) of each node, the median of the known where it is unknown.

    What a host allows is in them: who pauses has PAUSED, unless all do. The work must go on then,
    and each host slows it down by itself.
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
    """Split ``units`` among nodes with these (fixed_ns, unit_ns); ties to the earlier node.

    Nobody gets more than ``most_percent`` of them, or than all get alike where that is more: what
    is above it goes to the others by the same rule.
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
    """Return when the last node with work finishes, 0 if none has any."""
    return max(
        (fixed + share * unit for (fixed, unit), share in zip(paces, shares, strict=True) if share),
        default=0,
    )


def compute_ns(view: View, units: int) -> int:
    """Return how long the last node of a view computes at a round; 0 while no speed is known."""
    if not view.speeds or not units:
        return 0
    grain = view.traffic.grain
    paces = paces_of(view.members, of_grains(view.speeds, grain))
    shares = split(paces, grains_of(units, grain), view.traffic.most_percent)
    return makespan_ns(paces, shares)


def _proportional_start(paces: Sequence[tuple[int, int]], units: int) -> list[int]:
    """Return shares that the greedy rule is sure to reach, so that few units remain to hand out.

    These are the units that every node finishes by a time before which not all units can be
    finished. The greedy rule hands them out first, in some order. The time is found by bisection,
    between the first and the last end of equal shares, and no more exactly than that needs.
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
