"""One PageRank iteration in fixed point, so the result is independent of summation order.

Ranks are in units of 1 / ``FIXED_ONE`` and always sum to ``FIXED_ONE``. A graph node distributes
its rank over its outgoing edges, and each edge's contribution is rounded down. Sums over any edges,
in any order and partitioning, are therefore exact and at most ``FIXED_ONE``. ``apply_reference``
damps the sums and distributes the remainder of ``FIXED_ONE`` evenly. The remainder consists of the
teleportation mass, the ranks of dangling nodes and the rounding losses.

Source: L. Page, S. Brin, R. Motwani, T. Winograd, The PageRank Citation Ranking, Stanford 1999.
"""

from typing import Final

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.thread_pool import ThreadPool, split_elements

Int64s = NDArray[np.int64]
"""Shape (n,), int64, contiguous."""

Sources = NDArray[np.uint32]
"""Source node of each edge; shape (edges,), contiguous. Unsigned, because an index that may be
negative needs a comparison, which doubles the run time."""

HALF_BITS: Final = 30
HALF_MASK: Final = (1 << HALF_BITS) - 1
FRACTION_BITS: Final = 2 * HALF_BITS
FIXED_ONE: Final = 1 << FRACTION_BITS
"""Fixed-point representation of 1, the sum of all ranks. An unweighted edge loses less than two
units per round to rounding, so 1e9 edges lose less than 2e-9 of the total."""


def fixed_product_reference(amount: int, fraction: int) -> int:
    """Return ``amount * fraction / FIXED_ONE``, rounded down; both are in [0, ``FIXED_ONE``]."""
    return amount * fraction // FIXED_ONE


def fractions_reference(sources: Sources, weights: NDArray[np.float64], nodes: int) -> Int64s:
    """Return the fixed-point fraction of its source's rank that each edge carries.

    The fractions of one source never sum to more than ``FIXED_ONE``: any excess from floating-point
    rounding is subtracted from the source's last edges.

    Args:
        sources: source node of each edge.
        weights: positive and finite, with a finite sum for each source.
        nodes: number of graph nodes.
    """
    totals = np.zeros(nodes)
    np.add.at(totals, sources, weights)
    left = [FIXED_ONE] * nodes
    fractions = np.empty(len(sources), np.int64)
    for edge in range(len(sources)):
        source = int(sources[edge])
        fractions[edge] = min(int(weights[edge] / totals[source] * FIXED_ONE), left[source])
        left[source] -= int(fractions[edge])
    return fractions


def collect_reference(
    contributions: Int64s, bounds: Int64s, sources: Sources, edges: tuple[int, int], sums: Int64s
) -> None:
    """Write each target's sum of contributions from a range of edges.

    Args:
        contributions: contribution per outgoing edge, indexed by source.
        bounds: shape (targets + 1,); the edges of target t are [bounds[t], bounds[t + 1]).
        sources: source node of each edge.
        edges: the range [first, stop) of edges to sum; other edges are ignored.
        sums: shape (targets,), overwritten.
    """
    first, stop = edges
    for target in range(len(sums)):
        low, high = max(int(bounds[target]), first), min(int(bounds[target + 1]), stop)
        sums[target] = contributions[sources[low:high]].sum() if low < high else 0


def collect_weighted_reference(
    ranks: Int64s,
    fractions: Int64s,
    bounds: Int64s,
    sources: Sources,
    edges: tuple[int, int],
    sums: Int64s,
) -> None:
    """Like :func:`collect_reference`, with a fixed-point fraction for each edge."""
    first, stop = edges
    for target in range(len(sums)):
        low, high = max(int(bounds[target]), first), min(int(bounds[target + 1]), stop)
        sums[target] = sum(
            fixed_product_reference(int(ranks[sources[edge]]), int(fractions[edge]))
            for edge in range(low, high)
        )


def apply_reference(ranks: Int64s, sums: Int64s, damping: int, new_ranks: Int64s) -> int:
    """Write the ranks after one round, and return half of the L1 change in fixed point.

    The ranks sum to ``FIXED_ONE`` before and after the round, so the gains equal the losses and
    each is half of the change. The full change is at most 2 * ``FIXED_ONE``.

    Args:
        ranks: ranks before the round.
        sums: each node's sum of contributions from all edges.
        damping: damping factor, in fixed point.
        new_ranks: overwritten; must not overlap the other arrays.
    """
    damped = [fixed_product_reference(int(one), damping) for one in sums]
    per_node, remainder = divmod(FIXED_ONE - sum(damped), len(damped))
    for node, part in enumerate(damped):
        new_ranks[node] = part + per_node + (node < remainder)
    return int(np.maximum(new_ranks - ranks, 0).sum())


def _fixed_product(amount: int, fraction: int) -> int:
    # Multiply in 30-bit halves. Both factors are at most 2**60, so a high half is at most 2**30,
    # and if it equals 2**30 its low half is 0. The three middle terms therefore sum to less than
    # 2**60 + 2**60 + 2**30, and the result is at most 2**60, so nothing overflows.
    high, low = amount >> HALF_BITS, amount & HALF_MASK
    fraction_high, fraction_low = fraction >> HALF_BITS, fraction & HALF_MASK
    middle = high * fraction_low + low * fraction_high + (low * fraction_low >> HALF_BITS)
    return high * fraction_high + (middle >> HALF_BITS)


