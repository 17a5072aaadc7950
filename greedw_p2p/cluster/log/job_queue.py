"""The job queue, which every log entry repeats.

Every job enters at the end of the queue and starts from its head. A job that has waited stays in
the queue while it runs, so that it starts again if a recovery returns to an entry before its start.
"""

from typing import Annotated

import msgspec

from greedw_p2p.cluster.log.job_mode import with_mode
from greedw_p2p.description.kinds import RESERVATION_KINDS
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import Counter, JobId, NodeIdField, StateDigestField
from greedw_p2p.limits import MEMBERS_MAX, QUEUE_LENGTH_MAX
from greedw_p2p.plan.mode_records import ChosenMode
from greedw_p2p.record import Record


class QueuedJob(Record, frozen=True):
    """A job in the queue, with the digest of its initial state and the node that submitted it.

    Attributes:
        is_replicated: whether a quorum has stored the job's program, data and initial state. Only
            then is the submission of a job that waits acknowledged.
        is_immediate: whether the job found the cluster idle. Its user then waits for the start, so
            the job is not stored, and fails if any member refuses it.
        noise_scale: reserved. A stored value is ignored.
        late_nodes: the members that were still loading a pending job. Its start does not wait for
            them.
    """

    spec: JobSpec
    initial_state: StateDigestField
    origin: NodeIdField
    is_replicated: bool = False
    is_immediate: bool = False
    noise_scale: Counter = 0
    late_nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    unsuitable_nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    """The members that were found unsuitable while the job was pending. They do not load it."""

    @property
    def is_reservation(self) -> bool:
        """Whether this is the place of ranks or of a script's own steps, which has no start."""
        return self.spec.kind in RESERVATION_KINDS

    @property
    def may_start(self) -> bool:
        """Whether the job starts as soon as no job is ahead of it."""
        return self.is_immediate or self.is_replicated

    @property
    def is_mode_open(self) -> bool:
        """Whether the user has left the execution mode to greedw."""
        return self.spec.mode.choice is not None

    def spec_in(self, chosen: ChosenMode | None) -> JobSpec:
        """Return the job's spec after the leader's comparison of the modes."""
        if chosen is None or not self.is_mode_open:
            return self.spec
        return with_mode(self.spec, chosen)


JobQueue = Annotated[tuple[QueuedJob, ...], msgspec.Meta(max_length=QUEUE_LENGTH_MAX)]


def turn_id(job: JobId) -> JobId:
    """Return the id of a pending job's reservation, so that a request cannot hit the job itself."""
    return JobId(f"turn-{job[-35:]}")


def has_turn(queue: JobQueue, job: JobId) -> bool:
    """Return whether a pending job's reservation is the head of the queue."""
    return bool(queue) and queue[0].is_reservation and queue[0].spec.id == turn_id(job)


def without_job(queue: JobQueue, job: JobState | None) -> JobQueue:
    """Return the queue without a job."""
    if job is None or not queue:
        return queue
    return tuple(queued for queued in queue if queued.spec.id != job.spec.id)


def stored_jobs(queue: JobQueue) -> JobQueue:
    """Return the jobs that are kept on disk, and therefore survive a restart of the cluster."""
    return tuple(job for job in queue if not (job.is_immediate or job.is_reservation))


def queue_after(queue: JobQueue, job: JobState | None) -> JobQueue:
    """Return the queue of an entry with this job state."""
    if job is None or not queue:
        return queue
    if job.phase is JobPhase.RUNNING:
        return tuple(queued for queued in queue if not queued.is_immediate)
    return without_job(queue, job)
