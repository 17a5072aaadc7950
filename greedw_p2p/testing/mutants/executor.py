"""Mutants of the job executor: regions overwritten too early, and wrong shares or states."""

from typing import Final

import msgspec

from greedw_p2p.executor import attempt_executor, events
from greedw_p2p.executor.attempt_executor import AttemptExecutor
from greedw_p2p.executor.job_executor import JobExecutor
from greedw_p2p.executor.shares import Runs, Share, ShareKey, missing_runs
from greedw_p2p.executor.solo_training import SoloTraining
from greedw_p2p.executor.state_copies import PendingApply, StateCopies
from greedw_p2p.ids import EntryId
from greedw_p2p.node.effects import ApplyResult, BeginAttempt, FetchResult
from greedw_p2p.node.events import StateApplied
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute
from greedw_p2p.testing.worker import SimWorker

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members

RESULTS_PER_CRASH: Final = 8
"""A worker crashes after about one in this many applied results."""


def _crashes_after_applying(self: SimWorker, effect: events.Effect) -> None:
    """Occasionally crash a worker when its next state is computed but not yet committed."""
    _original_perform(self, effect)
    if isinstance(effect, StateApplied):
        chance = effect.state[0] ^ int(self._host.node_id[:2], 16)
        if not chance % RESULTS_PER_CRASH:
            self.crash("worker died: signal 9", restart_after_us=effect.state[1] * 8_000)


_original_perform: Final = SimWorker._perform
crashing_workers: Final = patch_attribute(SimWorker, "_perform", _crashes_after_applying)
"""Patch that crashes workers often. It is not a bug: with this patch alone, all runs pass."""


def _fetches_into_active_region(self: AttemptExecutor, request: FetchResult) -> None:
    """Fetch a result into the region that the running attempt writes, if there is one."""
    running = self._running
    if running is None or running.region is None or running.digest is not None:
        _original_fetch(self, request)
    elif self.results.find(request.digest) is None:
        self._active_fetch = request, self.results.reserve()
        self._queue.out.append(events.FetchInto(request, running.region))


_original_fetch: Final = AttemptExecutor.fetch


def _key_without_round(self: AttemptExecutor, request: BeginAttempt) -> ShareKey:
    del self
    return 0, request.kind, 0


def _compares_only_unit_counts(held: Runs, requested: Runs) -> Runs | None:
    is_as_large = sum(run.units for run in held) == sum(run.units for run in requested)
    return () if is_as_large else _original_missing(held, requested)


_original_missing: Final = missing_runs


def _always_true(_self: object) -> bool:
    return True


def _same_vector(self: AttemptExecutor) -> int:
    return self.own_vector


def _keeps_unfinished_share(self: AttemptExecutor) -> None:
    if self._running is not None:
        self._queue.out.append(events.OwnShareLost(self._running.attempt))


def _reports_planned_share(self: AttemptExecutor, runs: Runs) -> None:
    del runs
    if self._share is not None:
        _original_close_share(self, self._share.runs)


_original_close_share: Final = AttemptExecutor.close_share


def _commits_only_with_worker(self: StateCopies, entry_id: EntryId) -> bool:
    return self._queue.has_worker and _original_flip(self, entry_id)


_original_flip: Final = StateCopies.flip


def _adopts_state_only_with_worker(self: StateCopies, use: PendingApply) -> None:
    """Discard a computed state if the worker is down, so the next worker recomputes it."""
    if self._queue.has_worker:
        _original_swap_if_ready(self, use)
    else:
        use.state = None


_original_swap_if_ready: Final = StateCopies._swap_if_ready


def _ignores_readers(self: StateCopies, copy: int) -> None:
    del self, copy


_original_apply: Final = JobExecutor._apply


def _applies_state_as_gradient(self: JobExecutor, request: ApplyResult) -> None:
    _original_apply(self, msgspec.structs.replace(request, is_state=False))


_original_release_region: Final = SoloTraining.release_region


def _always_releases_region(self: SoloTraining, region: int) -> bool:
    _original_release_region(self, region)
    return True


EXECUTOR: Final = (
    Mutant(
        "fetched-over-the-running",
        "a result is fetched into the region that the running attempt writes",
        patch_attribute(AttemptExecutor, "fetch", _fetches_into_active_region),
        profiles=("slow-links", "mixed", "hurry"),
    ),
    Mutant(
        "sums-of-another-round",
        "a node reuses its partial sum in the next round if the number of samples is the same",
        combine_patches(
            patch_attribute(AttemptExecutor, "_key_of", _key_without_round),
            patch_attribute(attempt_executor, "missing_runs", _compares_only_unit_counts),
        ),
    ),
    Mutant(
        "added-to-when-final",
        "buckets of a share are sent while samples are still being added to them",
        patch_attribute(Share, "is_final", property(_always_true)),
    ),
    Mutant(
        "early-over-the-share",
        "a speculative round overwrites the partial sum of the previous round",
        patch_attribute(AttemptExecutor, "_next_own_vector", property(_same_vector)),
    ),
    Mutant(
        "early-over-the-next-state",
        "a speculative round uses the copy that holds the state after an accepted entry",
        combine_patches(
            crashing_workers, patch_attribute(StateCopies, "is_spare_free", property(_always_true))
        ),
    ),
    Mutant(
        "stretch-writes-a-free-region",
        "the region of a canceled solo segment is freed while the worker may still write to it",
        patch_attribute(SoloTraining, "release_region", _always_releases_region),
        profiles=("alone",),
    ),
    Mutant(
        "stretch-taken-for-a-gradient",
        "the state after a solo segment is applied as if it were a gradient",
        patch_attribute(JobExecutor, "_apply", _applies_state_as_gradient),
        profiles=("alone",),
    ),
    Mutant(
        "half-a-share-kept",
        "the unfinished share of a crashed worker is treated as still being computed",
        combine_patches(
            crashing_workers,
            patch_attribute(AttemptExecutor, "abort_share", _keeps_unfinished_share),
        ),
    ),
    Mutant(
        "ceded-units-told",
        "a share is reported as planned, including the units that other nodes have stolen",
        patch_attribute(AttemptExecutor, "close_share", _reports_planned_share),
        profiles=("stealing",),
    ),
    Mutant(
        "commit-needs-a-worker",
        "a commit that arrives while the worker is down is lost",
        combine_patches(
            crashing_workers, patch_attribute(StateCopies, "flip", _commits_only_with_worker)
        ),
    ),
    Mutant(
        "state-computed-once-more",
        "a computed state is committed only after the next worker has recomputed it",
        combine_patches(
            crashing_workers,
            patch_attribute(StateCopies, "_swap_if_ready", _adopts_state_only_with_worker),
        ),
    ),
    Mutant(
        "read-copy-written",
        "a copy of the state is overwritten while it is being read",
        patch_attribute(StateCopies, "pin", _ignores_readers),
    ),
)
