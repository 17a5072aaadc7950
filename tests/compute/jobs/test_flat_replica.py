"""The replica of a built-in job: its rounds and its snapshots."""

import math
from typing import Any

import numpy as np
import pytest

from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.compute.snapshot import no_progress
from greedw_p2p.description.kinds import MNIST_2NN, MNIST_CNN, TEXT_CNN
from greedw_p2p.description.mode import Reduction
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import CheckpointError
from greedw_p2p.ids import JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data, open_job
from greedw_p2p.reduction.content import state_digest
from greedw_p2p.reduction.parts import MetricSums
from tests.compute.programs.rounds import Rounds, no_step, snapshot_of

from .conftest import ignore_bucket, initial_state, new_state


def spec_of(kind: str = MNIST_2NN, **options: object) -> JobSpec:
    request = JobRequest.parse({"kind": kind, "batch": 16} | options)
    return request.spec(JobId("job-1"), open_data(kind, "", request.data_use()))


def test_replica_has_the_state_of_its_job() -> None:
    spec = spec_of()
    rounds, job = Rounds(spec), open_job(spec)
    state = initial_state(job)
    for number in range(3):
        assert rounds.replica.digest() == state_digest(state.data)
        job.apply(state, number, rounds.mean(), after := new_state(job))
        state = after
        rounds.step()
    assert rounds.replica.state.tobytes() == state.tobytes()
    assert rounds.evaluate() == job.evaluate(state, 0, spec.held_out)


@pytest.mark.parametrize("reduction", Reduction)
def test_solo_round_has_the_bits_of_a_data_parallel_round(reduction: Reduction) -> None:
    spec = spec_of(reduction=reduction)
    solo, parallel = Rounds(spec), Rounds(spec)
    for _ in range(3):
        solo.train()
        parallel.step()
    assert (solo.replica.digest(), solo.losses) == (parallel.replica.digest(), parallel.losses)


@pytest.mark.parametrize(("loss", "value"), [(math.inf, 0.0), (1.0, math.nan), (1.0, math.inf)])
def test_solo_round_that_is_not_finite_leaves_the_state_unchanged(
    monkeypatch: pytest.MonkeyPatch, loss: float, value: float
) -> None:
    def compute(*_: object, gradient: Any, **_callbacks: object) -> MetricSums:
        gradient[:], gradient[-1] = 1, value
        return MetricSums(16, loss, 0)

    replica = Rounds(spec_of()).replica
    before = replica.digest()
    monkeypatch.setattr(replica, "compute", compute)
    assert not replica.train(0).is_usable
    assert replica.digest() == before


@pytest.mark.parametrize("kind", [MNIST_2NN, MNIST_CNN, TEXT_CNN])
def test_training_continues_from_a_snapshot_with_the_same_bits(kind: str) -> None:
    spec = spec_of(kind, optimizer="adamw")
    first, second, pieces = Rounds(spec), Rounds(spec), list[None]()
    first.step()
    saved = snapshot_of(first.replica)
    saved.verify(first.replica.digest())
    first.step()
    for _ in range(3):
        second.step()
    second.replica.load(saved, lambda: pieces.append(None))
    assert second.replica.digest() == saved.state
    assert len(pieces) >= len(saved.arrays)
    second.number = 1
    second.step()
    assert second.replica.digest() == first.replica.digest()


def test_snapshot_of_another_model_is_rejected() -> None:
    other = snapshot_of(Rounds(spec_of(MNIST_CNN)).replica)
    with pytest.raises(CheckpointError, match="array"):
        Rounds(spec_of()).replica.load(other, no_progress)


def test_extended_share_continues_its_local_sgd_trajectory() -> None:
    spec = spec_of(local_steps=4, members=1)
    rounds = Rounds(spec)
    whole, _ = rounds.share(Rounds(spec).replica, 0, 32)
    parts = aligned_floats(2, len(whole))
    for number, part in enumerate(parts):
        rounds.replica.begin_share(16 if number else 32, no_step, extends=bool(number))
        rounds.replica.compute(0, 16 * number, 16, gradient=part, ready=ignore_bucket)
    np.testing.assert_allclose(parts.sum(axis=0), whole, atol=1e-6)
