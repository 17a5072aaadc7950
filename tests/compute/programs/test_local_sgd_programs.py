"""Local SGD with users' programs: micro-batches, running statistics and failing samples."""

import itertools
import sys

import msgspec
import numpy as np
import pytest

from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId
from greedw_p2p.loading.registry import open_data
from greedw_p2p.reduction.parts import MetricSums

from .conftest import MakeProgram
from .rounds import Rounds
from .tiny import TINY

BATCH_NORM = """
import torch

def model():
    layers = torch.nn.Linear(6, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1)
    return torch.nn.Sequential(*layers)

def data():
    rows = torch.randn(100, 6) + 3
    return [(row, row.sum()) for row in rows[:80]], [(row, row.sum()) for row in rows[80:]]

def loss(model, batch):
    return ((model(batch[0])[:, 0] - batch[1]) ** 2).mean()
"""


def spec_of(path: object, **options: object) -> JobSpec:
    defaults = {"kind": PROGRAM, "program": "0" * 32, "local_steps": 3, "members": 1, "epochs": 4}
    parsed = JobRequest.parse(defaults | options)
    spec = parsed.spec(JobId("tiny-1"), open_data(PROGRAM, str(path), parsed.data_use()))
    return msgspec.structs.replace(spec, data_dir=str(path))


def run_local_steps(rounds: Rounds, start: int, count: int) -> tuple[MetricSums, np.ndarray]:
    """Return the metrics of a share and its parameter delta."""
    delta, metric_sums = rounds.share(rounds.replica, start, count)
    return metric_sums, delta / count


def test_program_learns_with_several_micro_batches_per_local_step(
    make_program: MakeProgram,
) -> None:
    rounds = Rounds(spec_of(make_program(TINY), batch=20, micro_batch=8, learning_rate=0.05))
    for _ in range(rounds.spec.rounds):
        rounds.step()
    assert rounds.losses[-1] < 0.5 * rounds.losses[0]


def test_failing_local_step_fails_its_round(
    make_program: MakeProgram,
) -> None:
    source = TINY + "\nplain, calls, IS_ON = gradient, 0, False\n"
    fault = """
def gradient(model, batch):
    global calls
    calls += IS_ON
    if calls == 2:
        raise ValueError("a broken sample")
    return plain(model, batch)
"""
    rounds = Rounds(spec_of(make_program(source + fault), batch=10, optimizer="sgd"))
    sys.modules["train_it"].IS_ON = True
    metric_sums, _ = run_local_steps(rounds, 0, 30)
    assert (metric_sums.samples, metric_sums.is_usable) == (30, False)
    assert "ValueError: a broken sample" in metric_sums.fault


def test_parameters_and_running_statistics_move_by_the_mean_delta(
    make_program: MakeProgram,
) -> None:
    pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
    rounds = Rounds(spec_of(make_program(BATCH_NORM), batch=8))
    states = [rounds.arrays()]
    _, delta = run_local_steps(rounds, 0, 24)
    for number in (0, 1, 2):
        rounds.replica.apply(number, delta if number < 2 else 0 * delta)
        states.append(rounds.arrays())
    for name in ("1.running_var", "0.weight"):
        first, second, third = (
            after[name] - before[name] for before, after in itertools.pairwise(states)
        )
        assert np.abs(first).max() > 1e-3
        np.testing.assert_allclose(second, first, atol=1e-6)
        assert not third.any()
