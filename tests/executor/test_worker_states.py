"""The job executor when its worker dies, stalls or recovers."""

import pytest

from greedw_p2p.executor import events as ev
from greedw_p2p.executor.job_executor import RESTARTS_MAX, JobExecutor, WorkerState
from greedw_p2p.executor.requests import (
    Adopt,
    Applied,
    Apply,
    Compute,
    DigestState,
    Flip,
    Stage,
    StageReached,
    StateDigested,
)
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
    began,
    computed,
    entry,
    finish_round,
    kinds,
    loaded,
    only,
    opened,
)


def test_lost_worker_is_replaced_and_its_incomplete_share_is_reported_lost() -> None:
    work = loaded()
    work.handle(began((0, 8)))
    effects = work.handle(ev.WorkerExited("it died"))
    assert kinds(effects) == [WorkerLost, ev.OwnShareLost, ev.StartWorker]
    assert kinds(work.handle(began((0, 8), ballot=1))) == [ev.JoinAttempt, ev.OwnShareLost]
    assert work.handle(opened()) == [JobLoaded(SPEC, FIRST_STATE)]
    assert Compute in kinds(work.handle(began((0, 8), ballot=2)))


def test_complete_share_is_reused_while_there_is_no_worker() -> None:
    work = loaded()
    work.handle(began((0, 8)))
    work.handle(computed())
    assert kinds(work.handle(ev.WorkerExited("it died"))) == [WorkerLost, ev.StartWorker]
    again = work.handle(began((0, 8), ballot=1))
    assert kinds(again) == [ev.JoinAttempt, ev.AddOwnMetrics]


def test_accepted_result_is_applied_by_the_next_worker() -> None:
    work = loaded()
    finish_round(work)
    asked = work.handle(apply(1, A))
    work.handle(ev.WorkerExited("it died"))
    assert work.handle(opened()) == [*asked, JobLoaded(SPEC, FIRST_STATE)]


def test_next_worker_is_reported_loaded_once_the_committed_state_is_complete() -> None:
    work = loaded()
    finish_round(work)
    asked = work.handle(apply(1, A))
    work.handle(FlipState(entry(1)))
    work.handle(ev.WorkerExited("it died"))
    assert work.handle(opened()) == [*asked, Flip(entry(1))]
    assert work.worker is WorkerState.BEHIND
    assert work.handle(LoadJob(SPEC, FIRST_STATE, OTHER.node)) == []
    told = work.handle(Applied(entry(1), AFTER))
    assert told == [StateApplied(entry(1), AFTER), JobLoaded(SPEC, AFTER)]


@pytest.mark.parametrize("has_new_worker", [True, False])
def test_complete_state_commits_without_a_worker_and_the_next_round_builds_on_it(
    has_new_worker: bool,
) -> None:
    """The peers continue, so the next round's result must be applied to this state."""
    work = loaded()
    finish_round(work)
    work.handle(apply(1, A))
    work.handle(Applied(entry(1), AFTER))
    work.handle(ev.WorkerExited("it died"))
    if has_new_worker:
        work.handle(opened())
        assert work.handle(FlipState(entry(1))) == [Adopt()]
    else:
        assert work.handle(FlipState(entry(1))) == []
    assert (work.copy, work.state) == (1, AFTER)
    work.handle(FetchResult(EntryIndex(2), B, OTHER.node))
    work.handle(ResultFetched(EntryIndex(2), B))
    work.handle(apply(2, B, round_number=1))
    if not has_new_worker:
        # The new worker started loading the job before the commit.
        assert kinds(work.handle(opened(copy=0))) == [Adopt, Apply, JobLoaded]


def test_complete_state_commits_even_after_a_permanent_worker_failure() -> None:
    work = loaded()
    finish_round(work)
    work.handle(apply(1, A))
    work.handle(Applied(entry(1), AFTER))
    work.handle(ev.WorkerExited("ValueError", is_permanent=True))
    assert work.handle(FlipState(entry(1))) == []
    assert (work.copy, work.state) == (1, AFTER)
    assert work.region_of(A) is not None


