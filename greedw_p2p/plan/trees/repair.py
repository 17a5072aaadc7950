"""Local search on a grown tree: exchange one edge at a time while the tree improves.

Growth is greedy, so a node attached early may fit better elsewhere. An exchange removes one edge
and reconnects the two halves through the best pair of nodes that are below their degree caps. The
objective follows ``tree.py``: fewer slow pairs first, then a shorter longest path, which bounds the
depth.
"""

from collections.abc import Sequence
from typing import Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from greedw_p2p.plan.costs.cuts import Matrix
from greedw_p2p.plan.costs.network import Network
from greedw_p2p.plan.costs.rooted_trees import Parents, distances, neighbours, parents_from

REPAIR_NODES_MAX: Final = 128
"""Maximum number of nodes for a repair. Larger trees stay as grown, because an exchange examines
every pair of nodes."""

STEPS_MAX: Final = 600
"""Work budget of a repair in node visits, which bounds its running time. Each edge that is tried
visits all nodes once."""

_IMPOSSIBLE: Final = 1 << 60

_Value: TypeAlias = tuple[int, int]
"""The objective: slow pairs in use, then the longest path in microseconds."""

_Exchange: TypeAlias = tuple[_Value, tuple[int, int], tuple[int, int]]
"""The resulting objective value, the edge to remove and the edge to add."""


def repair_tree(parents: Parents, network: Network, caps: Sequence[int], budget: int) -> Parents:
    """Return a tree that is no worse, with the same root, ``caps`` and ``budget``."""
    if len(network) > REPAIR_NODES_MAX:
        return parents
    repair = _Repair(parents, network, caps, budget)
    while repair.improve():
        pass
    root = next(position for position, parent in enumerate(parents) if position == parent)
    return parents_from(repair.adjacent, root)


class _Repair:
    def __init__(
        self, parents: Parents, network: Network, caps: Sequence[int], budget: int
    ) -> None:
        self.adjacent = neighbours(parents)
        self._hop: Matrix = network.hop_us
        self._hop_rows = network.hop_rows
        self._steps = STEPS_MAX
        self._slow: NDArray[np.bool_] = network.slow_pair > 0
        self._forbidden: NDArray[np.bool_] = (network.slow_pair > budget) | network.unreachable
        self._caps = np.array(caps, dtype=np.int64)

    def improve(self) -> bool:
        """Apply the best improving exchange within the work budget; False if there is none."""
        path = self._longest_path()
        slow = self._slow_edges()
        current = (len(slow), int(sum(self._hop[a, b] for a, b in path)))
        for edges in (slow, path):
            tried = edges[: self._steps // len(self.adjacent)]
            self._steps -= len(tried) * len(self.adjacent)
            best = min((self._best_exchange(edge, current[0]) for edge in tried), default=None)
            if best is not None and best[0] < current:
                _, (a, b), (x, y) = best
                self._cut(a, b)
                self._join(x, y)
                return True
        return False

    def _slow_edges(self) -> list[tuple[int, int]]:
        return [
            (node, other)
            for node, others in enumerate(self.adjacent)
            for other in others
            if node < other and self._slow[node, other]
        ]

    def _longest_path(self) -> list[tuple[int, int]]:
        """Return the edges of a longest path."""
        start = distances(self.adjacent, self._hop_rows, 0)
        end = start.index(max(start))
        distance = distances(self.adjacent, self._hop_rows, end)
        node = distance.index(max(distance))
        path: list[tuple[int, int]] = []
        while node != end:
            nearer = min(self.adjacent[node], key=lambda other: distance[other])
            path.append((min(node, nearer), max(node, nearer)))
            node = nearer
        return path

    def _best_exchange(self, edge: tuple[int, int], slow_now: int) -> _Exchange:
        """Return the best replacement for ``edge``, leaving the tree unchanged."""
        a, b = edge
        self._cut(a, b)
        (near, near_reach, near_longest), (far, far_reach, far_longest) = (
            self._half(a),
            self._half(b),
        )
        has_free_slot = np.array([len(others) for others in self.adjacent]) < self._caps
        pairs = np.ix_(near, far)
        longest = near_reach[:, None] + self._hop[pairs] + far_reach[None, :]
        longest = np.maximum(longest, max(near_longest, far_longest))
        slow = self._slow[pairs]
        key = longest + (slow.astype(np.int64) << 50)
        blocked = (
            self._forbidden[pairs] | ~has_free_slot[near][:, None] | ~has_free_slot[far][None, :]
        )
        key = np.where(blocked, _IMPOSSIBLE, key)
        row, column = divmod(int(key.argmin()), len(far))
        self._join(a, b)
        slow_after = slow_now - int(self._slow[a, b]) + int(slow[row, column])
        return (slow_after, int(longest[row, column])), edge, (int(near[row]), int(far[column]))

    def _half(self, start: int) -> tuple[NDArray[np.int64], NDArray[np.int64], int]:
        """Return the nodes of ``start``'s subtree, their eccentricities, and its diameter."""
        from_start = distances(self.adjacent, self._hop_rows, start)
        one = from_start.index(max(from_start))
        from_one = distances(self.adjacent, self._hop_rows, one)
        other = from_one.index(max(from_one))
        from_other = distances(self.adjacent, self._hop_rows, other)
        nodes = [node for node, distance in enumerate(from_start) if distance >= 0]
        reach = [max(from_one[node], from_other[node]) for node in nodes]
        return np.array(nodes), np.array(reach), max(reach)

    def _cut(self, a: int, b: int) -> None:
        self.adjacent[a].remove(b)
        self.adjacent[b].remove(a)

    def _join(self, a: int, b: int) -> None:
        self.adjacent[a] = sorted([*self.adjacent[a], b])
        self.adjacent[b] = sorted([*self.adjacent[b], a])
