"""Mutants of the job queue."""

from typing import Final

from greedw_p2p.log.job_queue import JobQueue, QueuedJob
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.log.succession import SuccessionBallot
from greedw_p2p.node.jobs.queue_changes import QueueChanges
from greedw_p2p.testing.mutants.mutant import Mutant, patch_attribute

# pyright: reportPrivateUsage=false


def _takes_queue_of_state(self: SuccessionBallot) -> JobQueue:
    base = self.best_base()[1]
    return () if base is None else base.entry.queue


def _needs_one_copy(self: QueueChanges, job: QueuedJob, _ledger: Ledger) -> bool:
    return bool(self.holders(job.spec.id))


def _starts_newest(self: QueueChanges, ledger: Ledger) -> QueuedJob | None:
    head = _original_next_job(self, ledger)
    return head and [job for job in ledger.waiting_jobs if job.is_replicated][-1]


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
)
