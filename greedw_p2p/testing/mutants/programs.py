"""Mutants of the handling of failing user programs and diverged replicas."""

import math
from typing import Final

import msgspec

from greedw_p2p.cluster.executor.events import WorkerExited
from greedw_p2p.cluster.executor.job_executor import JobExecutor
from greedw_p2p.cluster.node.consensus.leading import Leading
from greedw_p2p.cluster.node.events import AttemptFinished
from greedw_p2p.cluster.node.open_entry import OpenEntry
from greedw_p2p.cluster.node.state_sync.replicas import ReplicaChecker
from greedw_p2p.ids import StateDigest
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members


def _restarts_after_exceptions(self: JobExecutor, event: WorkerExited) -> None:
    _original_on_worker_exited(self, msgspec.structs.replace(event, is_permanent=False))


def _does_not_count_restarts(self: JobExecutor, event: WorkerExited) -> None:
    before = self._restarts_left
    _original_on_worker_exited(self, event)
    self._restarts_left = before


_original_on_worker_exited: Final = JobExecutor._on_worker_exited


def _abandons_job_after_one_mismatch(self: ReplicaChecker, theirs: StateDigest | None) -> None:
    _original_discard_state(self, theirs)
    assert self._last_discard is not None, "the replica has just discarded its state"
    job, times, _ = self._last_discard
    if times == 1:
        self._end_job(job, "its state differed")


_original_discard_state: Final = ReplicaChecker.discard_state


def _applies_non_finite_round(self: Leading, entry: OpenEntry, event: AttemptFinished) -> None:
    if not math.isfinite(event.outcome.loss_sum):
        outcome = msgspec.structs.replace(event.outcome, loss_sum=0.0)
        event = msgspec.structs.replace(event, outcome=outcome)
    _original_propose_result(self, entry, event)


_original_propose_result: Final = Leading._propose_result

PROGRAMS: Final = (
    Mutant(
        "faulty-round-applied",
        "a round is applied although one of its samples raised an exception",
        patch_attribute(Leading, "_propose_result", _applies_non_finite_round),
        profiles=("programs",),
    ),
    Mutant(
        "raised-and-started-again",
        "a worker is restarted after its program has raised too many exceptions",
        patch_attribute(JobExecutor, "_on_worker_exited", _restarts_after_exceptions),
        profiles=("programs",),
    ),
    Mutant(
        "crashes-for-ever",
        "a worker whose program crashes is restarted without limit",
        patch_attribute(JobExecutor, "_on_worker_exited", _does_not_count_restarts),
        profiles=("programs",),
    ),
    Mutant(
        "given-up-at-once",
        "a node abandons a job after its first replica mismatch",
        patch_attribute(ReplicaChecker, "discard_state", _abandons_job_after_one_mismatch),
        profiles=("bad-memory",),
    ),
)
