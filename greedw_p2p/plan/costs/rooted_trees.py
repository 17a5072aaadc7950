"""Operations on rooted trees, used to build, evaluate and re-root them.

A tree is a tuple of parents, indexed by position in id order. The root is its own parent.
"""

from collections.abc import Container, Sequence
from typing import TypeAlias

from greedw_p2p.plan.costs.network import Network, Rows

Parents: TypeAlias = tuple[int, ...]


def neighbours(parents: Parents) -> list[list[int]]:
    """Return the adjacency lists of a tree, each sorted."""
    adjacent: list[list[int]] = [[] for _ in parents]
    for node, parent in enumerate(parents):
        if node != parent:
            adjacent[node].append(parent)
            adjacent[parent].append(node)
    return [sorted(found) for found in adjacent]


def parents_from(adjacent: Sequence[Sequence[int]], root: int) -> Parents:
    """Return the parents of a tree given as adjacency lists."""
    parents = [root] * len(adjacent)
    stack = [root]
    while stack:
        node = stack.pop()
        for other in adjacent[node]:
            if other != parents[node]:
                parents[other] = node
                stack.append(other)
    return tuple(parents)


def degrees(parents: Parents) -> list[int]:
    """Return each node's number of tree neighbours."""
    degree = [0] * len(parents)
    for node, parent in enumerate(parents):
        if node != parent:
            degree[node] += 1
            degree[parent] += 1
    return degree


def rerooted(parents: Parents, root: int) -> Parents:
    """Return the same edges, rooted at ``root``."""
    new_parents = list(parents)
    node, above = root, root
    while True:
        parent = parents[node]
        new_parents[node] = above
        if parent == node:
            return tuple(new_parents)
        node, above = parent, node


def distances(adjacent: Sequence[Sequence[int]], hop_us: Rows, start: int) -> list[int]:
    """Return the latency from ``start`` to every node along the tree."""
    distance = [-1] * len(adjacent)
    distance[start] = 0
    stack = [start]
    while stack:
        node = stack.pop()
        for other in adjacent[node]:
            if distance[other] < 0:
                distance[other] = distance[node] + hop_us[node][other]
                stack.append(other)
    return distance


def eccentricities(parents: Parents, hop_us: Rows) -> list[int]:
    """Return each node's distance to the node furthest from it, in microseconds.

    In a tree, the furthest node is always one of the two ends of any longest path.
    """
    adjacent = neighbours(parents)
    start = distances(adjacent, hop_us, 0)
    one_end = start.index(max(start))
    from_one = distances(adjacent, hop_us, one_end)
    other_end = from_one.index(max(from_one))
    from_other = distances(adjacent, hop_us, other_end)
    return [max(pair) for pair in zip(from_one, from_other, strict=True)]


def depth_in_hops(parents: Parents) -> int:
    """Return the number of edges from the root to the deepest node."""
    depth: dict[int, int] = {}
    for start in range(len(parents)):
        path = [start]
        while path[-1] not in depth and parents[path[-1]] != path[-1]:
            path.append(parents[path[-1]])
        top = depth.setdefault(path[-1], 0)
        for steps, node in enumerate(reversed(path)):
            depth[node] = top + steps
    return max(depth.values())


def centre_of(parents: Parents, hop_us: Rows) -> int:
    """Return the node with the lowest eccentricity; ties go to the lower position."""
    eccentricity = eccentricities(parents, hop_us)
    return eccentricity.index(min(eccentricity))


def bottleneck_ns_per_mib(parents: Parents, network: Network) -> int:
    """Return the cost of the tree's all-reduce bottleneck: the busiest node or slowest edge."""
    loads = (degree * cost for degree, cost in zip(degrees(parents), network.cost, strict=True))
    slow = network.slow_rows
    pairs = (slow[node][parent] for node, parent in enumerate(parents))
    return max(*loads, *pairs)


def count_slow_edges(parents: Parents, network: Network) -> int:
    """Return the number of edges that use a slow pair, and so a possibly shared link."""
    slow = network.slow_rows
    return sum(1 for node, parent in enumerate(parents) if slow[node][parent])


def uses_any_pair(parents: Parents, pairs: Container[tuple[int, int]]) -> bool:
    """Return whether the tree has an edge in ``pairs``, which lists both directions."""
    return any((node, parent) in pairs for node, parent in enumerate(parents) if node != parent)


def breadth_first_tree(count: int, root: int, avoided: Container[tuple[int, int]]) -> Parents:
    """Return a breadth-first tree from ``root`` that avoids the given pairs if possible.

    ``avoided`` lists both directions of each pair. A node's parent is the lowest position among its
    permitted neighbors nearest to the root. A node that cannot be reached is attached to the root
    anyway, because a plan must span its participants.
    """
    parents = [-1] * count
    parents[root] = root
    layer = [root]
    while layer:
        below: list[int] = []
        for parent in layer:
            for node in range(count):
                if parents[node] < 0 and (parent, node) not in avoided:
                    parents[node] = parent
                    below.append(node)
        layer = sorted(below)
    return tuple(root if parent < 0 else parent for parent in parents)


def total_eccentricities(one: Parents, other: Parents, hop_us: Rows) -> list[int]:
    """Return the sum of each node's eccentricities in two trees, in microseconds."""
    pairs = zip(eccentricities(one, hop_us), eccentricities(other, hop_us), strict=True)
    return [sum(pair) for pair in pairs]