_fixed_product = compiled(_fixed_product)


def _fixed_products(amounts: Int64s, fractions: Int64s, products: Int64s) -> None:
    for i in range(products.shape[0]):
        products[i] = _fixed_product(amounts[i], fractions[i])


def _fixed_products_at(
    sources: Sources, amounts: Int64s, fractions: Int64s, products: Int64s
) -> None:
    for edge in range(sources.shape[0]):
        source = int(sources[edge])
        products[source] = _fixed_product(amounts[source], fractions[source])


def _fractions(sources: Sources, weights: NDArray[np.float64], nodes: int) -> Int64s:
    totals = np.zeros(nodes, np.float64)
    for edge in range(sources.shape[0]):
        totals[sources[edge]] += weights[edge]
    left = np.full(nodes, FIXED_ONE, np.int64)
    fractions = np.empty(sources.shape[0], np.int64)
    for edge in range(sources.shape[0]):
        source = sources[edge]
        # A sum of positive floats is at least each of its terms, so the quotient is at most 1.
        fraction = min(np.int64(weights[edge] / totals[source] * FIXED_ONE), left[source])
        fractions[edge] = fraction
        left[source] -= fraction
    return fractions


def _collect(
    contributions: Int64s, bounds: Int64s, sources: Sources, edges: tuple[int, int], sums: Int64s
) -> None:
    first, stop = edges
    edge = max(bounds[0], first)
    for target in range(sums.shape[0]):
        total = 0
        for one in range(edge, min(bounds[target + 1], stop)):
            total += contributions[sources[one]]
        sums[target] = total
        edge = max(edge, bounds[target + 1])


def _collect_weighted(
    ranks: Int64s,
    fractions: Int64s,
    bounds: Int64s,
    sources: Sources,
    edges: tuple[int, int],
    sums: Int64s,
) -> None:
    first, stop = edges
    edge = max(bounds[0], first)
    for target in range(sums.shape[0]):
        total = 0
        for one in range(edge, min(bounds[target + 1], stop)):
            total += _fixed_product(ranks[int(sources[one])], fractions[one])
        sums[target] = total
        edge = max(edge, bounds[target + 1])


def _damp(sums: Int64s, damping: int, new_ranks: Int64s) -> int:
    total = 0
    for node in range(sums.shape[0]):
        part = _fixed_product(sums[node], damping)
        new_ranks[node] = part
        total += part
    return total


def _distribute_remainder(ranks: Int64s, per_node: int, remainder: int, new_ranks: Int64s) -> int:
    gained = 0
    for node in range(ranks.shape[0]):
        rank = new_ranks[node] + per_node + (1 if node < remainder else 0)
        new_ranks[node] = rank
        gained += max(rank - ranks[node], 0)
    return gained


_compiled_damp: Final = compiled(_damp)
_compiled_distribute_remainder: Final = compiled(_distribute_remainder)


fixed_products: Final = compiled(_fixed_products)
"""Apply :func:`fixed_product_reference` elementwise; all arrays have shape (n,)."""

fixed_products_at: Final = compiled(_fixed_products_at)
"""Like ``fixed_products``, but only for the indices in ``sources``, which may repeat."""

fractions: Final = compiled(_fractions)
"""Compiled version of :func:`fractions_reference`, with identical results."""

collect: Final = compiled(_collect)
"""Compiled version of :func:`collect_reference`."""

collect_weighted: Final = compiled(_collect_weighted)
"""Compiled version of :func:`collect_weighted_reference`."""


def apply(ranks: Int64s, sums: Int64s, damping: int, new_ranks: Int64s, pool: ThreadPool) -> int:
    """Compute :func:`apply_reference` in parallel on a thread pool."""
    runs = split_elements(pool, len(sums), 3 * sums.itemsize)
    results = [0] * len(runs)

    def damp(_thread: int, number: int) -> None:
        run = runs[number]
        results[number] = _compiled_damp(sums[run], damping, new_ranks[run])

    pool.run(len(runs), damp)
    per_node, remainder = divmod(FIXED_ONE - sum(results), len(sums))

    def distribute_remainder(_thread: int, number: int) -> None:
        run = runs[number]
        left = min(max(remainder - run.start, 0), run.stop - run.start)
        results[number] = _compiled_distribute_remainder(ranks[run], per_node, left, new_ranks[run])

    pool.run(len(runs), distribute_remainder)
    return sum(results)


def warm() -> None:
    """Compile or load all kernels of this module. A job compiles only the kernels it uses."""
    sources, bounds, edges = np.zeros(1, np.uint32), np.array([0, 1]), (0, 1)
    ranks, sums, contributions = np.full(1, FIXED_ONE), np.zeros(1, np.int64), np.zeros(1, np.int64)
    edge_fractions = fractions(sources, np.ones(1), 1)
    fixed_products(ranks, edge_fractions, contributions)
    fixed_products_at(sources, ranks, edge_fractions, contributions)
    collect(contributions, bounds, sources, edges, sums)
    collect_weighted(ranks, edge_fractions, bounds, sources, edges, sums)
    apply(ranks, sums, FIXED_ONE, contributions, ThreadPool())
