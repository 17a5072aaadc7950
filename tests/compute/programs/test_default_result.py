"""With default options, a job gives a plain loop's result, or ends before it would differ."""

import math
import sys

import numpy as np
import pytest

from greedw_p2p.compute.program_errors import ProgramError

from .features import plain_loop
from .rounds import Rounds, examine_program

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

SAMPLES, BATCH = 1280, 32
PROGRAM = """
import torch
from torch import nn
from torch.nn.functional import cross_entropy

IS_LATE, STEP, RARE = False, 0, {rare}

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(6, 6), {norm}, nn.Linear(6, 3)
        self.register_buffer("center", torch.zeros(6))
        self.register_buffer("count", torch.tensor(2**24 - 3))

    def forward(self, x):
        global STEP
        h = self.norm(self.first(x))
        {forward}
        return self.last(h.tanh())

def model():
    return Net()

def data():
    x = torch.randn(1288, 6, generator=torch.Generator().manual_seed(3))
    y = x[:, :3].argmax(1)
    y[RARE] = {rare_label}
    samples = list(zip(x, y))
    return samples[:1280], samples[1280:]

def param_groups(model):
    return [{{"params": model.parameters()}}]

def loss(model, batch):
    x, y = batch
    {loss}
"""


def source_of(**parts):
    defaults = {
        "norm": "nn.Identity()",
        "forward": "pass",
        "rare": [],
        "rare_label": -100,
        "loss": "return cross_entropy(model(x), y)",
    }
    return PROGRAM.format(**defaults | parts)


def job_of(path, **options):
    rule = {"optimizer": "momentum", "learning_rate": 0.05}
    return examine_program(path, batch=BATCH, epochs=1, seed=1, **rule | options)


def halves(spec):
    """Return two equal shares; with whole batches, the second is empty."""
    units = -(-BATCH // 2 // spec.unit_samples)
    return [(0, units), (units, units)]


def assert_plain_result(path, spec):
    expected = plain_loop(path, spec, "mean").arrays
    rounds = Rounds(spec, 2)
    for _ in range(spec.rounds):
        rounds.step(halves(spec))
    for name, array in rounds.arrays().items():
        np.testing.assert_allclose(array, expected[name], 1e-4, 1e-5, err_msg=name)


def last_samples():
    """Return samples of the last two rounds, which the analysis does not reach."""
    from greedw_p2p.data.permutation import epoch_permutation  # noqa: PLC0415

    order = epoch_permutation(1, 0, SAMPLES).tolist()
    return order[-40:-33] + order[-12:]


@pytest.mark.slow_variants
@pytest.mark.parametrize("options", [{}, {"reduction": "exact"}], ids=["float32", "exact"])
@pytest.mark.parametrize(
    "parts",
    [
        {"norm": "nn.BatchNorm1d(6)"},
        {"norm": "nn.BatchNorm1d(6, track_running_stats=False)"},
        {
            "forward": "if self.training: self.center.lerp_(self.first.bias.detach() + "
            "(self.center.abs().sum() > 0.5) * x.amax(0), 0.1); h = h - self.center"
        },
    ],
    ids=["batch normalization", "without statistics", "a write that depends on its batch later"],
)
def test_model_that_normalizes_or_writes_buffers_gets_whole_batches(make_program, parts, options):
    path = make_program(source_of(**parts))
    spec, notes = job_of(path, **options)
    assert_plain_result(path, spec)
    assert "each batch of 32 is one micro-batch" in notes


@pytest.mark.parametrize(
    ("options", "size"), [({"micro_batch": 4}, 4), ({"fastest": True}, 8), ({}, BATCH)]
)
def test_batch_normalization_is_split_only_on_request(make_program, options, size):
    spec, notes = job_of(make_program(source_of(norm="nn.BatchNorm1d(6)")), **options)
    assert spec.unit_samples == size
    assert ("--fastest splits batches anyway" in notes) == (not options)


@pytest.mark.parametrize(("options", "size"), [({}, 1), ({"reduction": "exact"}, 16)])
def test_model_with_frozen_normalization_is_split(make_program, options, size):
    spec, _ = job_of(make_program(source_of(norm="nn.BatchNorm1d(6).eval()")), **options)
    assert spec.unit_samples <= max(size, 2)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("loss", "label", "is_split"),
    [
        ("return cross_entropy(model(x), y)", -100, True),
        ("return cross_entropy(model(x), y, ignore_index=7)", 7, False),
        ("return cross_entropy(model(x)[y < 3], y[y < 3])", 7, False),
        ("return (model(x)[:, 0].square() * (y < 3)).sum() / (y < 3).sum()", 7, False),
    ],
    ids=["default ignored label", "ignore_index", "selection", "masked mean"],
)
def test_mean_over_labels_is_exact_if_unlabeled_samples_come_late(
    make_program, loss, label, is_split
):
    path = make_program(source_of(loss=loss, rare=last_samples(), rare_label=label))
    spec, _ = job_of(path)
    assert_plain_result(path, spec)
    assert (spec.unit_samples < BATCH) == is_split


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    "forward",
    [
        "STEP += 1; h = h * min(STEP / 500, 1)",
        "STEP += 1; h = h * (1 + (STEP > 5000))",
        "STEP += 1; h = h.detach() + (h - h.detach()) / STEP",
        "self.heat = getattr(self, 'heat', 1.0) * 0.99; h = h * self.heat",
    ],
    ids=["warm-up", "late switch", "only the gradient", "attribute"],
)
def test_python_variable_on_which_the_training_depends_is_refused(make_program, forward):
    with pytest.raises(ProgramError, match=r"changes the variable (STEP|heat), on which") as error:
        job_of(make_program(source_of(forward=forward)))
    assert "register_buffer()" in error.value.hint


