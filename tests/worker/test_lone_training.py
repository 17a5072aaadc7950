"""A worker that trains alone: what it hands over, when it goes on, and what calls it off."""

import dataclasses
import math
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, cast

import msgspec
import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.worker.messages import (
    Applied,
    Apply,
    CancelComputation,
    DigestState,
    FinishSegment,
    Flip,
    Report,
    SegmentTrained,
    SoloJobFinished,
    StageReached,
    StateDigested,
    TrainSegment,
)
from greedw_daemon.worker.solo_trainer import SoloTrainer, job_ends_soon
from greedw_p2p.ids import NO_CONTENT, EntryId, JobId
from greedw_p2p.jobs.job import Job, StateBytes
from greedw_p2p.jobs.kinds import TEXT_CNN
from greedw_p2p.jobs.registry import open_data, open_job
from greedw_p2p.jobs.spec import JobPhase, JobSpec
from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.log.entry import unpack_floats
from greedw_p2p.models.text_settings import TextUse
from greedw_p2p.reduction.content import content_digest, state_digest
from greedw_p2p.reduction.parts import Tally

from .conftest import Handled, only, share

LONG_US = 3_600_000_000
REGION = 2
ENTRY = EntryId(b"1" * 16)


@pytest.fixture(scope="module")
def alone(spec: JobSpec) -> Iterator[Handled]:
    """A job of six rounds whose accuracy is measured after four of them, and at the end."""
    with threadpool_limits(1):
        handled = Handled(msgspec.structs.replace(spec, batch=1400, evaluate_rounds=4))
        yield handled
        handled.close()


def train(opened: Handled, request: TrainSegment | None = None) -> list[Report]:
    """Ask for a stretch, if one is given, and go on until there is nothing to be done."""
    reports = opened.ask(request) if request is not None else []
    while opened.runner.has_solo_work:
        opened.runner.step_solo()
    return reports + opened.ask()


