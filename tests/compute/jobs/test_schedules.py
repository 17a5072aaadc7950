import math
from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from greedw_p2p.compute.optim.arithmetic import half_cosine
from greedw_p2p.compute.optim.optimizer import Optimizer, Step, clip_factor
from greedw_p2p.compute.optim.schedule import rate_factor
from greedw_p2p.description.optimizer_settings import (
    OptimizerKind,
    OptimizerSettings,
    ScheduleKind,
    ScheduleSettings,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.norm import norm, square_sum, square_sum_reference
from greedw_p2p.loading.registry import open_job
from tests.support.specs import changed_spec

ROUNDS = 100


def factors(schedule: ScheduleSettings) -> list[float]:
    return [rate_factor(schedule, number, ROUNDS) for number in range(ROUNDS)]


def normal(seed: int, n: int) -> Floats:
    return np.random.default_rng(seed).standard_normal(n, dtype=np.float32)


# -- schedules -------------------------------------------------------------------------------------


@given(x=st.floats(0, 1))
def test_half_cosine_matches_cosine_up_to_rounding(x: float) -> None:
    assert math.isclose(half_cosine(x), (1 + math.cos(math.pi * x)) / 2, rel_tol=0, abs_tol=4e-16)


def test_half_cosine_is_exact_at_its_ends() -> None:
    assert [half_cosine(x) for x in (0.0, 1.0)] == [1, 0]


def test_learning_rate_is_exactly_constant_without_schedule() -> None:
    assert set(factors(ScheduleSettings())) == {1.0}


@pytest.mark.parametrize("kind", list(ScheduleKind))
def test_warm_up_ends_at_full_learning_rate(kind: ScheduleKind) -> None:
    found = factors(ScheduleSettings(kind, 10, step_rounds=50))
    assert found[:10] == [number / 10 for number in range(1, 11)]
    assert found[10] == 1


def test_steps_are_counted_from_the_first_round() -> None:
    found = factors(ScheduleSettings(ScheduleKind.STEP, 5, step_rounds=40, step_factor=0.5))
    assert found[5:] == [1.0] * 35 + [0.5] * 40 + [0.25] * 20


@given(warmup=st.integers(0, ROUNDS - 1))
def test_cosine_schedule_decreases_every_round_and_stays_positive(warmup: int) -> None:
    found = factors(ScheduleSettings(ScheduleKind.COSINE, warmup))[warmup:]
    assert found == sorted(found, reverse=True)
    assert len(set(found)) == len(found)
    assert found[0] == 1
    assert found[-1] > 0


def test_job_applies_scheduled_learning_rate(make_spec: Callable[..., JobSpec]) -> None:
    schedule = ScheduleSettings(ScheduleKind.STEP, step_rounds=10, step_factor=0.5)
    usual = OptimizerSettings(OptimizerKind.SGD)
    spec = changed_spec(make_spec(), optimizer=usual, schedule=schedule)
    job = open_job(spec)
    elements = job.layout.gradient.elements
    state, after = (aligned_floats(elements).view(np.uint8) for _ in "ab")
    job.initial_state(state)
    gradient = normal(1, elements)
    job.apply(state, 25, gradient, after)
    expected = state.view(np.float32) - np.float32(spec.rule.learning_rate / 4) * gradient
    assert after.tobytes() == expected.tobytes()


# -- clipping --------------------------------------------------------------------------------------


@settings(deadline=None, max_examples=50)
@given(
    vector=hnp.arrays(
        np.float32, st.integers(0, 9).map(lambda n: 16 * n), elements=st.floats(width=32)
    )
)
def test_square_sum_is_bit_identical_to_reference_for_any_floats(vector: Floats) -> None:
    with np.errstate(all="ignore"):
        expected = square_sum_reference(vector)
    found = square_sum(vector)
    assert found == expected or (math.isnan(found) and math.isnan(expected))


def test_norm_is_euclidean() -> None:
    vector = normal(3, 160_000)
    expected = math.sqrt(math.fsum(float(value) ** 2 for value in vector))
    assert math.isclose(norm(vector), expected, rel_tol=1e-14)


@pytest.mark.parametrize("kind", list(OptimizerKind))
def test_gradient_above_clip_norm_is_scaled_to_that_norm(kind: OptimizerKind) -> None:
    gradient = np.full(64, 3, np.float32)  # its norm is 24
    quarter = np.full(64, 0.75, np.float32)
    states: list[Floats] = []
    for clip_norm, given_gradient in ((6.0, gradient), (0.0, quarter), (6.0, quarter)):
        optimizer = Optimizer(OptimizerSettings(kind, clip_norm=clip_norm), 0.9)
        state, after = (np.ones((optimizer.rows, 64), np.float32) for _ in "ab")
        optimizer.apply(state, given_gradient, after, Step(2, 0.1))
        states.append(after)
    assert states[0].tobytes() == states[1].tobytes() == states[2].tobytes()


def test_clipping_does_not_hide_non_finite_gradient() -> None:
    gradient = np.ones(16, np.float32)
    gradient[3] = np.nan
    assert clip_factor(gradient, 0.5) == 1
    gradient[3] = np.inf
    assert clip_factor(gradient, 0.5) == 0  # and zero times infinity is NaN
