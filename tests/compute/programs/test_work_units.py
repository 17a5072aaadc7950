"""A job's work unit is the smallest pass that gives the result of the whole batch."""

import numpy as np
import pytest

from tests.compute.programs.rounds import Rounds, examine_program

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
pytestmark = pytest.mark.slow

PROGRAM = """
import torch
from torch.nn.functional import binary_cross_entropy_with_logits

def model():
    return torch.nn.Linear(4, 3)

def data():
    points = torch.randn(1000, 4, generator=torch.Generator().manual_seed(1))
    samples = list(zip(points, points[:, :3].argmax(1)))
    return samples[:983], samples[983:]

def loss(model, batch):
    logits, labels = model(batch[0]), batch[1]
    return {loss}

def correct(model, batch):
    return (model(batch[0]).squeeze().argmax(1) == batch[1]).sum()
"""
PLAIN = "torch.nn.functional.cross_entropy(logits, labels)"
FAILS_ON_ONE = "binary_cross_entropy_with_logits(logits[:, :1].squeeze(), labels / 2)"
IS_WRONG_ON_ONE = "logits.square().sum() / len(logits.squeeze())"
NEEDS_THREE = f"(logits[2], {PLAIN})[1]"


@pytest.mark.parametrize(
    ("loss", "batch", "unit"),
    [
        (PLAIN, 5, 1),
        (PLAIN, 512, 1),
        (FAILS_ON_ONE, 33, 2),
        (IS_WRONG_ON_ONE, 33, 2),
        (NEEDS_THREE, 33, 4),
    ],
)
def test_shares_of_one_unit_give_the_step_of_the_whole_batch(make_program, loss, batch, unit):
    spec, _ = examine_program(make_program(PROGRAM.format(loss=loss)), batch=batch)
    rounds = Rounds(spec)

    assert spec.unit_samples == unit
    shares = [(first, 1) for first in range(-(-batch // unit))]
    np.testing.assert_allclose(rounds.mean(shares), rounds.mean(), atol=1e-5)
    assert rounds.losses[0] == pytest.approx(rounds.losses[1])


def test_held_out_share_of_one_sample_is_counted_once(make_program):
    spec, _ = examine_program(make_program(PROGRAM.format(loss=PLAIN)), batch=8)
    replica = Rounds(spec).replica

    singles = [replica.evaluate(number, 1) for number in range(16)]
    whole = replica.evaluate(0, 16)

    assert sum(one.correct for one in singles) == whole.correct > 0
    assert sum(one.loss_sum for one in singles) == pytest.approx(whole.loss_sum)
