"""The job executor in single-node mode."""

import math

import msgspec

from greedw_p2p.executor import events as ev
from greedw_p2p.executor.job_executor import JobExecutor
from greedw_p2p.executor.requests import (
    Applied,
    Apply,
    CancelComputation,
    Compute,
    SegmentTrained,
    TrainSegment,
)
from greedw_p2p.ids import NO_CONTENT, ContentDigest, EntryIndex
from greedw_p2p.log.entry import EntryKind
from greedw_p2p.node.effects import ApplyResult, FetchResult, FlipState
from greedw_p2p.node.events import ResultFetched, StateApplied
from greedw_p2p.reduction.parts import Tally

from .conftest import (
    AFTER,
    FIRST_STATE,
    ME,
    OTHER,
    SPEC,
    A,
    B,
    apply,
    began,
    computed,
    entry,
    kinds,
    only,
)

STRETCH = EntryKind.SEGMENT
OTHER_RESULT = ContentDigest(b"result of others")
REGIONS = 4
"""Number of result regions for a job whose results may be states."""


def loaded() -> JobExecutor:
    work = JobExecutor(SPEC.id, ME.node)
    work.handle(ev.Opened(SPEC, REGIONS))
    work.handle(ev.Loaded(FIRST_STATE))
    return work


def trained(result: ContentDigest = A, rounds: int = 5) -> SegmentTrained:
    return SegmentTrained(rounds, Tally(8 * rounds, 1.0, 0), result, 1_000, 0)


def called_off() -> SegmentTrained:
    return SegmentTrained(0, Tally(0, 0.0, 0), NO_CONTENT, 0, 0)


def apply_state(number: int, digest: ContentDigest) -> ApplyResult:
    return msgspec.structs.replace(apply(number, digest), is_state=True)


def train(work: JobExecutor, digest: ContentDigest = A) -> TrainSegment:
    """Train and commit a segment, and return its request."""
    asked = only(work.handle(began((0, 8), kind=STRETCH)), TrainSegment)
    assert kinds(work.handle(trained(digest))) == [ev.SegmentEnded]
    assert only(work.handle(apply_state(1, digest)), Apply).is_state
    assert only(work.handle(Applied(entry(1), AFTER)), StateApplied).state == AFTER
    work.handle(FlipState(entry(1)))
    return asked


def test_segment_is_requested_reported_and_applied_as_a_state() -> None:
    work = loaded()
    asked = train(work)
    assert asked.previous_ticket == 0
    region = work.region_of(A)
    assert region == asked.result
    assert work.holds_state(region)


def test_next_segment_continues_the_previous_one_unless_another_result_was_applied() -> None:
    work = loaded()
    first = train(work)
    second = only(work.handle(began((8, 8), index=2, round_number=5, kind=STRETCH)), TrainSegment)
    assert second.previous_ticket == first.ticket
    assert second.result != first.result
    work.handle(trained(B))
    work.handle(FetchResult(EntryIndex(2), OTHER_RESULT, OTHER.node))
    work.handle(ResultFetched(EntryIndex(2), OTHER_RESULT))
    work.handle(apply(2, OTHER_RESULT, 5))
    work.handle(Applied(entry(2), AFTER))
    assert CancelComputation in kinds(work.handle(FlipState(entry(2))))  # worker trained ahead
    third = only(work.handle(began((8, 8), index=3, round_number=6, kind=STRETCH)), TrainSegment)
    assert third.previous_ticket == 0


def test_obsolete_segment_is_canceled_and_keeps_its_region_until_the_worker_replies() -> None:
    work = loaded()
    old = only(work.handle(began((0, 8), kind=STRETCH)), TrainSegment)
    effects = work.handle(began((0, 3), ballot=1))
    assert CancelComputation in kinds(effects)
    assert Compute not in kinds(effects)  # the worker has one computation at a time
    assert only(effects, ev.JoinAttempt).region != old.result
    assert kinds(work.handle(called_off())) == [Compute]
    assert kinds(work.handle(computed(3))) == [ev.AddOwnMetrics]


def test_segment_that_ended_before_it_was_canceled_is_dropped() -> None:
    work = loaded()
    work.handle(began((0, 8), kind=STRETCH))
    work.handle(began((0, 3), ballot=1))
    assert kinds(work.handle(trained())) == [Compute]
    assert work.region_of(A) is None


def test_segment_that_never_reached_the_worker_is_neither_requested_nor_canceled() -> None:
    work = loaded()
    work.handle(began((0, 3)))
    assert TrainSegment not in kinds(work.handle(began((0, 8), ballot=1, kind=STRETCH)))
    assert CancelComputation not in kinds(work.handle(began((0, 3), ballot=2)))
    assert kinds(work.handle(computed(3))) == [Compute]


def test_non_finite_round_is_reported_and_has_no_result() -> None:
    work = loaded()
    work.handle(began((0, 8), kind=STRETCH))
    told = SegmentTrained(0, Tally(0, math.nan, 0), NO_CONTENT, 10, 0)
    assert only(work.handle(told), ev.SegmentEnded).report == told
    assert work.region_of(NO_CONTENT) is None


def test_regions_are_freed_when_the_worker_dies_during_a_segment() -> None:
    work = JobExecutor(SPEC.id, ME.node, restarts_max=20)
    work.handle(ev.Opened(SPEC, REGIONS))
    work.handle(ev.Loaded(FIRST_STATE))
    for number in range(20):  # leaked regions would exhaust the ring
        assert TrainSegment in kinds(work.handle(began((0, 8), ballot=2 * number, kind=STRETCH)))
        work.handle(began((0, 3), ballot=2 * number + 1))
        work.handle(ev.WorkerExited("killed"))
        work.handle(ev.Opened(SPEC, REGIONS))


def test_segment_that_follows_a_canceled_one_keeps_its_region() -> None:
    work = loaded()
    work.handle(began((0, 8), kind=STRETCH))
    work.handle(began((0, 8), ballot=1, kind=STRETCH))
    second = only(work.handle(called_off()), TrainSegment)
    effects = work.handle(began((0, 3), ballot=2))
    assert CancelComputation in kinds(effects)
    assert only(effects, ev.JoinAttempt).region != second.result
    assert kinds(work.handle(trained())) == [Compute]
