"""With ``--fastest``, each machine applies batch normalization to its own part of a batch."""

from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.compute.programs.rounds.share_tracker import ShareTracker

from . import features
from .optimizers import plain_loop, source_of
from .rounds import Rounds, examine_program

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

SOURCE = source_of("return optim.SGD(parameters, 0.1)")


@pytest.mark.parametrize(
    ("batch", "shares", "passes"),
    [(40, [(0, 4), (4, 1)], [32, 8]), (33, [(0, 1), (1, 3), (4, 1)], [8, 25])],
)
def test_step_is_the_weighted_mean_of_one_pass_per_machine(make_program, batch, shares, passes):
    path = make_program(SOURCE)
    spec, notes = examine_program(path, batch=batch, steps=1, fastest=True)
    assert "apply batch normalization to their own parts of at least 8 samples" in notes
    rounds = Rounds(spec)
    initial = {name: torch.tensor(array) for name, array in rounds.arrays().items()}
    rounds.step(shares)

    program, expected = rounds.replica.trainer.program, dict.fromkeys(initial, 0.0)
    for part in torch.tensor(program.orders(spec.seed).at(0, range(batch))).split(passes):
        model = program.model(spec.seed)
        model.load_state_dict(initial)
        program.loss(model, rounds.backend.collate([program.train[n] for n in part])).backward()
        torch.optim.SGD(model.parameters(), 0.1).step()
        for name, value in model.state_dict().items():
            expected[name] += value.numpy() * len(part) / batch
    for name, array in rounds.arrays().items():
        np.testing.assert_allclose(array, expected[name], atol=1e-6, err_msg=name)


def test_one_machine_normalizes_whole_batches(make_program):
    path = make_program(SOURCE)
    spec, _ = examine_program(path, batch=39, steps=5, fastest=True)
    rounds = Rounds(spec)
    for _ in range(spec.rounds):
        rounds.train()
    np.testing.assert_equal(rounds.arrays(), plain_loop(path, spec)[0])


@pytest.mark.parametrize(
    ("loss", "options", "size"),
    [
        ("in-batch negatives", {}, 24),
        ("mean", {"batch": 12}, 16),
        ("mean", {"micro_batch": 12}, 12),
        ("mean", {"fastest": False}, 24),
    ],
)
def test_passes_stay_fixed_for_coupled_samples_small_batches_and_on_request(
    make_program, loss, options, size
):
    path = make_program(features.source_of(["batch normalisation"], loss))
    spec, notes = examine_program(path, **{"batch": 24, "fastest": True} | options)
    assert (spec.has_flexible_micro_batch, spec.unit_samples) == (False, size)
    assert "their own parts" not in notes


@given(st.integers(16, 50), st.integers(1, 150), st.sets(st.integers(1, 18)), st.integers(1, 50))
def test_each_sample_is_in_one_pass_of_the_minimum_size(batch, samples, cuts, size_limit):
    spec = SimpleNamespace(
        has_flexible_micro_batch=True,
        part_samples=8,
        pass_samples_min=8,
        joined_samples=0,
        epoch_of=lambda _: 0,
        batch_range=lambda _: (0, samples),
    )
    shares = pairwise(sorted({0, samples, *(min(8 * cut, samples) for cut in cuts)}))
    tracker = ShareTracker(spec, batch)
    passes = [one for share in shares for one in tracker.split(0, range(*share), size_limit)]
    assert [n for one in passes for n in range(one.start, one.stop)] == list(range(samples))
    for _, start, stop in passes:
        assert start // batch == (stop - 1) // batch
        assert stop - start >= min(8, samples - start // batch * batch)
