"""Local SGD on split batches, against a plain loop."""

import runpy

import numpy as np
import pytest

from greedw_p2p.compute.jobs.local_sgd.trajectory import Trajectory
from greedw_p2p.description.mode import LocalSgd

from .rounds import Rounds, examine_program

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from greedw_p2p.compute.pytorch.model.adapter_training import adapter_obstacle  # noqa: E402

BATCH, ROUND_STEPS = 6, 6
SOURCE = """
import torch

def model():
    return torch.nn.Linear(3, 1, bias=False)

def data():
    samples = torch.randn(80, 3, generator=torch.Generator().manual_seed(0))
    return samples[:72], samples[72:]

def loss(model, batch):
    return (model(batch) - batch[:, :1]).square().mean()

def optimizer(model, steps):
    adam = torch.optim.Adam(model.parameters(), 0.05)
    return adam, torch.optim.lr_scheduler.LambdaLR(adam, lambda step: 1 - step / steps)
"""


@pytest.fixture
def spec(make_program):
    plain, _ = examine_program(make_program(SOURCE), batch=BATCH, epochs=1)
    return plain.with_mode(local=LocalSgd(ROUND_STEPS, 3, splits_batches=True))


def test_unequal_machines_take_all_steps_with_the_schedule_of_one_machine(spec):
    rounds, program, shares = (
        Rounds(spec, 3),
        runpy.run_path(spec.data_dir),
        [(0, 3), (3, 2), (5, 1)],
    )
    samples = program["data"]()[0][list(rounds.runner._orders.at(0, range(72)))]
    agreed, models = torch.tensor(rounds.arrays()["weight"]), [program["model"]() for _ in shares]
    optimizers = [torch.optim.Adam(model.parameters()) for model in models]
    for number, batches in enumerate(samples.view(2, ROUND_STEPS, BATCH, 3)):
        mean = torch.zeros_like(agreed)
        for model, adam, (first, count) in zip(models, optimizers, shares, strict=True):
            model.weight.data.copy_(agreed)
            parts = batches[first : first + count].view(ROUND_STEPS, -1, 3)
            for step, part in enumerate(parts, number * ROUND_STEPS):
                adam.param_groups[0]["lr"] = 0.05 * (1 - step / 12) * (ROUND_STEPS / count) ** 0.5
                program["loss"](model, part).backward()
                adam.step()
                adam.zero_grad()
            mean += model.weight.data * count / ROUND_STEPS
        agreed = mean
        rounds.step(shares)
    np.testing.assert_allclose(rounds.arrays()["weight"], agreed, atol=1e-6)


def test_single_node_mode_has_the_bits_of_one_machine(spec):
    local, plain = Rounds(spec), Rounds(spec.with_mode(local=None))
    for rounds in (local, plain):
        for _ in range(rounds.spec.rounds):
            rounds.train()
    assert local.arrays()["weight"].tobytes() == plain.arrays()["weight"].tobytes()


def test_steps_cover_any_share_once(spec):
    for expected in range(40):
        for share in (range(BATCH, BATCH + count) for count in range(20)):
            steps = list(Trajectory(spec, expected).steps_of(0, share))
            assert [position for step in steps for position in step] == list(share)
            assert all(step[0] // BATCH == step[-1] // BATCH for step in steps)


@pytest.mark.parametrize(
    ("frozen", "width", "optimizer", "is_accepted"),
    [
        ("Linear", 8, "AdamW", True),
        ("Linear", 8, "SGD", False),
        ("Linear", 100, "AdamW", False),
        ("Embedding", 8, "AdamW", False),
    ],
)
def test_only_adapters_with_adam_qualify(frozen, width, optimizer, is_accepted):
    model = torch.nn.Sequential(getattr(torch.nn, frozen)(1000, 100), torch.nn.Linear(100, width))
    trained = list(model[1].parameters())
    obstacle = adapter_obstacle(model, trained, getattr(torch.optim, optimizer)(trained))
    assert (not obstacle) == is_accepted
