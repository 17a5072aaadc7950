"""Exact search for the best tree over a few nodes, by dynamic programming on subsets.

A subset is a bit mask. The best tree over a subset with root r and at most k children of r is found
by splitting off the child subtree that contains the subset's lowest other node, and building the
rest with k - 1 children. This takes 3^N steps, so it is only usable for small N.
"""

from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents

EXACT_NODES_MAX: Final = 6
"""Maximum number of nodes for the exact search, which blocks the daemon's event loop. Six nodes
take 2 ms (729 pairs of subsets). The time more than triples per node: seven would take 5 ms, and
eight up to 40 ms on a busy host."""


def _splits(members: int) -> Iterator[int]:
    """Yield the subsets of ``members`` that contain its lowest node."""
    smallest = members & -members
    others = members ^ smallest
    subset = others
    while True:
        yield subset | smallest
        if not subset:
            return
        subset = (subset - 1) & others


def _allowed(network: Network, budget: int) -> list[int]:
    """Return, for each node, the bit mask of its permitted neighbors within the budget."""
    count = len(network)
    forbidden = ((network.slow_pair > budget) | network.unreachable).tolist()
    return [
        sum(1 << other for other in range(count) if other != node and not forbidden[node][other])
        for node in range(count)
    ]


def is_feasible(network: Network, caps: Sequence[int], budget: int) -> bool:
    """Return whether a spanning tree exists within ``caps`` with no pair above ``budget``."""
    count = len(network)
    allowed = _allowed(network, budget)
    too_many = 1 << 30
    fewest = [[too_many] * count for _ in range(1 << count)]
    # For each subset, the mask of nodes that can root it and still have room for a parent.
    heads = [0] * (1 << count)
    for members in range(1, 1 << count):
        for root in range(count):
            if not members >> root & 1:
                continue
            rest = members ^ (1 << root)
            fewest[members][root] = (
                min(
                    (
                        fewest[members ^ subtree][root] + 1
                        for subtree in _splits(rest)
                        if heads[subtree] & allowed[root]
                    ),
                    default=too_many,
                )
                if rest
                else 0
            )
            if fewest[members][root] < caps[root]:
                heads[members] |= 1 << root
    return any(fewest[-1][root] <= caps[root] for root in range(count))


_Value: TypeAlias = tuple[int, int]
"""The objective, minimized lexicographically: slow pairs in use, then depth in microseconds."""

_Choice: TypeAlias = tuple[int, int]
"""The subtree that is split off (a bit mask) and its root."""


class _SubsetSearch:
    """Memoized best value and choice for each (subset, root, maximum children)."""

    def __init__(self, network: Network, caps: Sequence[int], budget: int) -> None:
        self._count = len(network)
        self._caps = caps
        self._allowed = _allowed(network, budget)
        self._hop = network.hop_rows
        self._slow = [[int(cost > 0) for cost in row] for row in network.slow_rows]
        self._memo: dict[tuple[int, int, int], tuple[_Value, _Choice] | None] = {}

    def best(self, members: int, root: int, children: int) -> _Value | None:
        """Return the value of the best tree over ``members``; None if none exists."""
        if members == 1 << root:
            return 0, 0
        if not children:
            return None
        key = (members, root, children)
        if key not in self._memo:
            self._memo[key] = self._search(members, root, children)
        found = self._memo[key]
        return None if found is None else found[0]

    def _search(self, members: int, root: int, children: int) -> tuple[_Value, _Choice] | None:
        found: list[tuple[_Value, _Choice]] = []
        for subtree in _splits(members ^ (1 << root)):
            rest = self.best(members ^ subtree, root, children - 1)
            if rest is None:
                continue
            for head in range(self._count):
                if not subtree & self._allowed[root] & (1 << head):
                    continue
                below = self.best(subtree, head, self._child_limit(subtree, self._caps[head] - 1))
                if below is not None:
                    value = (
                        rest[0] + below[0] + self._slow[root][head],
                        max(rest[1], below[1] + self._hop[root][head]),
                    )
                    found.append((value, (subtree, head)))
        return min(found, default=None)

    def _child_limit(self, members: int, children: int) -> int:
        """Clamp a child limit to the subset's size, so that equivalent states share a memo."""
        return min(children, members.bit_count() - 1)

    def tree(self) -> Parents | None:
        """Return the best tree over all nodes and all roots; None if none exists."""
        all_nodes = (1 << self._count) - 1
        roots: list[tuple[_Value, int]] = []
        for root in range(self._count):
            value = self.best(all_nodes, root, self._child_limit(all_nodes, self._caps[root]))
            if value is not None:
                roots.append((value, root))
        if not roots:
            return None
        parents = [0] * self._count
        _, root = min(roots)
        parents[root] = root
        self._reconstruct(parents, all_nodes, root, self._child_limit(all_nodes, self._caps[root]))
        return tuple(parents)

    def _reconstruct(self, parents: list[int], members: int, root: int, children: int) -> None:
        while members != 1 << root:
            found = self._memo[members, root, children]
            assert found is not None, "only feasible trees are reconstructed"
            subtree, head = found[1]
            parents[head] = root
            self._reconstruct(
                parents, subtree, head, self._child_limit(subtree, self._caps[head] - 1)
            )
            members ^= subtree
            children -= 1


def best_tree(network: Network, caps: Sequence[int], budget: int) -> Parents | None:
    """Return the best tree within ``caps`` and ``budget``: fewest slow pairs, then depth."""
    return _SubsetSearch(network, caps, budget).tree()
