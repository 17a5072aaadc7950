"""All-reduce plans. Each stripe has a weight, a reduce tree and a broadcast tree."""

import numpy as np

from .conftest import Trees, chain, random_tree, star


def ring(count: int) -> list[Trees]:
    """Return ``count`` stripes in which every node sends only to the next node."""
    return [
        (
            1,
            {n: (n + 1) % count for n in range(count) if n != root},
            {n: (n - 1) % count for n in range(count) if n != root},
        )
        for root in range(count)
    ]


def sharded_star(count: int) -> list[Trees]:
    """Return one star per node, rooted at that node."""
    stars = [{n: root for n in range(count) if n != root} for root in range(count)]
    return [(1, tree, tree) for tree in stars]


def star_then_chain(count: int) -> list[Trees]:
    """Return one stripe that reduces along a star and broadcasts along a chain."""
    return [(1, star(count), chain(count))]


def unequal(count: int) -> list[Trees]:
    """Return three stripes of unequal weight that combine a chain, a star and a random tree."""
    tree = random_tree(count)
    return [(5, chain(count), star(count)), (1, tree, tree), (9, star(count), tree)]


PLANS = [ring, sharded_star, star_then_chain, unequal]


def edges(stripes: list[Trees]) -> int:
    """Return the number of neighbor pairs, summed over all stripes."""
    return sum(
        len({frozenset(edge) for tree in (up, down) for edge in tree.items()})
        for _, up, down in stripes
    )


def random_stripes(rng: np.random.Generator, count: int) -> list[Trees]:
    """Return up to four stripes with random trees and random roots."""

    def tree(nodes: list[int]) -> dict[int, int]:
        return {nodes[at]: nodes[int(rng.integers(at))] for at in range(1, len(nodes))}

    def shuffled(root: int) -> list[int]:
        return [root, *(int(n) for n in rng.permutation(count) if n != root)]

    stripes: list[Trees] = []
    for _ in range(int(rng.integers(1, 5))):
        root = int(rng.integers(count))
        up = tree(shuffled(root))
        down = up if rng.random() < 0.3 else tree(shuffled(root))
        stripes.append((int(rng.integers(1, 9)), up, down))
    return stripes


def random_chunk_bytes(rng: np.random.Generator) -> int:
    """Return a random chunk size. The smallest is rare: it needs thousands of chunks a round."""
    return int(rng.choice([64, 1000, 4096, 65_536], p=[0.1, 0.3, 0.3, 0.3]))
