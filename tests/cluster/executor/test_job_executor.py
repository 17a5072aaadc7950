"""The job executor's state machine, event by event."""

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.reports import Applied
from greedw_p2p.cluster.executor.requests import (
    Apply,
    Compute,
    Evaluate,
)
from greedw_p2p.cluster.log.entry import EntryKind
from greedw_p2p.cluster.node.effects import CommitResult, FetchResult
from greedw_p2p.cluster.node.events import (
    ResultFetched,
    ResultNotFetched,
    WorkerFailed,
)
from greedw_p2p.ids import ContentDigest, EntryIndex
from greedw_p2p.plan.view import Speed
from greedw_p2p.reduction.parts import UnitRun

from .conftest import (
    AFTER,
    LATER,
    ME,
    OTHER,
    A,
    B,
    apply,
    attempt_started,
    commit,
    computed,
    entry,
    finish_round,
    finished,
    kinds,
    loaded,
    only,
    ready,
)

# -- shares ---------------------------------------------------------------------------------------


def test_share_is_computed_forwarded_by_bucket_and_reported_when_complete() -> None:
    executor = loaded()
    effects = executor.handle(attempt_started((0, 3), (5, 1)))
    runs = UnitRun(0, 3), UnitRun(5, 1)
    assert only(effects, Compute).ranges == runs
    assert kinds(effects) == [Compute, ev.JoinAttempt]
    assert executor.handle(ready(0)) == [ev.OwnBucketReady(0)]
    reported = only(executor.handle(computed(4)), ev.AddOwnMetrics)
    assert reported.runs == runs
    assert reported.metrics.metric_sums.samples == 4
    assert reported.metrics.is_representative


def test_next_attempt_reuses_a_computed_share_and_adds_the_missing_samples() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    executor.handle(ready(0))
    executor.handle(computed(3))
    again = executor.handle(attempt_started((0, 1), (1, 2), ballot=1))
    assert kinds(again) == [ev.JoinAttempt, ev.OwnBucketReady, ev.AddOwnMetrics]
    more = only(executor.handle(attempt_started((0, 5), ballot=2)), Compute)
    assert (more.ranges, more.extends) == ((UnitRun(3, 2),), True)
    assert executor.handle(ready(0)) == [ev.OwnBucketReady(0)]
    assert only(executor.handle(computed(2)), ev.AddOwnMetrics).metrics.metric_sums.samples == 5


def test_buckets_of_a_share_that_is_being_extended_are_not_final() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    executor.handle(attempt_started((0, 5), ballot=1))
    assert executor.handle(ready(0)) == []
    assert kinds(executor.handle(computed(3))) == [Compute]
    assert executor.handle(ready(0)) == [ev.OwnBucketReady(0)]


def test_share_is_recomputed_if_it_drops_samples_or_belongs_to_another_round() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    executor.handle(computed(3))
    assert not only(executor.handle(attempt_started((1, 3), ballot=1)), Compute).extends
    executor.handle(computed(3))
    assert not only(
        executor.handle(attempt_started((1, 3), index=2, round_number=1)), Compute
    ).extends


def test_replies_for_an_abandoned_share_are_not_attributed_to_the_next() -> None:
    """Two lineages may have an attempt at the same entry with the same ballot."""
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    executor.handle(attempt_started((4, 3)))
    assert executor.handle(ready(0)) == []
    assert only(executor.handle(computed(3)), Compute).ranges == (UnitRun(4, 3),)
    assert executor.handle(ready(0)) == [ev.OwnBucketReady(0)]
    assert kinds(executor.handle(computed(3))) == [ev.AddOwnMetrics]


def test_slow_host_skips_the_shares_of_attempts_that_it_missed() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    for ballot in range(1, 5):
        assert Compute not in kinds(
            executor.handle(attempt_started((10 * ballot, 3), ballot=ballot))
        )
    assert only(executor.handle(computed(3)), Compute).ranges == (UnitRun(40, 3),)


def test_share_not_started_before_its_round_commits_is_not_computed() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    executor.handle(attempt_started((4, 3), ballot=1))
    executor.handle(finished(A, ballot=1))
    assert executor.handle(apply(1, A)) == []
    assert kinds(executor.handle(CommitResult(entry(1)))) == [Apply]
    assert executor.handle(computed(3)) == []


