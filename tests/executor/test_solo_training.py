"""The job executor in single-node mode."""

import math

import msgspec

from greedw_p2p.executor import events as ev
from greedw_p2p.executor.job_executor import JobExecutor
from greedw_p2p.executor.reports import Applied, SegmentTrained
from greedw_p2p.executor.requests import Apply, CancelComputation, Compute, TrainSegment
from greedw_p2p.ids import NO_CONTENT, ContentDigest, EntryIndex
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import ApplyResult, FetchResult, FlipState
from greedw_p2p.node.events import ResultFetched, StateApplied
from greedw_p2p.reduction.parts import MetricSums

from .conftest import (
    AFTER,
    FIRST_STATE,
    ME,
    OTHER,
    SPEC,
    A,
    B,
    apply,
    attempt_started,
    computed,
    entry,
    kinds,
    only,
)

SEGMENT = EntryKind.SEGMENT
OTHER_RESULT = ContentDigest(b"result of others")
REGIONS = 4
"""Number of result regions for a job whose results may be states."""


def loaded() -> JobExecutor:
    executor = JobExecutor(SPEC.id, ME.node)
    executor.handle(ev.Opened(SPEC, REGIONS))
    executor.handle(ev.Loaded(FIRST_STATE))
    return executor


def trained(result: ContentDigest = A, rounds: int = 5) -> SegmentTrained:
    return SegmentTrained(rounds, MetricSums(8 * rounds, 1.0, 0), result, 1_000, 0)


def canceled() -> SegmentTrained:
    return SegmentTrained(0, MetricSums(0, 0.0, 0), NO_CONTENT, 0, 0)


def apply_state(number: int, digest: ContentDigest) -> ApplyResult:
    return msgspec.structs.replace(apply(number, digest), is_state=True)


def train(executor: JobExecutor, digest: ContentDigest = A) -> TrainSegment:
    """Train and commit a segment, and return its request."""
    request = only(executor.handle(attempt_started((0, 8), kind=SEGMENT)), TrainSegment)
    assert kinds(executor.handle(trained(digest))) == [ev.SegmentEnded]
    assert only(executor.handle(apply_state(1, digest)), Apply).is_state
    assert only(executor.handle(Applied(entry(1), AFTER)), StateApplied).state == AFTER
    executor.handle(FlipState(entry(1)))
    return request


def test_segment_is_requested_reported_and_applied_as_a_state() -> None:
    executor = loaded()
    request = train(executor)
    assert request.previous_ticket == 0
    region = executor.region_of(A)
    assert region == request.result
    assert executor.holds_state(region)


def test_next_segment_continues_the_previous_one_unless_another_result_was_applied() -> None:
    executor = loaded()
    first = train(executor)
    second = only(
        executor.handle(attempt_started((8, 8), index=2, round_number=5, kind=SEGMENT)),
        TrainSegment,
    )
    assert second.previous_ticket == first.ticket
    assert second.result != first.result
    executor.handle(trained(B))
    executor.handle(FetchResult(EntryIndex(2), OTHER_RESULT, OTHER.node))
    executor.handle(ResultFetched(EntryIndex(2), OTHER_RESULT))
    executor.handle(apply(2, OTHER_RESULT, 5))
    executor.handle(Applied(entry(2), AFTER))
    assert CancelComputation in kinds(executor.handle(FlipState(entry(2))))  # worker trained ahead
    third = only(
        executor.handle(attempt_started((8, 8), index=3, round_number=6, kind=SEGMENT)),
        TrainSegment,
    )
    assert third.previous_ticket == 0


def test_obsolete_segment_is_canceled_and_keeps_its_region_until_the_worker_replies() -> None:
    executor = loaded()
    old = only(executor.handle(attempt_started((0, 8), kind=SEGMENT)), TrainSegment)
    effects = executor.handle(attempt_started((0, 3), ballot=1))
    assert CancelComputation in kinds(effects)
    assert Compute not in kinds(effects)  # the worker has one computation at a time
    assert only(effects, ev.JoinAttempt).region != old.result
    assert kinds(executor.handle(canceled())) == [Compute]
    assert kinds(executor.handle(computed(3))) == [ev.AddOwnMetrics]


def test_segment_that_ended_before_it_was_canceled_is_dropped() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    executor.handle(attempt_started((0, 3), ballot=1))
    assert kinds(executor.handle(trained())) == [Compute]
    assert executor.region_of(A) is None


def test_segment_that_never_reached_the_worker_is_neither_requested_nor_canceled() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    assert TrainSegment not in kinds(
        executor.handle(attempt_started((0, 8), ballot=1, kind=SEGMENT))
    )
    assert CancelComputation not in kinds(executor.handle(attempt_started((0, 3), ballot=2)))
    assert kinds(executor.handle(computed(3))) == [Compute]


def test_non_finite_round_is_reported_and_has_no_result() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    report = SegmentTrained(0, MetricSums(0, math.nan, 0), NO_CONTENT, 10, 0)
    assert only(executor.handle(report), ev.SegmentEnded).report == report
    assert executor.region_of(NO_CONTENT) is None


def test_regions_are_freed_when_the_worker_dies_during_a_segment() -> None:
    executor = JobExecutor(SPEC.id, ME.node, restarts_max=20)
    executor.handle(ev.Opened(SPEC, REGIONS))
    executor.handle(ev.Loaded(FIRST_STATE))
    for number in range(20):  # leaked regions would exhaust the ring
        assert TrainSegment in kinds(
            executor.handle(attempt_started((0, 8), ballot=2 * number, kind=SEGMENT))
        )
        executor.handle(attempt_started((0, 3), ballot=2 * number + 1))
        executor.handle(ev.WorkerExited("killed"))
        executor.handle(ev.Opened(SPEC, REGIONS))


def test_segment_that_follows_a_canceled_one_keeps_its_region() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    executor.handle(attempt_started((0, 8), ballot=1, kind=SEGMENT))
    second = only(executor.handle(canceled()), TrainSegment)
    effects = executor.handle(attempt_started((0, 3), ballot=2))
    assert CancelComputation in kinds(effects)
    assert only(effects, ev.JoinAttempt).region != second.result
    assert kinds(executor.handle(trained())) == [Compute]