def test_python_variable_without_an_effect_is_accepted(make_program):
    path = make_program(source_of(forward="STEP += 1"))
    spec, _ = job_of(path)
    assert sys.modules["train_it"].STEP < 1000
    assert_plain_result(path, spec)


@pytest.mark.parametrize(
    ("norm", "forward", "name"),
    [
        ("nn.Identity()", "if IS_LATE: self.center.copy_(x.amax(0))", "center"),
        ("nn.BatchNorm1d(6).eval()", "self.norm.train(IS_LATE); h = self.norm(h)", "norm.running"),
    ],
    ids=["buffer", "batch normalization"],
)
def test_late_write_fails_a_split_batch_and_is_kept_for_a_whole_one(
    make_program, norm, forward, name
):
    path = make_program(source_of(norm=norm, forward=forward))
    rounds = Rounds(job_of(path)[0])
    sys.modules["train_it"].IS_LATE = True
    before = rounds.state

    rounds.sum(halves(rounds.spec))
    assert math.isnan(rounds.losses[-1])
    assert f"writes to {name}" in rounds.metric_sums.fault
    assert "--micro-batch" in rounds.metric_sums.fault
    assert np.array_equal(rounds.state, before)

    rounds.step()
    assert math.isfinite(rounds.losses[-1])


def test_integer_buffer_fails_the_round_in_which_float32_would_round_it(make_program):
    rounds = Rounds(job_of(make_program(source_of(forward="self.count += 1")))[0])
    for _ in range(4):
        rounds.train()
    assert np.isfinite(rounds.losses).tolist() == [True, True, False, False]
    assert "count has reached 2**24" in rounds.metric_sums.fault
    assert rounds.arrays()["count"] == 2**24 - 1


def test_buffer_that_follows_the_length_of_the_batch_gets_whole_batches(make_program):
    path = make_program(source_of(forward="self.center = torch.ones(len(x))"))
    spec, _ = job_of(path)
    assert_plain_result(path, spec)
    assert spec.unit_samples == BATCH