def after(spec: JobSpec, state: StateBytes, first: int, stop: int) -> StateBytes:
    """Return the state after rounds that a plain loop trains."""
    job = open_job(spec)
    here, there = (aligned_floats(state.size // 4).view(np.uint8) for _ in range(2))
    here[:] = state
    own = aligned_floats(job.layout.gradient.elements)
    for number in range(first, stop):
        start, end = spec.batch_range(number)
        job.compute(here, number, start, end - start, gradient=own, ready=lambda _: None)
        job.apply(here, number, own / np.float32(end - start), there)
        here, there = there, here
    return here


def test_a_stretch_has_the_bits_of_a_plain_loop_and_all_evaluations(
    alone: Handled,
) -> None:
    first = alone.begin_anew()
    (told,) = only(train(alone, TrainSegment(1, 0, 0, LONG_US, REGION)), SegmentTrained)
    expected = after(alone.spec, first, 0, 6)
    assert told.rounds == 6
    assert np.float32(told.last_loss).tobytes() == told.losses[-4:]
    assert told.tally.samples == alone.spec.samples
    assert [found.rounds_done for found in told.evaluations] == [4, 6]
    assert [found.tally.samples for found in told.evaluations] == [alone.spec.held_out] * 2
    assert alone.memory.state_results[REGION].tobytes() == expected.tobytes()
    assert told.result == content_digest(expected.data)
    reports = alone.ask(Apply(ENTRY, 0, REGION, is_state=True), Flip(ENTRY), DigestState())
    assert only(reports, Applied) == [Applied(ENTRY, state_digest(expected.data))]
    assert only(reports, StateDigested) == [StateDigested(state_digest(expected.data))]


def test_a_stretch_that_is_written_in_place_leaves_the_committed_state(tmp_path: Path) -> None:
    path = tmp_path / "texts.tsv"
    path.write_text("".join(f"{n % 2}\tword{n % 7} word{n % 31}\n" for n in range(100)))
    order = JobRequest(TEXT_CNN, str(path), epochs=2, batch=16, seed=5)
    spec = order.spec(JobId("job-1"), open_data(TEXT_CNN, str(path), TextUse(2, 16, 5)))
    with closing(Handled(spec)) as handled:
        first = handled.begin_anew()
        train(handled, TrainSegment(1, 0, 0, LONG_US, REGION))
        expected = after(spec, first, 0, spec.rounds)
        assert handled.memory.state_results[REGION].tobytes() == expected.tobytes()
        digests = only(handled.ask(DigestState()), StateDigested)
        assert digests == [StateDigested(state_digest(first.data))]


def test_the_next_stretch_goes_on_from_what_was_trained_ahead(alone: Handled) -> None:
    first = alone.begin_anew()
    train(alone, TrainSegment(1, 0, 0, 0, REGION))  # one round, and ahead to the end
    alone.ask(Apply(ENTRY, 0, REGION, is_state=True), Flip(ENTRY))
    alone.memory.sums[0][:] = np.nan  # nothing is computed again
    reports = alone.ask(TrainSegment(2, 1, 1, LONG_US, REGION + 1))
    assert not reports
    alone.runner.step_solo()
    (told,) = alone.ask()
    assert isinstance(told, SegmentTrained)
    assert told.rounds == 5
    expected = after(alone.spec, first, 0, 6)
    assert alone.memory.state_results[REGION + 1].tobytes() == expected.tobytes()


def test_the_end_is_told_once_with_the_rounds_of_a_stretch_that_may_not_be_chosen_yet(
    alone: Handled,
) -> None:
    alone.begin_anew()
    reports = train(alone, TrainSegment(1, 0, 0, 0, REGION))  # one round, and ahead to the end
    alone.ask(Apply(ENTRY, 0, REGION, is_state=True), Flip(ENTRY))
    reports += train(alone, TrainSegment(2, 1, 1, LONG_US, REGION + 1))
    (end,), (first, last) = only(reports, SoloJobFinished), only(reports, SegmentTrained)
    assert (end.job.phase, end.job.next_round, end.job.loss) == (
        JobPhase.FINISHED,
        6,
        last.last_loss,
    )
    assert (end.losses, end.evaluations) == (first.losses + last.losses, last.evaluations)


def test_the_last_state_of_a_job_comes_to_the_daemon(spec: JobSpec, run_loop, start_worker):
    short = msgspec.structs.replace(spec, batch=1400, epochs=9, target_accuracy=0.01)

    async def main() -> None:
        async with start_worker() as (worker, recorder):
            await worker.prepare(short, initialise=True)
            first = np.frombuffer(worker.memory.state(0), np.uint8)
            worker.send(TrainSegment(1, 0, 0, LONG_US, REGION))
            await recorder.until(lambda: recorder.ends)
            ((end, state),) = recorder.ends
            assert end.job.next_round == short.rounds_per_epoch, "it has reached its target"
            assert state == after(short, first, 0, end.job.next_round).tobytes()

    run_loop(main())


def test_a_stretch_that_is_to_end_now_loses_no_round(alone: Handled) -> None:
    first = alone.begin_anew()
    alone.ask(TrainSegment(1, 0, 0, LONG_US, REGION))
    alone.runner.step_solo()
    alone.runner.step_solo()
    alone.ask(FinishSegment())
    (told,) = only(train(alone), SegmentTrained)
    assert told.result == content_digest(after(alone.spec, first, 0, 2).data)
    assert not alone.ask(FinishSegment()), "it may come too late"


def test_a_worker_that_trains_ahead_stops_when_nobody_will_want_it(alone: Handled) -> None:
    alone.begin_anew()
    alone.ask(TrainSegment(1, 0, 0, 0, REGION))
    alone.runner.step_solo()  # a round
    alone.runner.step_solo()  # it hands over
    assert alone.runner.has_solo_work
    alone.ask(CancelComputation())
    assert not alone.runner.has_solo_work


def test_nothing_is_handed_over_just_before_the_last_state() -> None:
    """Rounds of 10 ms, and others that take a second to fetch a state."""
    assert job_ends_soon(200, 2_000_000, 99, 2_000_000)
    assert not job_ends_soon(200, 2_000_000, 101, 2_000_000)
    assert not job_ends_soon(1, 10_000, 1, 0)


@pytest.mark.parametrize("follows", [(0, 1), (7, 1), (1, 2)])
def test_a_stretch_that_follows_something_else_begins_at_the_committed_state(
    alone: Handled, follows: tuple[int, int]
) -> None:
    first = alone.begin_anew()
    train(alone, TrainSegment(1, 0, 0, 0, REGION))
    ticket, round_number = follows
    (told,) = only(train(alone, TrainSegment(2, ticket, round_number, 0, REGION)), SegmentTrained)
    assert told.rounds >= 1
    stop = round_number + told.rounds
    expected = after(alone.spec, first, round_number, stop)
    assert alone.memory.state_results[REGION].tobytes() == expected.tobytes()


@pytest.mark.parametrize("asked", [CancelComputation(), DigestState(), share((0, 8))])
def test_whatever_is_asked_meanwhile_calls_it_off_and_is_answered_after_it(
    alone: Handled, asked: CancelComputation | DigestState
) -> None:
    alone.begin_anew()
    alone.ask(TrainSegment(1, 0, 0, LONG_US, REGION))
    alone.runner.step_solo()
    first, *rest = [r for r in alone.ask(asked) if not isinstance(r, StageReached)]
    assert first == SegmentTrained(0, msgspec.structs.replace(first.tally), NO_CONTENT, 0, 0)
    assert first.tally.samples == 0
    assert math.isfinite(first.tally.loss_sum)
    assert bool(rest) == (asked != CancelComputation())
    assert not alone.runner.has_solo_work


def test_a_round_that_is_not_finite_ends_the_stretch_before_it_and_is_none_by_itself(
    alone: Handled,
) -> None:
    alone.begin_anew()
    alone.memory.states[0].view(np.float32)[:] = np.nan
    (told,) = only(train(alone, TrainSegment(1, 0, 0, LONG_US, REGION)), SegmentTrained)
    assert told.rounds == 0
    assert math.isnan(told.tally.loss_sum)
    assert told.result == NO_CONTENT


class Amended:
    """A job whose tallies are changed; the round is None for held-out samples."""

    def __init__(self, job: Job, amend: Callable[[int | None, Tally], Tally]) -> None:
        self._job, self._amend = job, amend
        self.layout, self.apply = job.layout, job.apply

    def compute(self, state: StateBytes, number: int, *samples: int, **more: Any) -> Tally:
        return self._amend(number, self._job.compute(state, number, *samples, **more))

    def evaluate(self, state: StateBytes, start: int, count: int) -> Tally:
        return self._amend(None, self._job.evaluate(state, start, count))


def test_stretches_report_weights_skipped_held_out_samples_and_an_exception(alone: Handled) -> None:
    def amend(number: int | None, tally: Tally) -> Tally:
        if number == 5:
            return Tally(tally.samples, math.nan, 0, fault="sample 3: OSError: \udcff")
        return Tally(tally.samples, 12.0, 0, weight=4.0, skipped=int(number is None))

    state, reports = alone.begin_anew(), list[Report]()
    opened = alone.runner._require_share_work().opened
    opened = dataclasses.replace(opened, job=cast("Job", Amended(opened.job, amend)))
    lone = SoloTrainer(opened, reports.append, lambda *_: None, state, 0)
    for request in (TrainSegment(1, 0, 0, LONG_US, REGION), TrainSegment(2, 1, 5, LONG_US, REGION)):
        lone.request_segment(request)
        while lone.pending_request is not None:
            lone.step()
    trained, failed = only(reports, SegmentTrained)
    assert (unpack_floats(trained.losses), unpack_floats(trained.weights)) == (
        (3.0,) * 5,
        (4.0,) * 5,
    )
    assert [(one.tally.mean_loss, one.tally.skipped) for one in trained.evaluations] == [(3.0, 1)]
    assert (failed.rounds, failed.tally.fault) == (0, "sample 3: OSError: \\udcff")
