"""The committed state: commits, snapshots, state transfers and parameter repair."""

import msgspec

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.reports import Applied, SnapshotSaved
from greedw_p2p.cluster.executor.requests import Adopt, Apply, Compute, SaveSnapshot
from greedw_p2p.cluster.node.effects import ApplyResult, CommitResult
from greedw_p2p.cluster.node.events import JobLoaded, StateApplied
from greedw_p2p.reduction.parts import HeldOutLoss

from .conftest import (
    AFTER,
    FIRST_STATE,
    LATER,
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
    kinds,
    loaded,
    only,
    opened,
    with_snapshot,
)


def repaired() -> ApplyResult:
    return msgspec.structs.replace(apply(1, A), repair_from=OTHER.node)


def test_result_is_applied_only_after_the_commit_of_its_entry() -> None:
    executor = loaded()
    finish_round(executor)
    assert executor.handle(CommitResult(entry(1))) == []
    assert executor.handle(apply(1, A)) == []
    assert executor.handle(CommitResult(entry(2))) == []
    assert kinds(executor.handle(CommitResult(entry(1)))) == [Apply]
    assert executor.handle(CommitResult(entry(1))) == []
    assert executor.state == FIRST_STATE
    assert executor.handle(Applied(entry(1), AFTER)) == [StateApplied(entry(1), AFTER)]
    assert executor.state == AFTER


def test_evaluation_and_publication_reach_the_worker() -> None:
    executor, loss = loaded(), HeldOutLoss(3, 0.5)
    assert (
        only(executor.handle(attempt_started((0, 8), evaluation=loss)), Compute).evaluation == loss
    )
    finish_round(executor)
    request = msgspec.structs.replace(apply(1, A), evaluation=loss, publishes=True)
    applied = only(commit(executor, request), Apply)
    assert (applied.evaluation, applied.publishes) == (loss, True)


def test_received_state_takes_effect_immediately_and_supersedes_a_pending_result() -> None:
    executor = loaded()
    finish_round(executor)
    commit(executor, apply(1, A))
    assert executor.handle(ev.StateReceived(LATER)) == [Adopt(LATER)]
    assert executor.handle(Applied(entry(1), AFTER)) == []
    assert (executor.state, executor.snapshots_in_use) == (LATER, {LATER})


def test_snapshot_is_held_until_its_adoption_is_sent() -> None:
    executor = loaded()
    executor.handle(attempt_started((0, 3)))
    executor.handle(attempt_started((4, 3), ballot=1))
    assert executor.handle(ev.StateReceived(AFTER)) == []
    assert executor.handle(ev.StateReceived(LATER)) == []
    assert executor.snapshots_in_use == {AFTER, LATER}
    assert executor.handle(computed(3))[1:] == [Adopt(AFTER), Adopt(LATER)]
    assert executor.snapshots_in_use == {LATER}


def test_wanted_snapshot_is_saved_once_and_held_until_the_next_result_is_applied() -> None:
    executor = loaded()
    finish_round(executor)
    assert executor.handle(ev.SnapshotWanted()) == [SaveSnapshot(0)]
    assert executor.handle(ev.SnapshotWanted()) == []
    commit(executor, apply(1, A))
    assert executor.handle(SnapshotSaved(FIRST_STATE)) == [ev.SnapshotSettled(FIRST_STATE)]
    assert executor.snapshots_in_use == {FIRST_STATE}
    executor.handle(Applied(entry(1), AFTER))
    assert not executor.snapshots_in_use
    assert executor.handle(ev.SnapshotWanted()) == [SaveSnapshot(1)]


def test_wanted_snapshot_is_settled_with_an_error_if_there_will_be_none() -> None:
    executor = loaded()
    executor.handle(ev.SnapshotWanted())
    effects = executor.handle(SnapshotSaved(FIRST_STATE, "the disk is full"))
    assert effects == [ev.SnapshotSettled(FIRST_STATE, "the disk is full")]
    assert not executor.snapshots_in_use
    executor.handle(ev.SnapshotWanted())
    assert only(executor.handle(ev.WorkerExited("it died")), ev.SnapshotSettled).error
    assert only(executor.handle(ev.SnapshotWanted()), ev.SnapshotSettled).error


def test_result_and_later_requests_wait_for_the_reference_parameters() -> None:
    executor = loaded()
    finish_round(executor)
    assert commit(executor, repaired()) == [ev.FetchParameters(entry(1), OTHER.node)]
    assert Compute not in kinds(executor.handle(attempt_started((0, 5), index=2, round_number=1)))
    before = executor.progress
    for _ in range(40):  # the wait does not count as a worker stall
        assert executor.handle(ev.TimePassed(SECOND_US)) == []
    assert executor.progress > before
    assert executor.handle(ev.ParametersFetched(entry(2))) == []
    assert kinds(executor.handle(ev.ParametersFetched(entry(1)))) == [Apply, Compute]


def test_next_worker_also_waits_for_the_reference_parameters() -> None:
    executor = with_snapshot()
    finish_round(executor)
    commit(executor, repaired())
    executor.handle(ev.WorkerExited("it died"))
    assert executor.handle(opened()) == [Adopt(FIRST_STATE)]
    assert kinds(executor.handle(ev.ParametersFetched(entry(1)))) == [Apply]


def test_received_state_ends_the_wait_for_the_reference_parameters() -> None:
    executor = loaded()
    finish_round(executor)
    commit(executor, repaired())
    assert executor.handle(ev.StateReceived(LATER))[-1] == Adopt(LATER)


def test_signature_of_the_worker_is_reported() -> None:
    executor = with_snapshot()
    executor.handle(ev.WorkerExited("it died"))
    effects = executor.handle(ev.Opened(SPEC, 3, rounding_signature=7))
    assert only(effects, JobLoaded).rounding_signature == 7
