"""How a worker drives a replica on a device: one that adds up pieces, or loses its device."""

import math
from collections.abc import Iterator
from contextlib import closing

import pytest

from greedw_daemon.worker.messages import (
    Computed,
    DeviceLost,
    Evaluate,
    Failed,
    SegmentTrained,
    TrainSegment,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.ids import EntryIndex
from greedw_p2p.reduction.parts import MetricSums, UnitRun
from tests.support.worker.steps import LONG_US, train

from .conftest import BALLOT, InProcessJob, buckets_of, only, share

FAULT = "RuntimeError: device-side assert triggered"
LOST = Diagnosis(Cause.DEVICE_LOST)


@pytest.fixture
def job(spec: JobSpec) -> Iterator[InProcessJob]:
    with closing(InProcessJob(spec)) as in_process:
        yield in_process


def lose_device_in_round(job: InProcessJob, failing: int) -> None:
    """Make the replica raise in a round, and report a lost device from then on."""
    compute = job.replica.compute

    def failing_compute(number, *samples, **more):
        if number == failing:
            job.replica.is_device_lost = lambda: True
            raise RuntimeError("device-side assert triggered")
        return compute(number, *samples, **more)

    job.replica.compute = failing_compute


def test_accumulating_replica_writes_a_gradient_only_for_the_last_piece(job: InProcessJob) -> None:
    counts, calls = list[int](), list[bool]()

    def compute(_round, _start, count, *, gradient, ready):
        counts.append(count)
        calls.append(gradient is not None)
        if gradient is not None:
            gradient[:] = sum(counts)
            for bucket in job.memory.layout.gradient.send_order:
                ready(bucket)
        return MetricSums(count, 1.0, 0)

    job.replica.accumulates, job.replica.compute = True, compute
    job.replica.begin_share = lambda *_, **__: counts.clear()
    job.send(share((0, 8), (16, 4), (32, 1)))
    assert calls == [False, False, True]
    assert (job.memory.own_sum == 13).all()
    job.send(share((40, 2), (50, 5), extends=True))
    assert calls[3:] == [False, True]
    assert (job.memory.own_sum == 20).all()


def test_round_that_loses_the_device_is_reported_as_a_fault(job: InProcessJob) -> None:
    lose_device_in_round(job, 1)
    reports = job.send(share((0, 8), (16, 4)))
    (metrics,) = (computed.metric_sums for computed in only(reports, Computed))
    assert (metrics.samples, metrics.fault, metrics.is_usable) == (12, FAULT, False)
    assert buckets_of(reports) == list(job.memory.layout.gradient.send_order)
    assert job.runner.device_loss == DeviceLost(1, FAULT, LOST)


@pytest.mark.parametrize(("failing", "faults"), [(0, [FAULT]), (2, [])])
def test_solo_trainer_delivers_no_state_from_a_lost_device(
    job: InProcessJob, failing: int, faults: list[str]
) -> None:
    lose_device_in_round(job, failing)
    job.send(TrainSegment(1, 0, 0, LONG_US))
    while job.runner.device_loss is None:
        job.runner.step_background()
    assert [one.metric_sums.fault for one in only(job.send(), SegmentTrained)] == faults
    assert (job.runner.device_loss, job.snapshots) == (DeviceLost(failing, FAULT, LOST), [])


def test_later_worker_reports_the_fault_without_computing_the_round(spec: JobSpec) -> None:
    with closing(InProcessJob(spec, device_losses=(DeviceLost(2, FAULT),))) as job:
        lose_device_in_round(job, 2)
        (before,) = only(train(job, TrainSegment(1, 0, 0, LONG_US)), SegmentTrained)
        job.adopt(job.snapshots[-1])
        (skipped,) = only(train(job, TrainSegment(2, 1, 2, LONG_US)), SegmentTrained)
        (computed,) = only(job.send(share((0, 8), round_number=2)), Computed)
        assert (before.rounds, skipped.rounds) == (2, 0)
        assert skipped.metric_sums.fault == computed.metric_sums.fault == FAULT
        assert job.runner.device_loss is None


def test_loss_in_an_evaluation_names_no_round(job: InProcessJob) -> None:
    job.replica.evaluate = lambda _start, count: MetricSums(count, math.nan, 0, fault=FAULT)
    job.replica.is_device_lost = lambda: True
    assert only(job.send(Evaluate(EntryIndex(1), BALLOT, (UnitRun(0, 8),))), Computed)
    assert job.runner.device_loss == DeviceLost(None, FAULT)


def test_exception_on_a_working_device_is_not_a_fault_of_the_round(job: InProcessJob) -> None:
    job.replica.compute = lambda *_, **__: 1 / 0
    with pytest.raises(ZeroDivisionError) as caught:
        job.send(share((0, 8)))
    job.runner.report_failure(caught.value)
    (failed,) = only(job.send(), Failed)
    assert failed.saved == job.snapshots[-1].state == job.replica.digest()
