"""Probes measure the gradient noise scale of a local SGD job, and leave its training unchanged."""

import sys

import pytest

from greedw_p2p.jobs.local_sgd import noise_probe
from greedw_p2p.reduction.parts import NoiseSums

from .conftest import MakeProgram
from .rounds import Rounds, examine_program

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

KNOWN_NOISE = """
import torch

def model():
    return torch.nn.ParameterList(torch.zeros(5_000) for _ in ("used", "unused"))

def data():
    return range(10_000), []

def loss(model, batch):
    # A sample's gradient has mean 1 and variance 12 in each element: a noise scale of 12 samples.
    return model[0] @ (1 + (12 / len(batch)) ** 0.5 * torch.randn(5_000))
"""

RANDOM_WITH_BUFFERS = """
import torch
from torch import nn

own = torch.Generator().manual_seed(1)

def model():
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))

def data():
    return [(row, row.sum()) for row in torch.randn(400, 6)], []

def loss(model, batch):
    noise = torch.randn(6) + torch.randn(6, generator=own)
    return ((model(batch[0] + noise)[:, 0] - batch[1]) ** 2).mean()
"""


@pytest.fixture(autouse=True)
def probe_every_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(noise_probe, "STEPS_PER_PROBE_MIN", 1)


def open_job(make_program: MakeProgram, source: str, **options: object) -> Rounds:
    return Rounds(examine_program(make_program(source), local_steps=3, members=1, **options)[0])


def train(rounds: Rounds) -> NoiseSums:
    """Train four rounds of three steps from the initial state."""
    rounds.replica.initialize()
    rounds.number, rounds.losses, noise = 0, [], NoiseSums()
    for _ in range(4):
        rounds.step()
        noise = noise.plus(rounds.metric_sums.noise)
    return noise


@pytest.mark.parametrize("batch", [4, 48])
def test_probes_find_a_known_noise_scale_also_from_a_subsample(
    make_program: MakeProgram, monkeypatch: pytest.MonkeyPatch, batch: int
) -> None:
    rounds = open_job(make_program, KNOWN_NOISE, batch=batch, micro_batch=batch // 2)
    assert train(rounds).batches == pytest.approx(12 / batch, rel=0.15)
    monkeypatch.setattr(noise_probe, "_COMPARED_ELEMENTS", 3_000)
    assert train(rounds).batches == pytest.approx(12 / batch, rel=0.15)


def test_training_is_bit_identical_with_and_without_probes(
    make_program: MakeProgram, monkeypatch: pytest.MonkeyPatch
) -> None:
    rounds = open_job(make_program, RANDOM_WITH_BUFFERS, batch=8, micro_batch=8)
    assert train(rounds).probes == 4
    probed = rounds.replica.digest(), rounds.losses
    monkeypatch.setattr(noise_probe, "STEPS_PER_PROBE_MIN", 1_000)
    assert train(rounds).probes == 0
    assert (rounds.replica.digest(), rounds.losses) == probed


def test_loss_that_counts_its_calls_is_not_probed(make_program: MakeProgram) -> None:
    counting = """
plain, calls = loss, 0
def loss(model, batch):
    global calls
    calls += 1
    return plain(model, batch) * calls
"""
    rounds = open_job(make_program, KNOWN_NOISE + counting, batch=4, micro_batch=4)
    calls = sys.modules["train_it"].calls
    assert train(rounds).probes == 0
    assert sys.modules["train_it"].calls == calls + 12


def test_sample_that_fails_in_a_probe_skips_only_its_own_step(make_program: MakeProgram) -> None:
    failing = """
plain, BROKEN, FACTOR = loss, -1, None
def loss(model, batch):
    return plain(model, batch) * (FACTOR if BROKEN in batch else 1)
"""
    rounds = open_job(make_program, KNOWN_NOISE + failing, batch=4, micro_batch=4)
    program = sys.modules["train_it"]
    (program.BROKEN,) = rounds.runner._orders.at(0, range(8, 9))  # in the third step
    for factor in (None, float("nan")):
        program.FACTOR = factor
        _, metrics = rounds.share(rounds.replica, 0, 12)
        assert (metrics.skipped, metrics.noise, metrics.is_usable) == (4, NoiseSums(), True)
