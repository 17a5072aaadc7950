"""Classification of a plan's stripes for display: tree, star, chain, ring or mixed."""

from collections.abc import Sequence
from enum import StrEnum

from greedw_p2p.plan.costs.rooted_trees import Parents, degrees
from greedw_p2p.plan.view import Stripe


class TreeShape(StrEnum):
    """The topology of a plan's trees."""

    TREE = "tree"
    STAR = "star"
    CHAIN = "chain"
    RING = "ring"
    MIXED = "mixed"
    """The trees have different topologies."""


def shape_of(stripes: Sequence[Stripe]) -> TreeShape:
    """Return the topology that all stripes have in common.

    The stripes of a ring are chains along one cycle: each node sends to the same successor in both
    the reduce and the broadcast phase. A tree of three nodes is both a star and a chain, and is
    classified as a tree.
    """
    if len(stripes) > 1 and _is_ring(stripes):
        return TreeShape.RING
    trees = [tree.parents for stripe in stripes for tree in (stripe.up, stripe.down)]
    shapes = sorted({_shape(parents) for parents in trees})
    return shapes[0] if len(shapes) == 1 else TreeShape.MIXED


def describe_shape(shape: TreeShape, stripes: int) -> str:
    """Describe a plan's topology, such as "one tree", "8 ring stripes" or "4 stars"."""
    if shape is TreeShape.RING:
        return f"{stripes} ring stripes"
    if shape is TreeShape.MIXED:
        return f"{stripes} trees" if stripes > 1 else "different reduce and broadcast trees"
    return f"{stripes} {shape}s" if stripes > 1 else f"one {shape}"


def _shape(parents: Parents) -> TreeShape:
    count = len(parents)
    max_degree = max(degrees(parents))
    if count <= 3 or 2 < max_degree < count - 1:
        return TreeShape.TREE
    return TreeShape.CHAIN if max_degree == 2 else TreeShape.STAR


def _is_ring(stripes: Sequence[Stripe]) -> bool:
    """Return whether each node sends to a single, distinct successor in all trees."""
    successor: dict[int, int] = {}
    for stripe in stripes:
        hops = [(node, parent) for node, parent in enumerate(stripe.up.parents)]
        hops += [(parent, node) for node, parent in enumerate(stripe.down.parents)]
        for sender, receiver in hops:
            if sender != receiver and successor.setdefault(sender, receiver) != receiver:
                return False
    return len(set(successor.values())) == len(successor) == len(stripes[0].up.parents)
