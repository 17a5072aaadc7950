"""The size of the passes after a lack of memory."""

import pytest

from greedw_p2p.compute.program_errors import UnsuitableDeviceError
from greedw_p2p.compute.programs.rounds.pass_limit import GROWTH_ROUNDS_MIN, PassLimit
from greedw_p2p.compute.programs.rounds.runner import CONSECUTIVE_SHORTAGES_MAX
from greedw_p2p.errors import Cause
from tests.compute.programs.rounds import Rounds, examine_program

PROGRAM = """
import os, torch

def model():
    return torch.nn.Linear(4, 1)

def data():
    points = list(torch.randn(200, 4, generator=torch.Generator().manual_seed(1)))
    return points[:192], points[192:]

def loss(model, batch):
    if len(batch) > int(os.environ.get("FITTING_SAMPLES", 999)):
        raise torch.OutOfMemoryError("full")
    return model(batch).square().mean()
"""


def test_limit_grows_back_after_a_long_sample():
    limit = PassLimit(12)
    limit.halve(2)
    for number in range(5 * GROWTH_ROUNDS_MIN):
        limit.begin_round(number)
    assert limit.samples == 12


def test_failed_trials_become_rare():
    limit = PassLimit(16)
    failures = 0
    for number in range(1000):
        limit.begin_round(number)
        if limit.samples > 8:
            limit.halve(limit.samples)
            failures += 1
    assert failures < 10


@pytest.mark.slow
def test_member_keeps_its_pass_size_after_shortages_and_leaves_only_after_many(
    make_program, monkeypatch
):
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    rounds = Rounds(examine_program(make_program(PROGRAM), batch=8)[0])
    monkeypatch.setenv("FITTING_SAMPLES", "0")

    for number in range(1, CONSECUTIVE_SHORTAGES_MAX):
        assert rounds.replica.train(number).diagnosis.cause is Cause.OUT_OF_MEMORY
        assert rounds.runner.size_limit == 8
    with pytest.raises(UnsuitableDeviceError, match="16 steps in a row"):
        rounds.replica.train(CONSECUTIVE_SHORTAGES_MAX)
