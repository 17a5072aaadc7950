"""A bucket has the same bits whether its gradients are joined or written one by one."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from greedw_p2p.compute.programs.flat_layout import FlatLayout, GroupSettings, TrainedArray

torch = pytest.importorskip("torch")

from greedw_p2p.compute.pytorch.state.share_sums import ShareSums, write_scaled  # noqa: E402
from greedw_p2p.compute.pytorch.training.reductions import VectorSink  # noqa: E402

SHAPES = [(3, 5), (), (16,), (0,), (2, 3, 4), (256, 256), (7,), (4, 4)]


def filled_vector(variant, write):
    arrays = [
        TrainedArray(str(number), shape, GroupSettings(weight_decay=number % 2))
        for number, shape in enumerate(SHAPES)
    ]
    flat = FlatLayout.from_arrays((), arrays)
    generator = torch.Generator().manual_seed(0)
    parameters = [torch.zeros(shape) for shape in SHAPES]
    if variant == "bfloat16":
        parameters[0] = parameters[0].bfloat16()
    for one in parameters:
        one.grad = torch.randn(one.shape, generator=generator).to(one)
    first = parameters[0].grad
    unusual = {"unused": None, "sparse": first.to_sparse(), "transposed": first.T.contiguous().T}
    parameters[0].grad = unusual.get(variant, first)
    slots = [SimpleNamespace(tensor=one) for one in parameters]
    state = SimpleNamespace(slots=slots, flat=flat, locations=flat.locations, device="cpu")
    sums = ShareSums(state, keeps_bfloat16=True)
    sums.add_forward(3, 7.0)
    if variant == "other factor":
        sums.gradients.add(2, 5.0)
    sums.gradients.add_all(0.3)
    vector = np.full(flat.elements, np.nan, np.float32)
    sums.flush(VectorSink(flat, torch.device("cpu"), vector, lambda _: None, write))
    assert sums.pop_means() == [None] * len(SHAPES)
    assert np.isfinite(vector).all()
    return vector.tobytes()


@pytest.mark.parametrize(
    "variant", ["plain", "transposed", "unused", "sparse", "bfloat16", "other factor"]
)
def test_joined_gradients_have_the_bits_of_single_ones(variant):
    assert filled_vector(variant, write_scaled) == filled_vector(variant, partial(write_scaled))


def test_small_gradients_are_not_scaled_one_by_one(monkeypatch):
    monkeypatch.setattr(torch, "mul", lambda *_, **__: pytest.fail("a call for one gradient"))
    filled_vector("plain", write_scaled)
