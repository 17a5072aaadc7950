"""One PageRank iteration in fixed point, so the result is independent of summation order.

Ranks are in units of 1 / ``WHOLE`` and always sum to ``WHOLE``. A graph node distributes its rank
over its outgoing edges, and each edge's contribution is rounded down. Sums over any edges, in any
order and partitioning, are therefore exact and at most ``WHOLE``. ``apply_reference`` damps the
sums and distributes the remainder of ``WHOLE`` evenly. The remainder consists of the teleportation
mass, the ranks of dangling nodes and the rounding losses.

Source: L. Page, S. Brin, R. Motwani, T. Winograd, The PageRank Citation Ranking, Stanford 1999.
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.team import Team, cut_elements

Numbers = NDArray[np.int64]
"""Shape (n,), int64, contiguous."""

Sources = NDArray[np.uint32]
"""Source node of each edge; shape (edges,), contiguous. Unsigned, because an index that may be
negative needs a comparison, which doubles the run time."""

HALF_BITS: Final = 30
HALF_MASK: Final = (1 << HALF_BITS) - 1
WHOLE_BITS: Final = 2 * HALF_BITS
WHOLE: Final = 1 << WHOLE_BITS
"""Fixed-point representation of 1, the sum of all ranks. An unweighted edge loses less than two
units per round to rounding, so 1e9 edges lose less than 2e-9 of the total."""


def part_reference(amount: int, fraction: int) -> int:
    """Return ``amount * fraction / WHOLE``, rounded down; both are in [0, ``WHOLE``]."""
    return amount * fraction // WHOLE


def fractions_reference(sources: Sources, weights: NDArray[np.float64], nodes: int) -> Numbers:
    """Return the fixed-point fraction of its source's rank that each edge carries.

    The fractions of one source never sum to more than ``WHOLE``: any excess from floating-point
    rounding is subtracted from the source's last edges.

    Args:
        sources: source node of each edge.
        weights: positive and finite, with a finite sum for each source.
        nodes: number of graph nodes.
    """
    totals = np.zeros(nodes)
    np.add.at(totals, sources, weights)
    left = [WHOLE] * nodes
    fractions = np.empty(len(sources), np.int64)
    for edge in range(len(sources)):
        source = int(sources[edge])
        fractions[edge] = min(int(weights[edge] / totals[source] * WHOLE), left[source])
        left[source] -= int(fractions[edge])
    return fractions


def collect_reference(
    carried: Numbers, bounds: Numbers, sources: Sources, edges: tuple[int, int], sums: Numbers
) -> None:
    """Write each target's sum of contributions from a range of edges.

    Args:
        carried: contribution per outgoing edge, indexed by source.
        bounds: shape (targets + 1,); the edges of target t are [bounds[t], bounds[t + 1]).
        sources: source node of each edge.
        edges: the range [first, stop) of edges to sum; other edges are ignored.
        sums: shape (targets,), overwritten.
    """
    first, stop = edges
    for target in range(len(sums)):
        low, high = max(int(bounds[target]), first), min(int(bounds[target + 1]), stop)
        sums[target] = carried[sources[low:high]].sum() if low < high else 0


def collect_weighted_reference(
    ranks: Numbers,
    fractions: Numbers,
    bounds: Numbers,
    sources: Sources,
    edges: tuple[int, int],
    sums: Numbers,
) -> None:
    """Like :func:`collect_reference`, with a fixed-point fraction for each edge."""
    first, stop = edges
    for target in range(len(sums)):
        low, high = max(int(bounds[target]), first), min(int(bounds[target + 1]), stop)
        sums[target] = sum(
            part_reference(int(ranks[sources[edge]]), int(fractions[edge]))
            for edge in range(low, high)
        )


def apply_reference(ranks: Numbers, sums: Numbers, damping: int, new_ranks: Numbers) -> int:
    """Write the ranks after one round, and return half of the L1 change in fixed point.

    The ranks sum to ``WHOLE`` before and after the round, so the gains equal the losses and each is
    half of the change. The full change is at most 2 * ``WHOLE``.

    Args:
        ranks: ranks before the round.
        sums: each node's sum of contributions from all edges.
        damping: damping factor, in fixed point.
        new_ranks: overwritten; must not overlap the other arrays.
    """
    damped = [part_reference(int(one), damping) for one in sums]
    each, over = divmod(WHOLE - sum(damped), len(damped))
    for node, part in enumerate(damped):
        new_ranks[node] = part + each + (node < over)
    return int(np.maximum(new_ranks - ranks, 0).sum())


def _part(amount: int, fraction: int) -> int:
    # Multiply in 30-bit halves. Both factors are at most 2**60, so a high half is at most 2**30,
    # and if it equals 2**30 its low half is 0. The three middle terms therefore sum to less than
    # 2**60 + 2**60 + 2**30, and the result is at most 2**60, so nothing overflows.
    high, low = amount >> HALF_BITS, amount & HALF_MASK
    high_too, low_too = fraction >> HALF_BITS, fraction & HALF_MASK
    middle = high * low_too + low * high_too + (low * low_too >> HALF_BITS)
    return high * high_too + (middle >> HALF_BITS)


_part = compiled(_part)


def _parts(amounts: Numbers, fractions: Numbers, parts: Numbers) -> None:
    for i in range(parts.shape[0]):
        parts[i] = _part(amounts[i], fractions[i])


def _parts_of(sources: Sources, amounts: Numbers, fractions: Numbers, parts: Numbers) -> None:
    for edge in range(sources.shape[0]):
        source = int(sources[edge])
        parts[source] = _part(amounts[source], fractions[source])


def _fractions(sources: Sources, weights: NDArray[np.float64], nodes: int) -> Numbers:
    totals = np.zeros(nodes, np.float64)
    for edge in range(sources.shape[0]):
        totals[sources[edge]] += weights[edge]
    left = np.full(nodes, WHOLE, np.int64)
    fractions = np.empty(sources.shape[0], np.int64)
    for edge in range(sources.shape[0]):
        source = sources[edge]
        # A sum of positive floats is at least each of its terms, so the quotient is at most 1.
        fraction = min(np.int64(weights[edge] / totals[source] * WHOLE), left[source])
        fractions[edge] = fraction
        left[source] -= fraction
    return fractions


def _collect(
    carried: Numbers, bounds: Numbers, sources: Sources, edges: tuple[int, int], sums: Numbers
) -> None:
    first, stop = edges
    edge = max(bounds[0], first)
    for target in range(sums.shape[0]):
        total = 0
        for one in range(edge, min(bounds[target + 1], stop)):
            total += carried[sources[one]]
        sums[target] = total
        edge = max(edge, bounds[target + 1])


def _collect_weighted(
    ranks: Numbers,
    fractions: Numbers,
    bounds: Numbers,
    sources: Sources,
    edges: tuple[int, int],
    sums: Numbers,
) -> None:
    first, stop = edges
    edge = max(bounds[0], first)
    for target in range(sums.shape[0]):
        total = 0
        for one in range(edge, min(bounds[target + 1], stop)):
            total += _part(ranks[int(sources[one])], fractions[one])
        sums[target] = total
        edge = max(edge, bounds[target + 1])


def _damp(sums: Numbers, damping: int, new_ranks: Numbers) -> int:
    given = 0
    for node in range(sums.shape[0]):
        part = _part(sums[node], damping)
        new_ranks[node] = part
        given += part
    return given


def _share_out(ranks: Numbers, each: int, over: int, new_ranks: Numbers) -> int:
    gained = 0
    for node in range(ranks.shape[0]):
        rank = new_ranks[node] + each + (1 if node < over else 0)
        new_ranks[node] = rank
        gained += max(rank - ranks[node], 0)
    return gained


_compiled_damp: Final = compiled(_damp)
_compiled_share_out: Final = compiled(_share_out)


parts: Final = compiled(_parts)
"""Apply :func:`part_reference` elementwise; all arrays have shape (n,)."""

parts_of: Final = compiled(_parts_of)
"""Like ``parts``, but only for the indices in ``sources``, which may repeat."""

fractions: Final = compiled(_fractions)
"""Compiled version of :func:`fractions_reference`, with identical results."""

collect: Final = compiled(_collect)
"""Compiled version of :func:`collect_reference`."""

collect_weighted: Final = compiled(_collect_weighted)
"""Compiled version of :func:`collect_weighted_reference`."""


def apply(ranks: Numbers, sums: Numbers, damping: int, new_ranks: Numbers, team: Team) -> int:
    """Compute :func:`apply_reference` in parallel on a thread pool."""
    runs = cut_elements(team, len(sums), 3 * sums.itemsize)
    found = [0] * len(runs)

    def damp(_who: int, number: int) -> None:
        run = runs[number]
        found[number] = _compiled_damp(sums[run], damping, new_ranks[run])

    team.each(len(runs), damp)
    each, over = divmod(WHOLE - sum(found), len(sums))

    def share_out(_who: int, number: int) -> None:
        run = runs[number]
        left = min(max(over - run.start, 0), run.stop - run.start)
        found[number] = _compiled_share_out(ranks[run], each, left, new_ranks[run])

    team.each(len(runs), share_out)
    return sum(found)


def warm() -> None:
    """Compile or load all kernels of this module. A job compiles only those that it uses."""
    sources, bounds, edges = np.zeros(1, np.uint32), np.array([0, 1]), (0, 1)
    ranks, sums, carried = np.full(1, WHOLE), np.zeros(1, np.int64), np.zeros(1, np.int64)
    own = fractions(sources, np.ones(1), 1)
    parts(ranks, own, carried)
    parts_of(sources, ranks, own, carried)
    collect(carried, bounds, sources, edges, sums)
    collect_weighted(ranks, own, bounds, sources, edges, sums)
    apply(ranks, sums, WHOLE, carried, Team())
