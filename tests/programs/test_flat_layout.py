import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.programs.flat_layout import (
    BUCKETS_MAX,
    FlatLayout,
    GradientWriter,
    GroupSettings,
    TrainedArray,
)
from greedw_p2p.reduction.layout import BucketLayout

shapes = st.lists(st.integers(0, 400), max_size=2).map(tuple)
buffers = st.lists(shapes, max_size=3)
trained = st.lists(st.tuples(shapes, st.sampled_from([None, 0.0, 0.1])), min_size=1, max_size=30)


def flat_of(
    buffers: list[tuple[int, ...]], trained: list[tuple[tuple[int, ...], float]]
) -> FlatLayout:
    arrays = [
        TrainedArray(f"array {number}", shape, GroupSettings(weight_decay=decay))
        for number, (shape, decay) in enumerate(trained)
    ]
    return FlatLayout.from_arrays(
        tuple((f"buffer {n}", shape) for n, shape in enumerate(buffers)), arrays
    )


@given(buffers, trained)
def test_arrays_are_disjoint_and_ordered_and_buckets_cover_the_vector(buffers, trained) -> None:
    flat = flat_of(buffers, trained)
    assert BucketLayout(flat.buckets).elements == flat.elements
    assert len(flat.buckets) <= BUCKETS_MAX + 2
    vector = np.zeros(flat.elements, np.float32)
    for number, view in enumerate(flat.views(vector)):
        assert view.shape == [*buffers, *(shape for shape, _ in trained)][number]
        assert not view.any(), "arrays must not overlap"
        view[...] = 1 + number
    metadata = np.concatenate([vector[elements] for elements in flat.metadata_indices])
    assert not metadata.any()


@given(buffers, trained, st.randoms(use_true_random=False))
def test_buckets_are_reported_in_order_as_soon_as_they_are_complete(
    buffers, trained, draws
) -> None:
    flat, ready_buckets = flat_of(buffers, trained), list[int]()
    vector = np.full(flat.elements, np.nan, np.float32)
    out = GradientWriter(flat, vector, ready_buckets.append)
    out.is_last = True
    out.record_forward(3, 0.0)
    out.add_changes([np.zeros(shape, np.float32) for shape in buffers], 3)
    assert ready_buckets == [0] * bool(buffers)
    numbers = list(range(len(buffers), len(flat.locations)))
    draws.shuffle(numbers)
    for number in numbers:
        assert not out.is_submitted(number)
        out.submit(number, lambda place: place.fill(1))
    assert ready_buckets == list(range(len(flat.buckets)))
    assert not np.isnan(vector).any()
