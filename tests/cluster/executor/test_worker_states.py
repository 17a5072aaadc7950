"""The job executor when its worker dies, stalls or recovers."""

import pytest

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.job_executor import RESTARTS_MAX, JobExecutor, WorkerState
from greedw_p2p.cluster.executor.reports import Applied, SnapshotSaved, Stage, StageReached
from greedw_p2p.cluster.executor.requests import Adopt, Apply, Compute
from greedw_p2p.cluster.node.effects import LoadJob
from greedw_p2p.cluster.node.events import (
    JobLoaded,
    StateApplied,
    StateLost,
    WorkerFailed,
    WorkerLost,
)
from greedw_p2p.ids import NO_STATE

from .conftest import (
    AFTER,
    FIRST_STATE,
    LATER,
    ME,
    OTHER,
    SECOND_US,
    SPEC,
    A,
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
    opened,
    with_snapshot,
)


def test_lost_worker_is_replaced_and_its_incomplete_share_is_reported_lost() -> None:
    executor = with_snapshot()
    executor.handle(attempt_started((0, 8)))
    effects = executor.handle(ev.WorkerExited("it died"))
    assert kinds(effects) == [WorkerLost, ev.OwnShareLost, ev.StartWorker]
    assert kinds(executor.handle(attempt_started((0, 8), ballot=1))) == [
        ev.JoinAttempt,
        ev.OwnShareLost,
    ]
    assert executor.handle(opened()) == [Adopt(FIRST_STATE), JobLoaded(SPEC, FIRST_STATE)]
    assert Compute in kinds(executor.handle(attempt_started((0, 8), ballot=2)))


def test_complete_share_is_reused_while_there_is_no_worker() -> None:
    executor = with_snapshot()
    executor.handle(attempt_started((0, 8)))
    executor.handle(computed())
    assert kinds(executor.handle(ev.WorkerExited("it died"))) == [WorkerLost, ev.StartWorker]
    again = executor.handle(attempt_started((0, 8), ballot=1))
    assert kinds(again) == [ev.JoinAttempt, ev.AddOwnMetrics]


def test_state_without_a_snapshot_is_lost_until_another_is_received() -> None:
    executor = loaded()
    effects = executor.handle(ev.WorkerExited("it died"))
    assert kinds(effects) == [StateLost, WorkerLost, ev.StartWorker]
    assert executor.handle(opened()) == [JobLoaded(SPEC, NO_STATE)]
    effects = executor.handle(attempt_started((0, 8)))
    assert kinds(effects) == [StateLost, ev.JoinAttempt, ev.OwnShareLost]
    executor.handle(finished(A))
    assert kinds(commit(executor, apply(1, A))) == [StateLost]
    assert executor.handle(ev.StateReceived(LATER)) == [Adopt(LATER)]
    assert Compute in kinds(executor.handle(attempt_started((0, 8), index=3)))


def test_job_without_state_loses_nothing() -> None:
    executor = JobExecutor(SPEC.id, ME.node)
    executor.handle(opened())
    executor.handle(ev.Loaded(NO_STATE))
    assert kinds(executor.handle(ev.WorkerExited("it died"))) == [WorkerLost, ev.StartWorker]
    assert executor.handle(opened()) == [JobLoaded(SPEC, NO_STATE)]
    assert Compute in kinds(executor.handle(attempt_started((0, 8))))


@pytest.mark.parametrize("commits_first", [True, False])
def test_next_worker_applies_the_committed_result_to_the_snapshot_before_it_is_reported_loaded(
    commits_first: bool,
) -> None:
    executor = with_snapshot()
    finish_round(executor)
    if commits_first:
        commit(executor, apply(1, A))
    assert StateLost not in kinds(executor.handle(ev.WorkerExited("it died")))
    if not commits_first:
        assert commit(executor, apply(1, A)) == []
    assert kinds(executor.handle(opened())) == [Adopt, Apply]
    assert executor.worker is WorkerState.BEHIND
    assert executor.handle(LoadJob(SPEC, FIRST_STATE, OTHER.node)) == []
    effects = executor.handle(Applied(entry(1), AFTER))
    assert effects == [StateApplied(entry(1), AFTER), JobLoaded(SPEC, AFTER)]