def test_worker_exit_before_the_job_is_opened_is_left_to_the_caller() -> None:
    assert JobExecutor(SPEC.id, ME.node).handle(ev.WorkerExited("it died")) == []


def test_state_is_installed_even_if_the_worker_dies_during_the_install() -> None:
    work = loaded()
    work.handle(ev.StateReceived(AFTER))
    work.handle(StateDigested(FIRST_STATE))
    work.handle(ev.WorkerExited("it died"))
    assert work.handle(ev.CopyWritten(AFTER)) == []
    assert kinds(work.handle(opened())) == [DigestState, JobLoaded]
    assert work.handle(StateDigested(FIRST_STATE)) == [ev.WriteCopy(1, AFTER)]
    assert ev.Installed(AFTER) in work.handle(ev.CopyWritten(AFTER))


def test_worker_restarts_are_limited_and_never_follow_an_exception() -> None:
    work = loaded()
    for _ in range(RESTARTS_MAX):
        assert ev.StartWorker() in work.handle(ev.WorkerExited("it died"))
        work.handle(opened())
    failed = only(work.handle(ev.WorkerExited("it died")), WorkerFailed)
    assert failed.reason == "it died\nthe worker has already been restarted 3 times"
    assert work.worker is WorkerState.FAILED
    raised = loaded().handle(ev.WorkerExited("ValueError", is_permanent=True))
    assert raised == [WorkerFailed(SPEC.id, "ValueError")]


def test_failing_restart_is_retried_a_few_times_and_reported_once() -> None:
    work = loaded()
    assert kinds(work.handle(ev.WorkerExited("it died"))) == [WorkerLost, ev.StartWorker]
    for _ in range(RESTARTS_MAX - 1):
        assert work.handle(ev.WorkerExited("no memory")) == [ev.StartWorker()]
    assert work.handle(ev.WorkerExited("no memory")) == [WorkerFailed(SPEC.id, "no memory")]


def test_stalled_worker_is_reported_and_ended_after_the_hang_timeout() -> None:
    work = loaded()
    finish_round(work)
    work.handle(began((0, 8), index=2, round_number=1))
    effects: list[ev.Effect] = []
    while not effects:
        effects = work.handle(ev.TimePassed(SECOND_US))
    assert kinds(effects) == [WorkerLost, ev.OwnShareLost]
    assert only(effects, WorkerLost).reason == (
        "the worker of job job-1 has not responded for 3 s; it will be restarted after 30 s"
    )
    while not (effects := work.handle(ev.TimePassed(SECOND_US))):
        assert work.worker is WorkerState.SILENT
    assert effects == [ev.EndWorker("it did not respond for 31 s; the limit is 30 s")]


@pytest.mark.parametrize("is_committed", [True, False])
def test_recovered_worker_is_reported_loaded_once_the_committed_state_is_complete(
    is_committed: bool,
) -> None:
    work = loaded()
    finish_round(work)
    work.handle(apply(1, A))
    if is_committed:
        work.handle(FlipState(entry(1)))
    for _ in range(3):
        work.handle(ev.TimePassed(SECOND_US))
    assert work.worker is WorkerState.SILENT
    sign = work.handle(StageReached(Stage.READY))
    assert kinds(sign) == ([] if is_committed else [JobLoaded])
    told = work.handle(Applied(entry(1), AFTER))
    assert kinds(told) == ([StateApplied, JobLoaded] if is_committed else [StateApplied])


def test_repeated_load_is_acknowledged_only_while_a_worker_has_the_job() -> None:
    work = loaded()
    again = LoadJob(SPEC, FIRST_STATE, OTHER.node)
    assert work.handle(again) == [JobLoaded(SPEC, FIRST_STATE)]
    work.handle(ev.WorkerExited("it died"))
    assert work.handle(again) == []