def test_evaluation_uses_no_result_region_and_is_not_treated_as_a_round() -> None:
    executor = loaded()
    finish_round(executor)
    effects = executor.handle(attempt_started((0, 8), index=2, kind=EntryKind.EVALUATION))
    assert only(effects, Evaluate).ranges == (UnitRun(0, 8),)
    assert executor.region_of(A) is not None


def test_stealable_share_is_reported_with_its_final_runs() -> None:
    executor = loaded()
    speeds = tuple(Speed(member.node, 10_000_000, 0, 0, 0) for member in (ME, OTHER))
    effects = executor.handle(attempt_started((0, 8), speeds=speeds))
    blocks = only(effects, Compute).blocks
    assert blocks is not None
    assert only(effects, ev.OfferShare).ticket == blocks.ticket
    assert kinds(effects).index(ev.OfferShare) < kinds(effects).index(Compute)
    assert executor.handle(computed(9)) == [ev.CloseShare()]
    runs = UnitRun(0, 7), UnitRun(12, 2)
    reported = only(executor.handle(ev.ShareClosed(runs)), ev.AddOwnMetrics)
    assert reported.runs == runs
    assert not reported.metrics.is_representative


# -- results --------------------------------------------------------------------------------------


def test_accepted_result_is_not_overwritten_until_it_is_applied() -> None:
    executor = loaded()
    finish_round(executor)
    region = executor.region_of(A)
    executor.handle(apply(1, A))
    for ballot in range(1, 9):
        effects = executor.handle(attempt_started((0, 8), ballot=ballot))
        assert only(effects, ev.JoinAttempt).region != region
        executor.handle(finished(ContentDigest(bytes([ballot]) * 16), ballot=ballot))
    assert only(executor.handle(CommitResult(entry(1))), Apply).result == region
    for ballot in range(9, 19):  # committed, but not yet applied
        effects = executor.handle(attempt_started((0, 8), index=2, ballot=ballot))
        assert only(effects, ev.JoinAttempt).region != region


def test_results_are_fetched_one_at_a_time_into_a_separate_region() -> None:
    executor = loaded()
    running = only(executor.handle(attempt_started((0, 8))), ev.JoinAttempt).region
    first, second = (FetchResult(EntryIndex(1), digest, OTHER.node) for digest in (A, B))
    assert only(executor.handle(first), ev.FetchInto).region != running
    assert only(executor.handle(second), ev.FetchInto).region != running
    assert executor.handle(ResultFetched(EntryIndex(1), A)) == [], "the fetch was abandoned"
    reported = ResultFetched(EntryIndex(1), B)
    assert executor.handle(reported) == [reported]
    assert executor.region_of(A) is None
    assert executor.handle(second) == [reported], "the result is already in memory"
    missing = ResultNotFetched(EntryIndex(1), A, OTHER.node, "gone")
    executor.handle(first)
    assert executor.handle(missing) == [missing]


def test_steady_rounds_of_a_large_job_use_two_regions() -> None:
    executor, used = loaded(), set[int]()
    for number in range(1, 9):
        digest = ContentDigest(bytes([number]) * 16)
        effects = executor.handle(attempt_started((0, 8), index=number, round_number=number))
        used.add(only(effects, ev.JoinAttempt).region)
        executor.handle(computed())
        executor.handle(finished(digest, index=number))
        commit(executor, apply(number, digest, number))
        executor.handle(Applied(entry(number), AFTER))
    assert len(used) == 2


def test_result_that_is_not_in_memory_is_never_applied() -> None:
    failed = only(loaded().handle(apply(1, A)), WorkerFailed)
    assert "the accepted result is not in the job's memory" in failed.reason


def test_result_already_in_memory_is_applied_from_its_first_region() -> None:
    """The region of the second copy may be overwritten while the worker still reads it."""
    executor = loaded()
    finish_round(executor)
    first = executor.region_of(A)
    executor.handle(apply(1, A))
    executor.handle(ev.StateReceived(LATER))  # the round is repeated from another state
    assert only(executor.handle(attempt_started((0, 8), ballot=1)), ev.JoinAttempt).region != first
    executor.handle(computed())
    executor.handle(finished(A, ballot=1))
    assert only(commit(executor, apply(2, A)), Apply).result == first
