"""Detection of sites and of the shared links (cuts) between them.

A site is a connected component of the pairs that are not slow, that is, of nodes that reach each
other as fast as their own capacities allow. The path between two sites is a cut. All pairs that
cross a cut share it, so a measurement of one of them applies to all.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple, TypeAlias, cast

import numpy as np
from numpy.typing import NDArray

Matrix: TypeAlias = NDArray[np.int64]
Row: TypeAlias = NDArray[np.int64]
Mask: TypeAlias = NDArray[np.bool_]
"""A boolean matrix."""

_UNKNOWN: Final = 1 << 62
"""Sentinel above every real cost: the initial value when taking a minimum."""

SLOW_PAIR_TENTHS: Final = 17
"""A pair is slow if its cost is at least this many tenths of its slower endpoint's cost. Smaller
ratios are measurement noise."""


class Pairs(NamedTuple):
    """Measured costs of directed node pairs, as parallel arrays; nodes are given by position.

    ``ns_per_mib`` is the cost from ``source`` to ``target``, and ``updated_at`` is the index of the
    entry that set the cost. ``is_bottleneck`` marks costs that a link check has measured on an
    idle network.
    """

    source: Row
    target: Row
    ns_per_mib: Row
    updated_at: Row
    is_bottleneck: NDArray[np.bool_]


_EMPTY: Final = np.zeros(0, dtype=np.int64)
NO_PAIRS: Final = Pairs(_EMPTY, _EMPTY, _EMPTY, _EMPTY, _EMPTY.astype(np.bool_))


@dataclass(frozen=True, eq=False)
class Cuts:
    """The site of each node, by position, and the cost of the cut between each two sites.

    ``costs`` are in ns per MiB, from the row's site to the column's; 0 if the cut is not known to
    be slow.
    """

    site_of: tuple[int, ...]
    costs: tuple[tuple[int, ...], ...]

    @property
    def count(self) -> int:
        """The number of sites."""
        return len(self.costs)

    @cached_property
    def members(self) -> tuple[tuple[int, ...], ...]:
        """The nodes of each site."""
        return tuple(
            tuple(node for node, site in enumerate(self.site_of) if site == site_index)
            for site_index in range(self.count)
        )

    def worst_direction(self, one: int, other: int) -> int:
        """Return the cost of the slower direction of the cut between two sites."""
        return max(self.costs[one][other], self.costs[other][one])


def one_site(count: int) -> Cuts:
    """Return the layout of a network without slow pairs: all nodes in one site."""
    return Cuts((0,) * count, ((0,),))


def find_cuts(pairs: Pairs, upload: Sequence[int], download: Sequence[int]) -> tuple[Matrix, Cuts]:
    """Return the symmetric matrix of slow-pair costs, and the sites with their cuts.

    Args:
        pairs: the measurements, at most one per directed pair.
        upload: each node's total upload cost in ns per MiB.
        download: each node's total download cost in ns per MiB.
    """
    count = len(upload)
    slow_pair: Matrix = np.zeros((count, count), dtype=np.int64)
    source, target = pairs.source, pairs.target
    ends = np.maximum(np.array(upload)[source], np.array(download)[target])
    slow = np.flatnonzero(pairs.ns_per_mib * 10 >= ends * SLOW_PAIR_TENTHS)
    if not slow.size:
        return slow_pair, one_site(count)
    slow_pair[source[slow], target[slow]] = pairs.ns_per_mib[slow]
    slow_pair = np.maximum(slow_pair, slow_pair.T)
    adjacency = np.zeros((count, count), dtype=np.bool_)
    adjacency[source, target] = adjacency[target, source] = True
    site_of = components(adjacency & (slow_pair == 0))
    sites = np.array(site_of)
    costs = _cut_costs(pairs, sites)
    crossing = np.maximum(costs, costs.T)[np.ix_(sites, sites)]
    slow_pair = np.where(sites[:, None] == sites[None, :], slow_pair, crossing)
    rows = cast("list[list[int]]", costs.tolist())
    return slow_pair, Cuts(tuple(site_of), tuple(map(tuple, rows)))


def components(adjacency: Mask) -> list[int]:
    """Return each node's connected component, numbered in order of their lowest positions."""
    count = len(adjacency)
    site_of = [-1] * count
    sites = 0
    for first in range(count):
        if site_of[first] >= 0:
            continue
        reached = np.zeros(count, dtype=np.bool_)
        reached[first] = True
        frontier = [first]
        while frontier:
            near = adjacency[frontier].any(axis=0) & ~reached
            reached |= near
            frontier = np.flatnonzero(near).tolist()
        for node in np.flatnonzero(reached).tolist():
            site_of[node] = sites
        sites += 1
    return site_of


def _cut_costs(pairs: Pairs, sites: Row) -> Matrix:
    """Return each cut's lowest cost measured since a link check last found it slower.

    Concurrent probes across a cut each get only part of its bandwidth, so a slower probe does not
    show that the cut is slower. A cut measured in one direction only is assumed to be symmetric.
    """
    count = int(sites.max()) + 1
    one, other = sites[pairs.source], sites[pairs.target]
    crosses = one != other
    cut = (one * count + other)[crosses]
    measured, entry, is_bottleneck_sample = (
        pairs.ns_per_mib[crosses],
        pairs.updated_at[crosses],
        pairs.is_bottleneck[crosses],
    )
    last_bottleneck = np.full(count * count, -1, dtype=np.int64)
    np.maximum.at(last_bottleneck, cut[is_bottleneck_sample], entry[is_bottleneck_sample])
    is_current = entry >= last_bottleneck[cut]
    costs = np.full(count * count, _UNKNOWN, dtype=np.int64)
    np.minimum.at(costs, cut[is_current], measured[is_current])
    square = np.where(costs == _UNKNOWN, 0, costs).reshape(count, count)
    return np.where(square == 0, square.T, square)
