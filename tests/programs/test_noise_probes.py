"""Probes measure the gradient noise scale of a local SGD job, and leave its training unchanged."""

import pytest
from msgspec.structs import replace

from greedw_p2p.jobs.wrappers import noise_probe
from greedw_p2p.reduction.parts import NoiseSums

from .conftest import MakeProgram, unload_program
from .rounds import Rounds, examine_program

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

KNOWN_NOISE = """
import torch

def model():
    return torch.nn.ParameterList(torch.zeros(ELEMENTS) for _ in ("used", "unused"))

def data():
    return range(10_000), []

def loss(model, batch):
    # A sample's gradient has mean 1 and variance 12 in each element: a noise scale of 12 samples.
    return model[0] @ (1 + (12 / len(batch)) ** 0.5 * torch.randn(ELEMENTS))
"""

RANDOM_WITH_BUFFERS = """
import torch
from torch import nn

own, calls = torch.Generator().manual_seed(1), 0

def model():
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))

def data():
    return [(row, row.sum()) for row in torch.randn(400, 6)], []

def loss(model, batch):
    global calls
    calls += CALL_STEP
    noise = torch.randn(6) + torch.randn(6, generator=own) + calls
    return ((model(batch[0] + noise)[:, 0] - batch[1]) ** 2).mean()
"""


@pytest.fixture(autouse=True)
def probe_every_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(noise_probe, "STEPS_PER_PROBE_MIN", 1)


def train(make_program: MakeProgram, source: str, **options: object) -> tuple[Rounds, NoiseSums]:
    """Train four rounds of three steps."""
    unload_program()
    spec, _ = examine_program(make_program(source), local_steps=3, members=1, **options)
    rounds, noise = Rounds(spec), NoiseSums()
    for _ in range(4):
        rounds.step()
        noise = noise.plus(rounds.metric_sums.noise)
    return rounds, noise


@pytest.mark.parametrize(("elements", "batch"), [(5_000, 4), (5_000, 48), (500_000, 4)])
def test_probes_find_a_known_noise_scale_at_any_batch_and_model_size(
    make_program: MakeProgram, elements: int, batch: int
) -> None:
    source = KNOWN_NOISE.replace("ELEMENTS", str(elements))
    _, noise = train(make_program, source, batch=batch, micro_batch=batch // 2)
    assert noise.batches == pytest.approx(12 / batch, rel=0.15)


@pytest.mark.parametrize(("call_step", "micro_batch", "probes"), [(0, 8, 4), (0, 4, 4), (1, 8, 0)])
def test_training_is_bit_identical_with_and_without_probes(
    make_program: MakeProgram,
    monkeypatch: pytest.MonkeyPatch,
    call_step: int,
    micro_batch: int,
    probes: int,
) -> None:
    source = RANDOM_WITH_BUFFERS.replace("CALL_STEP", str(call_step))
    probed, noise = train(make_program, source, batch=8, micro_batch=micro_batch)
    monkeypatch.setattr(noise_probe, "STEPS_PER_PROBE_MIN", 1_000)
    plain, no_noise = train(make_program, source, batch=8, micro_batch=micro_batch)
    assert (noise.probes, no_noise.probes) == (probes, 0)
    assert (probed.replica.digest(), probed.losses) == (plain.replica.digest(), plain.losses)


@pytest.mark.parametrize("failure", ["raise ValueError('broken')", "return value * torch.nan"])
def test_sample_that_fails_in_a_probe_skips_only_its_own_step(
    make_program: MakeProgram, failure: str
) -> None:
    source = KNOWN_NOISE.replace("ELEMENTS", "10")
    spec, _ = examine_program(make_program(source), local_steps=3, members=1, batch=4)
    (broken,) = Rounds(spec).runner._orders.at(0, range(8, 9))  # in the third step
    unload_program()
    source += f"""
healthy = loss
def loss(model, batch):
    value = healthy(model, batch)
    if {broken} in batch and len(batch) == 4:
        {failure}
    return value
"""
    rounds = Rounds(replace(spec, data_dir=str(make_program(source))))
    _, metrics = rounds.share(rounds.replica, 0, 12)
    assert (metrics.skipped, metrics.noise, metrics.is_usable) == (4, NoiseSums(), True)
