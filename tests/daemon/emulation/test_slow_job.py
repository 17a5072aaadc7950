"""A job on an emulated slower machine, on a fake clock."""

from collections.abc import Callable

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_daemon.emulation.conditions import Conditions, LabNodeContext, NodeConditions, job_hash
from greedw_daemon.emulation.cpu_slowdown import CpuSlowdown
from greedw_daemon.emulation.slow_job import SlowReplica, with_slowdown
from greedw_p2p.compute.jobs.cost import JobCost
from greedw_p2p.compute.jobs.flat_replica import flat_replica
from greedw_p2p.compute.jobs.job import Gradient, JobLayout, StateBytes
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.reduction.layout import BucketLayout
from greedw_p2p.reduction.parts import MetricSums
from tests.support.specs import changed_spec, make_spec

from .conftest import Clock

MS = 1_000_000
COST = JobCost(sample_ns=MS, apply_ns=8 * MS)
LAYOUT = JobLayout(BucketLayout((16, 48)), 64)
VECTOR = np.zeros(64, np.float32)


class TimedJob:
    """A job with the timing of ``COST``. Each of its two buckets takes half of a computation."""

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
    ) -> MetricSums:
        for bucket in (0, 1):
            self._clock.worked_ns += count * MS // 2
            ready(bucket)
        return MetricSums(count, 0.5 * count, 1)

    def apply(
        self, state: StateBytes, round_number: int, result: Gradient, new_state: StateBytes
    ) -> None:
        self._clock.worked_ns += 8 * MS

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        self.scored.append(range(start, start + count))
        self._clock.worked_ns += count * MS
        return MetricSums(count, 0.5 * count, 1)


def test_slow_job_gives_the_same_results_and_every_step_is_slowed_down(
    spec: JobSpec, lab_node: LabNodeContext, clock: Clock
) -> None:
    job = with_slowdown(flat_replica(spec, TimedJob(clock), ()), spec, lab_node, COST)
    ready_times: list[tuple[int, float]] = []

    def ready(bucket: int) -> None:
        ready_times.append((bucket, clock.now_ms))

    assert job.compute(0, 0, 20, gradient=VECTOR, ready=ready) == MetricSums(20, 10.0, 1)
    assert ready_times == [(0, pytest.approx(100, abs=1)), (1, pytest.approx(200, abs=1))]
    job.apply(0, VECTOR)
    assert clock.now_ms == pytest.approx(280, abs=1)
    assert job.evaluate(0, 100) == MetricSums(100, 50.0, 2)
    assert clock.now_ms == pytest.approx(1280, abs=2)


def test_solo_round_is_slowed_down(spec: JobSpec, lab_node: LabNodeContext, clock: Clock) -> None:
    job = with_slowdown(flat_replica(spec, TimedJob(clock), ()), spec, lab_node, COST)
    assert job.train(0) == MetricSums(20, 10.0, 1)
    assert clock.now_ms == pytest.approx(280, abs=1)


@pytest.mark.parametrize(("pace_ns", "is_shared"), [(0, False), (MS, True)])
def test_only_paced_jobs_with_the_same_work_share_their_cost(spec, lab_node, pace_ns, is_shared):
    conditions = lab_node.conditions
    conditions.set_pace(pace_ns)
    with_slowdown(flat_replica(spec, TimedJob(Clock()), ()), spec, lab_node, COST)

    def has_cost(**changes):
        name = conditions.cost_name(changed_spec(spec, id="job-2", **changes))
        return conditions.has_cost("a", job_hash(name))

    assert has_cost() == is_shared
    assert not has_cost(batch=spec.batch - 1)


def test_changed_slowdown_takes_effect_during_a_computation(
    spec: JobSpec, lab_node: LabNodeContext, clock: Clock
) -> None:
    job = with_slowdown(flat_replica(spec, TimedJob(clock), ()), spec, lab_node, COST)

    def ready(bucket: int) -> None:
        lab_node.conditions.set("a", NodeConditions(slowdown=1))

    job.compute(0, 0, 20, gradient=VECTOR, ready=ready)
    assert clock.now_ms == pytest.approx(100 + 10, abs=1)


@given(first=st.integers(0, 500), count=st.integers(0, 300), micro_batch=st.integers(1, 100))
def test_held_out_samples_are_evaluated_once_in_whole_micro_batches(
    spec: JobSpec, shared_node: LabNodeContext, first: int, count: int, micro_batch: int
) -> None:
    inner, start = TimedJob(Clock()), first * micro_batch
    spec = changed_spec(spec, micro_batch_size=micro_batch)
    slow = SlowReplica(flat_replica(spec, inner, ()), CpuSlowdown(shared_node), spec)
    assert slow.evaluate(start, count).samples == count
    assert [sample for part in inner.scored for sample in part] == list(range(start, start + count))
    assert all(len(part) and part.start % micro_batch == 0 for part in inner.scored)


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> LabNodeContext:
    """Return a node without slowdown that all Hypothesis examples of a test share."""
    path = tmp_path_factory.mktemp("lab") / "conditions"
    return LabNodeContext("a", Conditions.create(path, {"a": NodeConditions()}))


@pytest.fixture(scope="module")
def spec() -> JobSpec:
    return make_spec(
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
