"""The job queue, which every log entry repeats.

A job enters at the end of the queue and starts from its head. It stays in the queue while it runs,
so that it starts again if a recovery returns to an entry before its start.
"""

from typing import Annotated

import msgspec

from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NodeIdField, StateDigestField
from greedw_p2p.limits import QUEUE_LENGTH_MAX
from greedw_p2p.record import Record


class QueuedJob(Record, frozen=True):
    """A job in the queue, with the digest of its initial state and the node that submitted it.

    ``is_replicated`` means that a quorum has stored the job's program, data and initial state. Only
    then is the submission acknowledged, and only then may the job start.
    """

    spec: JobSpec
    initial_state: StateDigestField
    origin: NodeIdField
    is_replicated: bool = False


JobQueue = Annotated[tuple[QueuedJob, ...], msgspec.Meta(max_length=QUEUE_LENGTH_MAX)]


def without_job(queue: JobQueue, job: JobState | None) -> JobQueue:
    """Return the queue without a job."""
    if job is None or not queue:
        return queue
    return tuple(queued for queued in queue if queued.spec.id != job.spec.id)


def without_ended(queue: JobQueue, job: JobState | None) -> JobQueue:
    """Return the queue without a job if that job has ended."""
    return queue if job is None or job.phase is JobPhase.RUNNING else without_job(queue, job)
