"""Solo training in the worker: segment results, training ahead, and cancellation."""

import math
import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.worker.messages import (
    CancelComputation,
    FinishSegment,
    SaveSnapshot,
    SegmentTrained,
    SoloJobFinished,
    StageReached,
    TrainSegment,
)
from greedw_daemon.worker.process.solo_trainer import job_ends_soon, segment_duration_us
from greedw_p2p.cluster.log.entry import unpack_floats
from greedw_p2p.compute.jobs.job import Job, StateBytes
from greedw_p2p.description.kinds import TEXT_CNN
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import TextUse
from greedw_p2p.ids import NO_CONTENT, JobId
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.loading.registry import open_data
from greedw_p2p.reduction.content import state_digest
from greedw_p2p.reduction.parts import HeldOutLoss, MetricSums
from tests.daemon.snapshots import filled_state, flat_state, snapshot_of
from tests.support.replica_job import ReplicaJob
from tests.support.worker.steps import LONG_US, train

from .conftest import InProcessJob, only, saved_snapshot, share


@pytest.fixture(scope="module")
def solo(spec: JobSpec) -> Iterator[InProcessJob]:
    """Yield a job of six rounds that is evaluated after round four and at the end."""
    with threadpool_limits(1):
        in_process = InProcessJob(msgspec.structs.replace(spec, batch=1400, evaluate_rounds=4))
        yield in_process
        in_process.close()


