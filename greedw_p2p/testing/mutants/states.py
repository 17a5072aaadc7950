"""Mutants of the worker's live state: commits, snapshots, restarts and parameter repair."""

from typing import Final

import msgspec

from greedw_p2p.cluster.executor.attempt_executor import AttemptExecutor
from greedw_p2p.cluster.executor.committed_state import CommittedState, PendingSave
from greedw_p2p.cluster.executor.reports import SnapshotSaved
from greedw_p2p.cluster.executor.request_queue import WorkerQueue, _QueuedRequest
from greedw_p2p.cluster.executor.requests import Request, SaveSnapshot, TrainSegment
from greedw_p2p.cluster.executor.solo_training import SoloTraining
from greedw_p2p.cluster.node.consensus import voting
from greedw_p2p.cluster.node.consensus.voting import Voting
from greedw_p2p.cluster.node.effects import ApplyResult
from greedw_p2p.cluster.node.recovery.lost_state import LostStateMonitor
from greedw_p2p.cluster.node.state_sync.replicas import ReplicaChecker
from greedw_p2p.ids import EntryId, StateDigest
from greedw_p2p.testing.mutants.executor import crashing_workers
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute
from greedw_p2p.testing.process import ProcessCoroutine, SimProcess

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members

_original_accept: Final = AttemptExecutor.accept
_original_commit: Final = AttemptExecutor.commit
_original_on_applied: Final = CommittedState.on_applied
_original_execute: Final = SimProcess._execute
_original_on_saved: Final = CommittedState.on_saved
_original_apply: Final = CommittedState.apply
_original_must_wait: Final = WorkerQueue._must_wait


def _does_nothing(*_arguments: object) -> None:
    return None


def _never(*_arguments: object) -> bool:
    return False


def _applies_when_accepted(self: AttemptExecutor, effect: ApplyResult) -> bool:
    is_held = _original_accept(self, effect)
    self.commit(effect.entry_id)
    return is_held


def _commits_only_with_worker(self: AttemptExecutor, entry_id: EntryId) -> None:
    if self._queue.has_worker:
        _original_commit(self, entry_id)


def _applies_state_as_gradient(self: AttemptExecutor, entry_id: EntryId) -> None:
    effect = self._accepted
    if effect is None or not effect.is_state:
        _original_commit(self, entry_id)
    else:
        self._state.apply(effect, 0, includes_share=True)


def _keeps_outdated_snapshot(self: CommittedState, pending: object, state: StateDigest) -> None:
    snapshot = self.snapshot
    _original_on_applied(self, pending, state)
    self.snapshot = snapshot


def _saves_after_next_apply(self: CommittedState, round_number: int) -> PendingSave:
    """Delay the request for a snapshot until a later result has been submitted."""
    del round_number
    self._saves.append(PendingSave(-1))
    return self._saves[-1]


def _applies_before_saving(
    self: CommittedState,
    effect: ApplyResult,
    region: int,
    *,
    includes_share: bool,
) -> None:
    _original_apply(self, effect, region, includes_share=includes_share)
    for save in self._saves:
        if save.version < 0 and self._queue.has_worker:
            save.version = 0
            self._queue.submit(SaveSnapshot(effect.round_number), save, 0)


def _never_rolls_back(self: SimProcess, request: Request) -> ProcessCoroutine:
    """Treat the state that solo training has left as the committed one."""
    has_trained = self._solo is not None
    yield from _original_execute(self, request)
    if has_trained or isinstance(request, TrainSegment):
        self._is_stale = False


def _trusts_any_snapshot(self: CommittedState, save: object, report: SnapshotSaved) -> bool:
    if isinstance(save, PendingSave) and save.wanted is not None:
        report = msgspec.structs.replace(report, state=save.wanted)
    return _original_on_saved(self, save, report)


def _no_snapshots(_self: SoloTraining) -> list[StateDigest]:
    return []


def _ignores_hold(self: WorkerQueue, queued: _QueuedRequest) -> bool:
    queued.is_held = False
    return _original_must_wait(self, queued)


STATES: Final = (
    Mutant(
        "applied-before-commit",
        "a result is applied as soon as its entry is accepted",
        patch_attribute(AttemptExecutor, "accept", _applies_when_accepted),
    ),
    Mutant(
        "commit-needs-a-worker",
        "a commit that arrives while the worker is down is lost",
        combine_patches(
            crashing_workers, patch_attribute(AttemptExecutor, "commit", _commits_only_with_worker)
        ),
        profiles=("alone", "mixed"),
    ),
    Mutant(
        "stretch-taken-for-a-gradient",
        "the state after a solo segment is applied as if it were a gradient",
        patch_attribute(AttemptExecutor, "commit", _applies_state_as_gradient),
        profiles=("alone",),
    ),
    Mutant(
        "restarted-without-state",
        "a replacement worker continues although the state died with its predecessor",
        patch_attribute(CommittedState, "lose", _does_nothing),
        profiles=("workers",),
    ),
    Mutant(
        "lost-state-ignored",
        "a node continues to vote and to serve its state after that state was lost",
        patch_attribute(Voting, "on_state_lost", _does_nothing),
        profiles=("workers",),
    ),
    Mutant(
        "restarted-from-old-snapshot",
        "a replacement worker adopts a snapshot that later rounds have made obsolete",
        patch_attribute(CommittedState, "on_applied", _keeps_outdated_snapshot),
        profiles=("workers",),
    ),
    Mutant(
        "saved-after-next-apply",
        "a snapshot of the committed state is taken after a later result was applied",
        combine_patches(
            patch_attribute(CommittedState, "_save", _saves_after_next_apply),
            patch_attribute(CommittedState, "apply", _applies_before_saving),
            patch_attribute(CommittedState, "on_saved", _trusts_any_snapshot),
        ),
    ),
    Mutant(
        "segment-without-snapshot",
        "a solo segment overwrites a state of which there is no snapshot",
        patch_attribute(CommittedState, "save_before_segment", _does_nothing),
        profiles=("alone",),
    ),
    Mutant(
        "segment-not-rolled-back",
        "a worker continues from a solo segment that was not committed",
        patch_attribute(SimProcess, "_execute", _never_rolls_back),
        profiles=("alone",),
    ),
    Mutant(
        "accepted-snapshot-dropped",
        "the snapshot of a solo segment is dropped before its entry is committed",
        patch_attribute(SoloTraining, "snapshots", property(_no_snapshots)),
        profiles=("alone",),
    ),
    Mutant(
        "repair-skipped",
        "a member whose optimizer rounds differently keeps its own parameters",
        patch_attribute(voting, "repair_source", _does_nothing),
        profiles=("unlike",),
    ),
    Mutant(
        "applied-before-repair",
        "a result is applied before the reference member's parameters have arrived",
        patch_attribute(WorkerQueue, "_must_wait", _ignores_hold),
        profiles=("unlike",),
    ),
    Mutant(
        "rounding-taken-for-a-fault",
        "a node abandons a job because its optimizer rounds differently",
        patch_attribute(ReplicaChecker, "_may_round_differently", _never),
        profiles=("unlike",),
    ),
    Mutant(
        "lost-state-awaited",
        "the members wait forever for a state that no node has",
        patch_attribute(LostStateMonitor, "is_lost", _never),
        profiles=("workers",),
    ),
)
