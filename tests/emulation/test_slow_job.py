"""A job as a slower machine computes it, on a clock of the test's own."""

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_daemon.emulation.slow_job import SlowJob, with_slowdown
from greedw_p2p.jobs.cost import JobCost
from greedw_p2p.jobs.job import Gradient, Job, JobLayout, SpeculativeJob, StateBytes
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import Tally

from .conftest import Clock

MS = 1_000_000
COST = JobCost(sample_ns=MS, apply_ns=8 * MS)
LAYOUT = JobLayout(BucketLayout((16, 48)), 64)
VECTOR = np.zeros(64, np.float32)
STATE = np.zeros(64, np.uint8)


class TimedJob:
    """A job that takes as long as ``COST`` says, half of a computation for each bucket."""

    layout = LAYOUT

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.scored: list[range] = []

    def warm(self) -> None: ...

    def initial_state(self, state: StateBytes) -> None: ...

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
    ) -> Tally:
        for bucket in (0, 1):
            self._clock.worked_ns += count * MS // 2
            ready(bucket)
        return Tally(count, 0.5 * count, 1)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        self._clock.worked_ns += 8 * MS

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        self.scored.append(range(start, start + count))
        self._clock.worked_ns += count * MS
        return Tally(count, 0.5 * count, 1)


class TimedEarlyJob(TimedJob):
    """It reads each bucket of the state before it computes that of the gradient."""

    def apply_bucket(
        self,
        state: StateBytes,
        round_number: int,
        result: Gradient,
        new_state: StateBytes,
        bucket: int,
    ) -> None:
        self._clock.worked_ns += 8 * MS * LAYOUT.gradient.buckets[bucket] // 64

    def compute(
        self,
        state: StateBytes,
        round_number: int,
        start: int,
        count: int,
        *,
        gradient: Gradient,
        ready: Callable[[int], None],
        needs: Callable[[int], None] = lambda _: None,
    ) -> Tally:
        for bucket in (0, 1):
            needs(bucket)
            self._clock.worked_ns += count * MS // 2
            ready(bucket)
        return Tally(count, 0.5 * count, 1)


def test_a_slow_job_computes_the_same_and_every_step_takes_its_time(
    spec: JobSpec, place: LabNodeContext, clock: Clock
) -> None:
    job = with_slowdown(TimedJob(clock), spec, place, COST)
    told: list[tuple[int, float]] = []

    def ready(bucket: int) -> None:
        told.append((bucket, clock.now_ms))

    assert job.compute(STATE, 0, 0, 20, gradient=VECTOR, ready=ready) == Tally(20, 10.0, 1)
    assert told == [(0, pytest.approx(100, abs=1)), (1, pytest.approx(200, abs=1))]
    job.apply(STATE, 0, VECTOR, STATE)
    assert clock.now_ms == pytest.approx(280, abs=1)
    assert job.evaluate(STATE, 0, 100) == Tally(100, 50.0, 2)
    assert clock.now_ms == pytest.approx(1280, abs=2)


def test_a_change_of_the_lab_holds_in_the_middle_of_a_computation(
    spec: JobSpec, place: LabNodeContext, clock: Clock
) -> None:
    job = with_slowdown(TimedJob(clock), spec, place, COST)

    def ready(bucket: int) -> None:
        place.conditions.set("a", NodeConditions(slowdown=1))

    job.compute(STATE, 0, 0, 20, gradient=VECTOR, ready=ready)
    assert clock.now_ms == pytest.approx(100 + 10, abs=1)


def test_what_is_applied_in_the_middle_of_a_computation_is_no_part_of_its_samples_time(
    spec: JobSpec, place: LabNodeContext, clock: Clock
) -> None:
    job = with_slowdown(TimedEarlyJob(clock), spec, place, COST)
    assert isinstance(job, SpeculativeJob)
    aside: list[float] = []

    def needs(bucket: int) -> None:
        began = clock.now_ms
        job.apply_bucket(STATE, 0, VECTOR, STATE, bucket)
        aside.append(clock.now_ms - began)

    job.compute(STATE, 1, 0, 20, gradient=VECTOR, ready=lambda _: None, needs=needs)
    assert aside == [pytest.approx(20, abs=1), pytest.approx(60, abs=1)]
    assert clock.now_ms - sum(aside) == pytest.approx(200, abs=1)


def test_only_a_job_that_can_begin_early_can_do_so_when_it_is_slow(
    spec: JobSpec, place: LabNodeContext, clock: Clock
) -> None:
    jobs: list[Job] = [TimedJob(clock), TimedEarlyJob(clock)]
    assert [isinstance(with_slowdown(job, spec, place, None), SpeculativeJob) for job in jobs] == [
        False,
        True,
    ]


@given(first=st.integers(0, 500), count=st.integers(0, 300), grain=st.integers(1, 100))
def test_held_out_samples_are_scored_once_in_whole_grains(
    place_of_all: LabNodeContext, first: int, count: int, grain: int
) -> None:
    inner, start = TimedJob(Clock()), first * grain
    slow = SlowJob(inner, CpuSlowdown(place_of_all), grain)
    assert slow.evaluate(STATE, start, count).samples == count
    assert [sample for part in inner.scored for sample in part] == list(range(start, start + count))
    assert all(len(part) and part.start % grain == 0 for part in inner.scored)


@pytest.fixture(scope="module")
def place_of_all(tmp_path_factory: pytest.TempPathFactory) -> LabNodeContext:
    """A place where nothing is slowed down, for all examples of a test."""
    path = tmp_path_factory.mktemp("lab") / "conditions"
    return LabNodeContext("a", Conditions.create(path, {"a": NodeConditions()}))


@pytest.fixture(scope="module")
def spec() -> JobSpec:
    return JobSpec(
        id="job-1",
        kind="mnist-2nn",
        data_dir="",
        data_digest=b"0" * 16,
        samples=100,
        held_out=100,
        epochs=1,
        batch=20,
        learning_rate=0.1,
        momentum=0.0,
        seed=1,
    )
