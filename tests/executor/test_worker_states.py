"""The job executor when its worker dies, stalls or recovers."""

import pytest

from greedw_p2p.executor import events as ev
from greedw_p2p.executor.job_executor import RESTARTS_MAX, JobExecutor, WorkerState
from greedw_p2p.executor.reports import Applied, Stage, StageReached, StateDigested
from greedw_p2p.executor.requests import Adopt, Apply, Compute, DigestState, Flip
from greedw_p2p.ids import EntryIndex
from greedw_p2p.node.effects import FetchResult, FlipState, LoadJob
from greedw_p2p.node.events import (
    JobLoaded,
    ResultFetched,
    StateApplied,
    WorkerFailed,
    WorkerLost,
)

from .conftest import (
    AFTER,
    FIRST_STATE,
    ME,
    OTHER,
    SECOND_US,
    SPEC,
    A,
    B,
    apply,
    attempt_started,
    computed,
    entry,
    finish_round,
    kinds,
    loaded,
    only,
    opened,
)


def test_lost_worker_is_replaced_and_its_incomplete_share_is_reported_lost() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 8)))
    effects = executor.handle(ev.WorkerExited("it died"))
    assert kinds(effects) == [WorkerLost, ev.OwnShareLost, ev.StartWorker]
    assert kinds(executor.handle(attempt_started((0, 8), ballot=1))) == [
        ev.JoinAttempt,
        ev.OwnShareLost,
    ]
    assert executor.handle(opened()) == [JobLoaded(SPEC, FIRST_STATE)]
    assert Compute in kinds(executor.handle(attempt_started((0, 8), ballot=2)))


def test_complete_share_is_reused_while_there_is_no_worker() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 8)))
    executor.handle(computed())
    assert kinds(executor.handle(ev.WorkerExited("it died"))) == [WorkerLost, ev.StartWorker]
    again = executor.handle(attempt_started((0, 8), ballot=1))
    assert kinds(again) == [ev.JoinAttempt, ev.AddOwnMetrics]


def test_accepted_result_is_applied_by_the_next_worker() -> None:
    executor = loaded()
    finish_round(executor)
    requests = executor.handle(apply(1, A))
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(opened()) == [*requests, JobLoaded(SPEC, FIRST_STATE)]


def test_next_worker_is_reported_loaded_once_the_committed_state_is_complete() -> None:
    executor = loaded()
    finish_round(executor)
    requests = executor.handle(apply(1, A))
    executor.handle(FlipState(entry(1)))
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(opened()) == [*requests, Flip(entry(1))]
    assert executor.worker is WorkerState.BEHIND
    assert executor.handle(LoadJob(SPEC, FIRST_STATE, OTHER.node)) == []
    effects = executor.handle(Applied(entry(1), AFTER))
    assert effects == [StateApplied(entry(1), AFTER), JobLoaded(SPEC, AFTER)]


@pytest.mark.parametrize("has_new_worker", [True, False])
def test_complete_state_commits_without_a_worker_and_the_next_round_builds_on_it(
    has_new_worker: bool,
) -> None:
    """The peers continue, so the next round's result must be applied to this state."""
    executor = loaded()
    finish_round(executor)
    executor.handle(apply(1, A))
    executor.handle(Applied(entry(1), AFTER))
    executor.handle(ev.WorkerExited("it died"))
    if has_new_worker:
        executor.handle(opened())
        assert executor.handle(FlipState(entry(1))) == [Adopt()]
    else:
        assert executor.handle(FlipState(entry(1))) == []
    assert (executor.copy, executor.state) == (1, AFTER)
    executor.handle(FetchResult(EntryIndex(2), B, OTHER.node))
    executor.handle(ResultFetched(EntryIndex(2), B))
    executor.handle(apply(2, B, round_number=1))
    if not has_new_worker:
        # The new worker started loading the job before the commit.
        assert kinds(executor.handle(opened(copy=0))) == [Adopt, Apply, JobLoaded]