def state_after(spec: JobSpec, state: StateBytes, first: int, stop: int) -> StateBytes:
    """Return the state after a plain training loop has run the given rounds."""
    job = ReplicaJob(spec)
    current, spare = (aligned_floats(state.size // 4).view(np.uint8) for _ in range(2))
    current[:] = state
    own = aligned_floats(job.layout.gradient.elements)
    for number in range(first, stop):
        start, end = spec.batch_range(number)
        job.compute(current, number, start, end - start, gradient=own, ready=lambda _: None)
        job.apply(current, number, own / np.float32(end - start), spare)
        current, spare = spare, current
    return current


def test_segment_is_bit_identical_to_plain_loop_and_has_all_evaluations(
    solo: InProcessJob,
) -> None:
    first = solo.reset()
    (segment,) = only(train(solo, TrainSegment(1, 0, 0, LONG_US)), SegmentTrained)
    expected = state_after(solo.spec, first, 0, 6)
    assert segment.rounds == 6
    assert np.float32(segment.last_loss).tobytes() == segment.losses[-4:]
    assert segment.metric_sums.samples == solo.spec.samples
    assert [found.rounds_done for found in segment.evaluations] == [4, 6]
    assert [found.metrics.samples for found in segment.evaluations] == [solo.spec.held_out] * 2
    assert flat_state(solo.spec, solo.snapshots[-1]) == expected.tobytes()
    assert segment.result == state_digest(expected.data)
    solo.adopt(solo.snapshots[-1])
    assert solo.state().tobytes() == expected.tobytes()


@pytest.mark.slow
def test_segment_trained_in_place_keeps_committed_state(tmp_path: Path) -> None:
    path = tmp_path / "texts.tsv"
    path.write_text("".join(f"{n % 2}\tword{n % 7} word{n % 31}\n" for n in range(100)))
    job_request = JobRequest(kind=TEXT_CNN, data_dir=str(path), epochs=2, batch=16, seed=5)
    spec = job_request.spec(JobId("job-1"), open_data(TEXT_CNN, str(path), TextUse(2, 16, 5)))
    with closing(InProcessJob(spec)) as in_process:
        first = in_process.reset()
        train(in_process, TrainSegment(1, 0, 0, LONG_US))
        expected = state_after(spec, first, 0, spec.rounds)
        assert flat_state(in_process.spec, in_process.snapshots[-1]) == expected.tobytes()
        assert in_process.state().tobytes() == first.tobytes()


def test_next_segment_continues_from_rounds_trained_ahead(solo: InProcessJob) -> None:
    first = solo.reset()
    train(solo, TrainSegment(1, 0, 0, 0))  # one round, then ahead to the end
    solo.adopt(solo.snapshots[0])
    reports = solo.send(TrainSegment(2, 1, 1, LONG_US))
    assert not reports
    solo.runner.step_background()
    (segment,) = only(solo.send(), SegmentTrained)  # after one step, so nothing was trained again
    assert segment.rounds == 5
    expected = state_after(solo.spec, first, 0, 6)
    assert flat_state(solo.spec, solo.snapshots[-1]) == expected.tobytes()


def test_job_end_is_reported_once_and_includes_uncommitted_segment(
    solo: InProcessJob,
) -> None:
    solo.reset()
    reports = train(solo, TrainSegment(1, 0, 0, 0))  # one round, then ahead to the end
    solo.adopt(solo.snapshots[0])
    reports += train(solo, TrainSegment(2, 1, 1, LONG_US))
    (end,), (first, last) = only(reports, SoloJobFinished), only(reports, SegmentTrained)
    assert (end.job.phase, end.job.next_round, end.job.loss) == (
        JobPhase.FINISHED,
        6,
        last.last_loss,
    )
    assert os.path.sameopenfile(*(snapshot.descriptor for snapshot in solo.snapshots[1:]))
    assert (end.losses, end.evaluations) == (first.losses + last.losses, last.evaluations)


@pytest.mark.slow
def test_final_state_reaches_daemon(spec: JobSpec, run_loop, start_worker):
    short = msgspec.structs.replace(spec, batch=1400, epochs=9, target_accuracy=0.01)

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(short, initialise=True)
            first = np.frombuffer(
                flat_state(short, await saved_snapshot(worker, recorder)), np.uint8
            )
            worker.send(TrainSegment(1, 0, 0, LONG_US))
            await recorder.until(lambda: recorder.final_states)
            ((end, state),) = recorder.final_states
            assert end.job.next_round == short.rounds_per_epoch, (
                "the job reached its target accuracy"
            )
            assert (
                flat_state(short, state)
                == state_after(short, first, 0, end.job.next_round).tobytes()
            )

    run_loop(main())


def test_segment_finished_on_request_loses_no_round(solo: InProcessJob) -> None:
    first = solo.reset()
    solo.send(TrainSegment(1, 0, 0, LONG_US))
    solo.runner.step_background()
    solo.runner.step_background()
    solo.send(FinishSegment())
    (segment,) = only(train(solo), SegmentTrained)
    assert segment.result == state_digest(state_after(solo.spec, first, 0, 2).data)
    assert not solo.send(FinishSegment()), "a late request is ignored"


def test_cancellation_stops_training_ahead(solo: InProcessJob) -> None:
    solo.reset()
    solo.send(TrainSegment(1, 0, 0, 0))
    solo.runner.step_background()  # trains one round
    solo.runner.step_background()  # reports the segment
    assert solo.runner.has_background_work
    solo.send(CancelComputation())
    assert not solo.runner.has_background_work


def test_no_state_is_transferred_shortly_before_final_state() -> None:
    """Rounds take 10 ms, and the other members need one second to fetch a state."""
    assert job_ends_soon(200, 2_000_000, 99, 2_000_000)
    assert not job_ends_soon(200, 2_000_000, 101, 2_000_000)
    assert not job_ends_soon(1, 10_000, 1, 0)


@pytest.mark.slow_variants
@pytest.mark.parametrize("follows", [(0, 1), (7, 1), (1, 2)])
def test_segment_that_does_not_follow_previous_one_starts_from_committed_state(
    solo: InProcessJob, follows: tuple[int, int]
) -> None:
    first = solo.reset()
    train(solo, TrainSegment(1, 0, 0, 0))
    ticket, round_number = follows
    solo.snapshots.clear()
    (segment,) = only(train(solo, TrainSegment(2, ticket, round_number, 0)), SegmentTrained)
    assert segment.rounds >= 1
    stop = round_number + segment.rounds
    expected = state_after(solo.spec, first, round_number, stop)
    (result,) = (snapshot for snapshot in solo.snapshots if snapshot.state == segment.result)
    assert flat_state(solo.spec, result) == expected.tobytes()


@pytest.mark.parametrize("asked", [CancelComputation(), SaveSnapshot(0), share((0, 8))])
def test_other_request_cancels_segment_and_is_answered_afterward(
    solo: InProcessJob, asked: CancelComputation | SaveSnapshot
) -> None:
    solo.reset()
    solo.send(TrainSegment(1, 0, 0, LONG_US))
    solo.runner.step_background()
    first, *rest = [r for r in solo.send(asked) if not isinstance(r, StageReached)]
    assert first == SegmentTrained(0, msgspec.structs.replace(first.metric_sums), NO_CONTENT, 0, 0)
    assert first.metric_sums.samples == 0
    assert math.isfinite(first.metric_sums.loss_sum)
    assert bool(rest) == (asked != CancelComputation())
    assert not solo.runner.has_background_work


def test_non_finite_first_round_gives_empty_segment(
    solo: InProcessJob,
) -> None:
    solo.adopt(snapshot_of(solo.spec, filled_state(solo.spec, 0xFF)))
    (segment,) = only(train(solo, TrainSegment(1, 0, 0, LONG_US)), SegmentTrained)
    assert segment.rounds == 0
    assert math.isnan(segment.metric_sums.loss_sum)
    assert segment.result == NO_CONTENT


class AmendedJob:
    """A job wrapper that modifies metrics. The round is None for held-out samples."""

    def __init__(self, job: Job, amend: Callable[[int | None, MetricSums], MetricSums]) -> None:
        self._job, self._amend = job, amend
        self.layout, self.apply = job.layout, job.apply

    def compute(self, state: StateBytes, number: int, *samples: int, **more: Any) -> MetricSums:
        return self._amend(number, self._job.compute(state, number, *samples, **more))

    def evaluate(self, state: StateBytes, start: int, count: int) -> MetricSums:
        return self._amend(None, self._job.evaluate(state, start, count))


def test_segments_report_weights_skipped_held_out_samples_and_exception(
    solo: InProcessJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def amend(number: int | None, metric_sums: MetricSums) -> MetricSums:
        if number == 5:
            return MetricSums(metric_sums.samples, math.nan, 0, fault="sample 3: OSError: \udcff")
        return MetricSums(metric_sums.samples, 12.0, 0, weight=4.0, skipped=int(number is None))

    solo.reset()
    monkeypatch.setattr(solo.replica, "job", AmendedJob(solo.replica.job, amend))
    reports = train(solo, TrainSegment(1, 0, 0, LONG_US))
    solo.adopt(solo.snapshots[-1])
    reports += train(solo, TrainSegment(2, 1, 5, LONG_US))
    trained, failed = only(reports, SegmentTrained)
    assert (unpack_floats(trained.losses), unpack_floats(trained.weights)) == (
        (3.0,) * 5,
        (4.0,) * 5,
    )
    assert [(one.metrics.mean_loss, one.metrics.skipped) for one in trained.evaluations] == [
        (3.0, 1)
    ]
    assert (failed.rounds, failed.metric_sums.fault) == (0, "sample 3: OSError: \\udcff")


def test_replica_observes_the_newest_held_out_loss(
    solo: InProcessJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    observed, earlier = list[HeldOutLoss | None](), HeldOutLoss(0, 2.5)
    solo.reset()
    monkeypatch.setattr(solo.replica, "observe", observed.append)
    reports = train(solo, TrainSegment(1, 0, 0, 0, evaluation=earlier))
    solo.adopt(solo.snapshots[0])
    reports += train(solo, TrainSegment(2, 1, 1, LONG_US, evaluation=earlier))
    evaluations = only(reports, SegmentTrained)[1].evaluations
    middle, last = (HeldOutLoss(one.rounds_done, one.metrics.mean_loss) for one in evaluations)
    assert observed == [earlier, middle, last, last]


def test_stage_reports_carry_the_trained_rounds_and_the_last_loss(solo: InProcessJob) -> None:
    solo.reset()
    reports = train(solo, TrainSegment(1, 0, 0, LONG_US))
    (segment,), newest = only(reports, SegmentTrained), only(reports, StageReached)[-1]
    assert (newest.rounds_done, newest.loss) == (6, segment.last_loss)


@pytest.mark.parametrize(
    ("requested_ms", "snapshot_ms", "expected_ms"),
    [
        (2_000, 5, 2_000),
        (2_000, 70, 7_000),
        (4_000, 900, 10_000),
        (60_000, 900, 60_000),
        (0, 70, 0),
    ],
)
def test_only_a_short_segment_is_extended_for_a_slow_snapshot(
    requested_ms: int, snapshot_ms: int, expected_ms: int
) -> None:
    assert segment_duration_us(1000 * requested_ms, 1000 * snapshot_ms) == 1000 * expected_ms