def test_failed_worker_leaves_the_state_that_it_saved_until_the_next_round_commits() -> None:
    executor = loaded()
    finish_round(executor)
    exited = ev.WorkerExited("ValueError", is_permanent=True, saved=FIRST_STATE)
    assert kinds(executor.handle(exited)) == [WorkerFailed]
    assert executor.snapshots_in_use == {FIRST_STATE}
    assert executor.region_of(A) is not None
    assert kinds(commit(executor, apply(1, A))) == [StateLost]


def test_state_is_lost_if_the_worker_fails_before_it_has_applied_the_committed_result() -> None:
    executor = with_snapshot()
    finish_round(executor)
    commit(executor, apply(1, A))
    effects = executor.handle(ev.WorkerExited("ValueError", is_permanent=True))
    assert kinds(effects) == [StateLost, WorkerFailed]


def test_restarts_after_a_lost_device_are_not_limited() -> None:
    executor = loaded()
    for _ in range(3 * RESTARTS_MAX):
        exited = ev.WorkerExited("assertion", is_device_lost=True, saved=FIRST_STATE)
        assert kinds(executor.handle(exited)) == [WorkerLost, ev.StartWorker]
        assert Adopt(FIRST_STATE) in executor.handle(opened())
    assert ev.StartWorker() in executor.handle(ev.WorkerExited("it died"))


def test_worker_exit_before_the_job_is_opened_is_left_to_the_caller() -> None:
    assert JobExecutor(SPEC.id, ME.node).handle(ev.WorkerExited("it died")) == []


def test_state_that_arrives_without_a_worker_is_adopted_by_the_next_one() -> None:
    executor = loaded()
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(ev.StateReceived(AFTER)) == []
    assert executor.handle(opened()) == [Adopt(AFTER), JobLoaded(SPEC, AFTER)]


def test_worker_restarts_are_limited_and_never_follow_an_exception() -> None:
    executor = loaded()
    for _ in range(RESTARTS_MAX):
        assert ev.StartWorker() in executor.handle(ev.WorkerExited("it died"))
        executor.handle(opened())
    failed = only(executor.handle(ev.WorkerExited("it died")), WorkerFailed)
    assert failed.reason == "it died\nthe worker has already been restarted 3 times"
    assert executor.worker is WorkerState.FAILED
    raised = with_snapshot().handle(ev.WorkerExited("ValueError", is_permanent=True))
    assert raised == [WorkerFailed(SPEC.id, "ValueError")]


def test_failing_restart_is_retried_a_few_times_and_reported_once() -> None:
    executor = with_snapshot()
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
        "the worker process has not responded for 3 s; it will be restarted after 30 s"
    )
    while not (effects := executor.handle(ev.TimePassed(SECOND_US))):
        assert executor.worker is WorkerState.SILENT
    assert effects == [ev.EndWorker("it did not respond for 31 s; the limit is 30 s")]


def test_recovered_worker_is_reported_loaded_once_the_committed_state_is_complete() -> None:
    executor = loaded()
    finish_round(executor)
    commit(executor, apply(1, A))
    for _ in range(3):
        executor.handle(ev.TimePassed(SECOND_US))
    assert executor.worker is WorkerState.SILENT
    assert executor.handle(StageReached(Stage.READY)) == []
    assert kinds(executor.handle(Applied(entry(1), AFTER))) == [StateApplied, JobLoaded]


def test_slow_optimizer_step_is_not_killed_and_later_not_taken_for_a_stall() -> None:
    executor, reports = loaded(), list[type]()
    finish_round(executor)
    for number in (1, 2):
        commit(executor, apply(number, A))
        reports += [k for _ in range(40) for k in kinds(executor.handle(ev.TimePassed(SECOND_US)))]
        executor.handle(Applied(entry(number), AFTER))
        assert reports == [WorkerLost]


def test_late_reports_about_a_snapshot_are_not_taken_for_a_stall() -> None:
    executor = loaded()
    finish_round(executor)
    executor.handle(ev.SnapshotWanted())
    executor.handle(attempt_started((0, 8), index=2, round_number=1))
    for report in (SnapshotSaved(FIRST_STATE), computed()):
        for _ in range(10):
            executor.handle(StageReached(Stage.LOADING))
            assert not any(executor.handle(ev.TimePassed(SECOND_US)) for _ in range(5))
        executor.handle(report)


def test_repeated_load_is_acknowledged_only_while_a_worker_has_the_job() -> None:
    executor = loaded()
    again = LoadJob(SPEC, FIRST_STATE, OTHER.node)
    assert executor.handle(again) == [JobLoaded(SPEC, FIRST_STATE)]
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(again) == []
