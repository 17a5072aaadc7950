from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.compute.programs.flat_layout import (
    BUCKETS_MAX,
    FlatLayout,
    GroupSettings,
    TrainedArray,
)
from greedw_p2p.compute.programs.program import AccumulatedBatch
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
    torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    from greedw_p2p.compute.pytorch.state.share_sums import ShareSums  # noqa: PLC0415
    from greedw_p2p.compute.pytorch.training.reductions import VectorSink  # noqa: PLC0415

    flat, ready_buckets = flat_of(buffers, trained), list[int]()
    parameters = [torch.zeros(shape, requires_grad=True) for shape, _ in trained]
    state: Any = SimpleNamespace(
        flat=flat,
        device=torch.device("cpu"),
        slots=[SimpleNamespace(tensor=parameter) for parameter in parameters],
        locations=flat.locations[len(buffers) :],
        buffers=SimpleNamespace(change=lambda: torch.zeros(flat.buffer_elements)),
    )
    vector = np.full(flat.elements, np.nan, np.float32)
    sums = ShareSums(state, keeps_bfloat16=False)
    sink = VectorSink(state.flat, torch.device("cpu"), vector, ready_buckets.append)
    sums.add_forward(3, 0.0)
    sums.add_changes(3, AccumulatedBatch(), sink)
    assert ready_buckets == [0] * bool(buffers)
    numbers = list(range(len(trained)))
    draws.shuffle(numbers)
    while numbers:
        number = numbers.pop()
        parameters[number].grad = torch.ones_like(parameters[number])
        sums.gradients.add(number, 3.0)
        sums.mark_final(number, sink)
        complete = min((state.locations[n].bucket for n in numbers), default=len(flat.buckets))
        assert ready_buckets == list(range(complete))
    assert not np.isnan(vector).any()
    assert all((view == 3).all() for view in flat.views(vector)[len(buffers) :])
