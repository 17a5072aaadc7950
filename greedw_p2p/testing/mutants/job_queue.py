"""Mutants of the job queue and of a job's start."""

from typing import Final

from greedw_p2p.cluster.log.job_queue import JobQueue, QueuedJob
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.log.succession import SuccessionBallot
from greedw_p2p.cluster.node.scheduling.preparation import Preparation
from greedw_p2p.cluster.node.scheduling.queue_changes import QueueChanges
from greedw_p2p.ids import StateDigest
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute

# pyright: reportPrivateUsage=false


def _takes_queue_of_state(self: SuccessionBallot) -> JobQueue:
    base = self.best_base()[1]
    return () if base is None else base.entry.queue


def _needs_one_copy(self: QueueChanges, job: QueuedJob, _ledger: Ledger) -> bool:
    return bool(self.holders(job.spec.id))


def _starts_newest(self: QueueChanges, ledger: Ledger) -> QueuedJob | None:
    head = _original_next_job(self, ledger)
    return head and [job for job in ledger.waiting_jobs if job.may_start][-1]


def _keeps_readiness(self: Preparation, *, has_new_links: bool) -> None:
    ready = self._ready
    _original_choose_mode(self, has_new_links=has_new_links)
    self._ready = ready


def _keeps_listed_state(self: Preparation) -> StateDigest:
    return self.job.initial_state


_original_choose_mode: Final = Preparation.choose_mode
_original_next_job: Final = QueueChanges.next_job

JOB_QUEUE: Final = (
    Mutant(
        "queue-from-checkpoint",
        "a recovery takes the job queue from its checkpoint instead of the durable state",
        patch_attribute(SuccessionBallot, "_newest_queue", _takes_queue_of_state),
        profiles=("queue",),
    ),
    Mutant(
        "queued-with-one-copy",
        "a queued job is acknowledged while only its submitter has its files",
        patch_attribute(QueueChanges, "_is_replicated", _needs_one_copy),
        profiles=("queue",),
    ),
    Mutant(
        "newest-job-first",
        "the newest queued job starts before the older ones",
        patch_attribute(QueueChanges, "next_job", _starts_newest),
        profiles=("queue",),
    ),
    Mutant(
        "start-before-mode-change",
        "a job starts in its chosen mode before the workers have changed to it",
        patch_attribute(Preparation, "choose_mode", _keeps_readiness),
        profiles=("queue",),
    ),
    Mutant(
        "state-of-timed-mode",
        "a job starts with local SGD, but with the initial state of the mode that was timed",
        patch_attribute(Preparation, "_initial_state", _keeps_listed_state),
        profiles=("queue",),
    ),
)
