"""Mutants of the job executor: regions overwritten too early, and wrong shares."""

from typing import Final

from greedw_p2p.cluster.executor import attempt_executor, events
from greedw_p2p.cluster.executor.attempt_executor import AttemptExecutor
from greedw_p2p.cluster.executor.shares import Runs, Share, ShareKey, missing_runs
from greedw_p2p.cluster.node.effects import BeginAttempt, FetchResult
from greedw_p2p.cluster.node.events import StateApplied
from greedw_p2p.testing.mutants.mutant import Mutant, combine_patches, patch_attribute
from greedw_p2p.testing.worker import SimWorker

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members

RESULTS_PER_CRASH: Final = 8
"""A worker crashes after about one in this many applied results."""


def _crashes_after_applying(self: SimWorker, effect: events.Effect) -> None:
    """Occasionally crash a worker right after it has applied a result."""
    _original_perform(self, effect)
    if isinstance(effect, StateApplied):
        chance = effect.state[0] ^ int(self._host.node_id[:2], 16)
        if not chance % RESULTS_PER_CRASH:
            self.crash("worker died: signal 9", restart_after_us=effect.state[1] * 8_000)


_original_perform: Final = SimWorker._perform
crashing_workers: Final = patch_attribute(SimWorker, "_perform", _crashes_after_applying)
"""Patch that crashes workers often. It is not a bug: with this patch alone, all runs pass."""


def _crashes_after_saving(self: SimWorker, effect: events.Effect) -> None:
    """Crash a worker during the share after a snapshot, so that the state survives."""
    _original_perform(self, effect)
    if isinstance(effect, events.SnapshotSettled) and not effect.error:
        self._host.call_later(10_000, lambda: self.crash("worker died: signal 9", 20_000))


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
    return 0, request.kind, 0, request.deal


def _compares_only_unit_counts(held: Runs, requested: Runs) -> Runs | None:
    is_as_large = sum(run.units for run in held) == sum(run.units for run in requested)
    return () if is_as_large else _original_missing(held, requested)


_original_missing: Final = missing_runs


def _always_true(_self: object) -> bool:
    return True


def _keeps_unfinished_share(self: AttemptExecutor) -> None:
    if self._running is not None:
        self._queue.out.append(events.OwnShareLost(self._running.attempt))


def _reports_planned_share(self: AttemptExecutor, runs: Runs) -> None:
    del runs
    if self._share is not None:
        _original_close_share(self, self._share.runs)


_original_close_share: Final = AttemptExecutor.close_share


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
        "half-a-share-kept",
        "the unfinished share of a crashed worker is treated as still being computed",
        combine_patches(
            patch_attribute(SimWorker, "_perform", _crashes_after_saving),
            patch_attribute(AttemptExecutor, "abort_share", _keeps_unfinished_share),
        ),
        profiles=("one", "two"),
    ),
    Mutant(
        "ceded-units-told",
        "a share is reported as planned, including the units that other nodes have stolen",
        patch_attribute(AttemptExecutor, "close_share", _reports_planned_share),
        profiles=("stealing",),
    ),
)
