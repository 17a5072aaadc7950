import pytest

from greedw_p2p.plan.trees.shape import TreeShape, describe_shape, shape_of
from greedw_p2p.plan.view import Stripe, Tree


def stripe(up: tuple[int, ...], down: tuple[int, ...] | None = None) -> Stripe:
    return Stripe(1, Tree(up), Tree(up if down is None else down))


def ring(count: int) -> list[Stripe]:
    """Return a ring: stripe s reduces along s+1, ..., s and broadcasts along s, ..., s-1."""
    stripes: list[Stripe] = []
    for root in range(count):
        up = [(node + 1) % count for node in range(count)]
        down = [(node - 1) % count for node in range(count)]
        up[root] = down[root] = root
        stripes.append(stripe(tuple(up), tuple(down)))
    return stripes


def test_single_tree_is_classified_by_its_shape() -> None:
    assert shape_of([stripe((0, 0, 0, 1, 1))]) is TreeShape.TREE
    assert shape_of([stripe((1, 1, 1, 1, 1))]) is TreeShape.STAR
    assert shape_of([stripe((0, 0, 1, 2, 3))]) is TreeShape.CHAIN
    assert shape_of([stripe((1, 2, 2, 2, 3))]) is TreeShape.CHAIN  # rooted in its middle
    for small in ((0,), (0, 0), (0, 0, 0), (0, 0, 1)):
        assert shape_of([stripe(small)]) is TreeShape.TREE


@pytest.mark.parametrize("count", [2, 3, 8])
def test_rotated_chains_are_a_ring_unless_one_is_reversed(count: int) -> None:
    stripes = ring(count)
    assert shape_of(stripes) is TreeShape.RING
    assert shape_of(stripes[:1]) is not TreeShape.RING
    if count > 2:
        turned = stripe(stripes[0].down.parents, stripes[0].up.parents)
        assert shape_of([turned, *stripes[1:]]) is not TreeShape.RING


def test_several_trees_have_a_shape_only_if_they_all_share_it() -> None:
    stars = [stripe((root,) * 4) for root in range(4)]
    assert shape_of(stars) is TreeShape.STAR
    assert shape_of([*stars, stripe((0, 0, 1, 2))]) is TreeShape.MIXED
    assert shape_of([stripe((0, 0, 0, 1, 1)), stripe((4, 4, 4, 3, 4))]) is TreeShape.TREE
    assert shape_of([stripe((0, 0, 0, 0), (0, 0, 1, 2))]) is TreeShape.MIXED


def test_shape_description_includes_the_stripe_count() -> None:
    assert describe_shape(TreeShape.TREE, 1) == "one tree"
    assert describe_shape(TreeShape.RING, 8) == "8 ring stripes"
    assert describe_shape(TreeShape.STAR, 4) == "4 stars"
    assert describe_shape(TreeShape.MIXED, 4) == "4 trees"
    assert describe_shape(TreeShape.MIXED, 1) == "different reduce and broadcast trees"
