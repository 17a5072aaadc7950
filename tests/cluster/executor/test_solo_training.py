"""The job executor in single-node mode."""

import math

import msgspec
import pytest

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.job_executor import JobExecutor
from greedw_p2p.cluster.executor.reports import Applied, SegmentTrained, SnapshotSaved
from greedw_p2p.cluster.executor.requests import (
    Adopt,
    CancelComputation,
    Compute,
    SaveSnapshot,
    TrainSegment,
)
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import ApplyResult, CommitResult, FetchResult
from greedw_p2p.cluster.node.events import ResultFetched, StateApplied, WorkerFailed
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.ids import NO_CONTENT, ContentDigest, EntryIndex, StateDigest
from greedw_p2p.reduction.parts import MetricSums
from tests.support.specs import changed_spec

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
    commit,
    computed,
    entry,
    finish_round,
    kinds,
    loaded,
    only,
    opened,
    with_snapshot,
)

SEGMENT = EntryKind.SEGMENT
OTHER_RESULT = ContentDigest(b"result of others")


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
    state = StateDigest(digest)
    assert commit(executor, apply_state(1, digest)) == [Adopt(state), StateApplied(entry(1), state)]
    return request


def test_committed_segment_is_adopted_as_a_snapshot_and_uses_no_region() -> None:
    executor = with_snapshot()
    assert train(executor).previous_ticket == 0
    assert executor.region_of(A) is None
    assert executor.snapshots_in_use == {executor.state} == {StateDigest(A)}


def test_state_is_saved_once_before_segments_overwrite_it() -> None:
    executor = loaded()
    effects = executor.handle(attempt_started((0, 8), round_number=4, kind=SEGMENT))
    assert kinds(effects) == [SaveSnapshot, TrainSegment]
    assert effects[0] == SaveSnapshot(4)
    assert executor.handle(ev.SnapshotWanted()) == []
    assert SaveSnapshot not in kinds(
        executor.handle(attempt_started((0, 8), ballot=1, kind=SEGMENT))
    )


def test_state_after_a_pending_round_is_saved_before_a_segment() -> None:
    executor = with_snapshot()
    finish_round(executor)
    commit(executor, apply(1, A))
    effects = executor.handle(attempt_started((0, 8), index=2, round_number=1, kind=SEGMENT))
    assert kinds(effects) == [SaveSnapshot, TrainSegment]
    executor.handle(Applied(entry(1), AFTER))
    executor.handle(SnapshotSaved(AFTER))
    assert executor.snapshots_in_use == {AFTER}


def test_job_fails_on_a_node_that_cannot_save_its_state_before_a_segment() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    effects = executor.handle(SnapshotSaved(FIRST_STATE, "the disk is full"))
    assert only(effects, WorkerFailed).reason.endswith("the disk is full")


def test_follower_holds_the_accepted_segment_and_commits_it_without_a_worker() -> None:
    executor = with_snapshot()
    for number in range(5):
        digest = ContentDigest(bytes([number]) * 16) if number else A
        request = FetchResult(EntryIndex(1), digest, OTHER.node, is_state=True)
        assert executor.handle(request) == [ev.FetchInto(request, None)]
        executor.handle(ResultFetched(EntryIndex(1), digest))
        executor.handle(apply_state(1, A))
    assert len(executor.snapshots_in_use) == 4
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(CommitResult(entry(1))) == [StateApplied(entry(1), StateDigest(A))]
    assert executor.snapshots_in_use == {StateDigest(A)}
    assert Adopt(StateDigest(A)) in executor.handle(opened())


def test_next_segment_continues_the_previous_one_unless_another_result_was_applied() -> None:
    executor = with_snapshot()
    first = train(executor)
    second = only(
        executor.handle(attempt_started((8, 8), index=2, round_number=5, kind=SEGMENT)),
        TrainSegment,
    )
    assert second.previous_ticket == first.ticket
    executor.handle(trained(B))
    executor.handle(FetchResult(EntryIndex(2), OTHER_RESULT, OTHER.node))
    executor.handle(ResultFetched(EntryIndex(2), OTHER_RESULT))
    executor.handle(apply(2, OTHER_RESULT, 5))
    assert CancelComputation in kinds(
        executor.handle(CommitResult(entry(2)))
    )  # worker trained ahead
    executor.handle(Applied(entry(2), AFTER))
    third = only(
        executor.handle(attempt_started((8, 8), index=3, round_number=6, kind=SEGMENT)),
        TrainSegment,
    )
    assert third.previous_ticket == 0