def test_complete_state_commits_even_after_a_permanent_worker_failure() -> None:
    executor = loaded()
    finish_round(executor)
    executor.handle(apply(1, A))
    executor.handle(Applied(entry(1), AFTER))
    executor.handle(ev.WorkerExited("ValueError", is_permanent=True))
    assert executor.handle(FlipState(entry(1))) == []
    assert (executor.copy, executor.state) == (1, AFTER)
    assert executor.region_of(A) is not None


def test_worker_exit_before_the_job_is_opened_is_left_to_the_caller() -> None:
    assert JobExecutor(SPEC.id, ME.node).handle(ev.WorkerExited("it died")) == []


def test_state_is_installed_even_if_the_worker_dies_during_the_install() -> None:
    executor = loaded()
    executor.handle(ev.StateReceived(AFTER))
    executor.handle(StateDigested(FIRST_STATE))
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(ev.CopyWritten(AFTER)) == []
    assert kinds(executor.handle(opened())) == [DigestState, JobLoaded]
    assert executor.handle(StateDigested(FIRST_STATE)) == [ev.WriteCopy(1, AFTER)]
    assert ev.Installed(AFTER) in executor.handle(ev.CopyWritten(AFTER))


def test_worker_restarts_are_limited_and_never_follow_an_exception() -> None:
    executor = loaded()
    for _ in range(RESTARTS_MAX):
        assert ev.StartWorker() in executor.handle(ev.WorkerExited("it died"))
        executor.handle(opened())
    failed = only(executor.handle(ev.WorkerExited("it died")), WorkerFailed)
    assert failed.reason == "it died\nthe worker has already been restarted 3 times"
    assert executor.worker is WorkerState.FAILED
    raised = loaded().handle(ev.WorkerExited("ValueError", is_permanent=True))
    assert raised == [WorkerFailed(SPEC.id, "ValueError")]


def test_failing_restart_is_retried_a_few_times_and_reported_once() -> None:
    executor = loaded()
    assert kinds(executor.handle(ev.WorkerExited("it died"))) == [WorkerLost, ev.StartWorker]
    for _ in range(RESTARTS_MAX - 1):
        assert executor.handle(ev.WorkerExited("no memory")) == [ev.StartWorker()]
    assert executor.handle(ev.WorkerExited("no memory")) == [WorkerFailed(SPEC.id, "no memory")]


def test_stalled_worker_is_reported_and_ended_after_the_hang_timeout() -> None:
    executor = loaded()
    finish_round(executor)
    executor.handle(attempt_started((0, 8), index=2, round_number=1))
    effects: list[ev.Effect] = []
    while not effects:
        effects = executor.handle(ev.TimePassed(SECOND_US))
    assert kinds(effects) == [WorkerLost, ev.OwnShareLost]
    assert only(effects, WorkerLost).reason == (
        "the worker of job job-1 has not responded for 3 s; it will be restarted after 30 s"
    )
    while not (effects := executor.handle(ev.TimePassed(SECOND_US))):
        assert executor.worker is WorkerState.SILENT
    assert effects == [ev.EndWorker("it did not respond for 31 s; the limit is 30 s")]


@pytest.mark.parametrize("is_committed", [True, False])
def test_recovered_worker_is_reported_loaded_once_the_committed_state_is_complete(
    is_committed: bool,
) -> None:
    executor = loaded()
    finish_round(executor)
    executor.handle(apply(1, A))
    if is_committed:
        executor.handle(FlipState(entry(1)))
    for _ in range(3):
        executor.handle(ev.TimePassed(SECOND_US))
    assert executor.worker is WorkerState.SILENT
    sign = executor.handle(StageReached(Stage.READY))
    assert kinds(sign) == ([] if is_committed else [JobLoaded])
    effects = executor.handle(Applied(entry(1), AFTER))
    assert kinds(effects) == ([StateApplied, JobLoaded] if is_committed else [StateApplied])


def test_repeated_load_is_acknowledged_only_while_a_worker_has_the_job() -> None:
    executor = loaded()
    again = LoadJob(SPEC, FIRST_STATE, OTHER.node)
    assert executor.handle(again) == [JobLoaded(SPEC, FIRST_STATE)]
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(again) == []
