"""Mutants of the handling of failing user programs and diverged replicas."""

import math
from typing import Final

import msgspec

from greedw_p2p.ids import StateDigest
from greedw_p2p.node.agreement.leading import Leading
from greedw_p2p.node.events import AttemptFinished
from greedw_p2p.node.open_entry import OpenEntry
from greedw_p2p.node.states.replicas import Replicas
from greedw_p2p.testing.mutants.mutant import Mutant, replaced
from greedw_p2p.work.job_work import JobWork

# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001 - mutants patch private members


def _starts_again_what_raised(self: JobWork, reason: str, *, for_good: bool) -> None:
    del for_good
    _lose_worker(self, reason, for_good=False)


def _counts_no_revivals(self: JobWork, reason: str, *, for_good: bool) -> None:
    before = self._revivals_left
    _lose_worker(self, reason, for_good=for_good)
    self._revivals_left = before


_lose_worker: Final = JobWork._lose_worker


def _ends_the_job_at_once(self: Replicas, theirs: StateDigest | None) -> None:
    _drop(self, theirs)
    assert self._dropped is not None, "the replica has just discarded its state"
    job, times, _ = self._dropped
    if times == 1:
        self._end_job(job, "its state differed")


_drop: Final = Replicas.drop


def _applies_anything(self: Leading, entry: OpenEntry, event: AttemptFinished) -> None:
    if not math.isfinite(event.outcome.loss_sum):
        outcome = msgspec.structs.replace(event.outcome, loss_sum=0.0)
        event = msgspec.structs.replace(event, outcome=outcome)
    _propose_result(self, entry, event)


_propose_result: Final = Leading._propose_result

PROGRAMS: Final = (
    Mutant(
        "faulty-round-applied",
        "a round is applied although one of its samples raised an exception",
        replaced(Leading, "_propose_result", _applies_anything),
        profiles=("programs",),
    ),
    Mutant(
        "raised-and-started-again",
        "a worker is restarted after its program has raised too many exceptions",
        replaced(JobWork, "_lose_worker", _starts_again_what_raised),
        profiles=("programs",),
    ),
    Mutant(
        "crashes-for-ever",
        "a worker whose program crashes is restarted without limit",
        replaced(JobWork, "_lose_worker", _counts_no_revivals),
        profiles=("programs",),
    ),
    Mutant(
        "given-up-at-once",
        "a node abandons a job after its first replica mismatch",
        replaced(Replicas, "drop", _ends_the_job_at_once),
        profiles=("bad-memory",),
    ),
)