def test_obsolete_segment_is_canceled_and_the_next_share_waits_for_its_reply() -> None:
    executor = with_snapshot()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    effects = executor.handle(attempt_started((0, 3), ballot=1))
    assert CancelComputation in kinds(effects)
    assert Compute not in kinds(effects)  # the worker has one computation at a time
    assert kinds(executor.handle(canceled())) == [Compute]
    assert kinds(executor.handle(computed(3))) == [ev.AddOwnMetrics]


def test_segment_that_ended_before_it_was_canceled_is_dropped() -> None:
    executor = with_snapshot()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    executor.handle(attempt_started((0, 3), ballot=1))
    assert kinds(executor.handle(trained())) == [Compute]
    assert executor.snapshots_in_use == {FIRST_STATE}


def test_segment_that_never_reached_the_worker_is_neither_requested_nor_canceled() -> None:
    executor = with_snapshot()
    executor.handle(attempt_started((0, 3)))
    assert TrainSegment not in kinds(
        executor.handle(attempt_started((0, 8), ballot=1, kind=SEGMENT))
    )
    assert CancelComputation not in kinds(executor.handle(attempt_started((0, 3), ballot=2)))
    assert kinds(executor.handle(computed(3))) == [Compute]


def test_non_finite_round_is_reported_and_has_no_result() -> None:
    executor = with_snapshot()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    report = SegmentTrained(0, MetricSums(0, math.nan, 0), NO_CONTENT, 10, 0)
    assert only(executor.handle(report), ev.SegmentEnded).report == report
    assert executor.snapshots_in_use == {FIRST_STATE}


def test_regions_are_freed_when_the_worker_dies_during_a_segment() -> None:
    executor = JobExecutor(SPEC.id, ME.node, restarts_max=20)
    executor.handle(opened())
    executor.handle(ev.StateReceived(FIRST_STATE))
    for number in range(20):  # leaked regions would exhaust the ring
        assert TrainSegment in kinds(
            executor.handle(attempt_started((0, 8), ballot=2 * number, kind=SEGMENT))
        )
        executor.handle(attempt_started((0, 3), ballot=2 * number + 1))
        executor.handle(ev.WorkerExited("killed"))
        executor.handle(opened())


def test_segment_that_follows_a_canceled_one_can_be_canceled_too() -> None:
    executor = with_snapshot()
    executor.handle(attempt_started((0, 8), kind=SEGMENT))
    executor.handle(attempt_started((0, 8), ballot=1, kind=SEGMENT))
    assert kinds(executor.handle(canceled())) == [TrainSegment]
    effects = executor.handle(attempt_started((0, 3), ballot=2))
    assert CancelComputation in kinds(effects)
    assert kinds(executor.handle(trained())) == [Compute]


@pytest.mark.parametrize("is_applied", [True, False])
def test_segment_of_a_large_job_releases_round_results_unless_one_is_being_applied(
    is_applied: bool,
) -> None:
    executor = loaded()
    finish_round(executor, B)
    region = executor.region_of(B)
    commit(executor, apply(1, B))
    if is_applied:
        executor.handle(Applied(entry(1), AFTER))
    executor.handle(FetchResult(EntryIndex(2), A, OTHER.node, is_state=True))
    executor.handle(ResultFetched(EntryIndex(2), A))
    large = changed_spec(SPEC, kind=PROGRAM, payload_bytes=100_000_000)
    effects = commit(executor, msgspec.structs.replace(apply_state(2, A), spec=large))
    assert (ev.ReleaseResults((region,)) in effects) is is_applied
    assert executor.region_of(B) == (None if is_applied else region)
