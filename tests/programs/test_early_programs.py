"""Rounds of programs that begin while the result before them still comes in."""

import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from greedw_p2p.jobs.job import SpeculativeJob
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.optim.settings import OptimizerSettings
from greedw_p2p.programs import flat_layout

from .conftest import MakeProgram
from .rounds import Rounds, spec_of
from .sources import CNN, HEAD

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")
torch.set_num_threads(1)

AWKWARD = (
    HEAD
    + """
READS_LATE = [False]

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.rows = nn.Linear(1, 4)
        self.attention = nn.MultiheadAttention(4, 2, batch_first=True)
        self.norm = nn.BatchNorm1d(6)
        self.late, self.aside = nn.Linear(4, 4), nn.Linear(4, 4)
        self.last = nn.Linear(24, 2)

    def forward(self, batch):
        rows = self.rows(batch.unsqueeze(2))
        rows = self.norm(self.attention(rows, rows, rows)[0])
        if READS_LATE[0]:
            rows = rows @ self.late.weight
        rows = rows + self.aside.weight.detach().mean()
        return self.last(self.aside(rows).flatten(1))

def model():
    return Net()
"""
)


class Incoming:
    """A result that comes in bucket by bucket, as a round asks for it."""

    def __init__(self, rounds: Rounds, result: Any) -> None:
        self.rounds, self.result = rounds, result
        self.new_state = rounds.memory()
        self.new_state.view(np.float32)[:] = np.nan
        self.order: list[int] = []

    def extend_timeout(self, bucket: int) -> None:
        if bucket not in self.order:
            self.order.append(bucket)
            rounds = self.rounds
            rounds.job.apply_bucket(
                rounds.state, rounds.number, self.result, self.new_state, bucket
            )


@pytest.fixture
def _small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flat_layout, "BUCKET_ELEMENTS_MIN", 16)


@pytest.mark.usefixtures("_small_buckets")
@pytest.mark.parametrize("late", [False, True], ids=["seen at once", "read unseen later"])
def test_a_round_on_a_state_that_comes_in_has_the_same_gradient(
    make_program: MakeProgram, late: bool
) -> None:
    rounds = Rounds(spec_of(make_program(AWKWARD)))
    assert isinstance(rounds.job, SpeculativeJob)
    result = rounds.sum() / np.float32(16)
    sys.modules["train_it"].READS_LATE[0] = late
    coming = Incoming(rounds, result)
    early, whole = (aligned_floats(len(result)) for _ in range(2))
    one = rounds.job.compute(
        coming.new_state,
        1,
        16,
        8,
        gradient=early,
        ready=lambda _: None,
        needs=coming.extend_timeout,
    )
    buckets = range(len(rounds.job.layout.gradient.buckets))
    assert coming.order != sorted(coming.order), "the first layers come last"
    assert len(coming.order) == len(buckets) - (not late), "what is not used is not waited for"
    for bucket in buckets:
        coming.extend_timeout(bucket)
    rounds.job.apply(rounds.state, 0, result, rounds.other)
    assert np.array_equal(coming.new_state, rounds.other)
    other = rounds.job.compute(rounds.other, 1, 16, 8, gradient=whole, ready=lambda _: None)
    assert np.array_equal(early, whole)
    assert one == other


class CalledOffError(Exception):
    pass


def raising(times: int) -> Callable[[int], None]:
    left = [times]

    def call(_bucket: int) -> None:
        left[0] -= 1
        if left[0] < 0:
            raise CalledOffError

    return call


@pytest.mark.parametrize("calls", ["needs", "ready"])
def test_a_round_is_called_off_even_by_a_program_that_catches_everything(
    make_program: MakeProgram, calls: str
) -> None:
    source = (
        CNN
        + """
def loss(model, batch):
    try:
        return cross_entropy(model(batch[0]), batch[1])
    except BaseException:
        return (model[0].weight ** 2).sum()
"""
    )
    rounds = Rounds(spec_of(make_program(source)))
    expected = rounds.sum()
    for times in range(2):
        gradient, nothing = aligned_floats(len(expected)), (lambda _: None)
        told = {"ready": nothing, "needs": nothing, calls: raising(times)}
        with pytest.raises(CalledOffError):
            rounds.job.compute(rounds.state, 0, 0, 16, gradient=gradient, **told)
    assert np.array_equal(rounds.sum(), expected)
    assert not rounds.tally.fault


def test_no_round_begins_early_where_the_whole_gradient_is_clipped(
    make_program: MakeProgram,
) -> None:
    clipped = spec_of(make_program(CNN), optimizer=OptimizerSettings(clip_norm=1.0))
    assert not isinstance(Rounds(clipped).job, SpeculativeJob)
