"""This node's copies of the queued jobs' files: the program, the data and the initial state.

Rules:

1. A node stores every waiting job that does not exclude it, one job at a time and in queue order. A
   node that joins or restarts does so too, which replaces the copies of lost machines.
2. Heartbeats list the stored jobs. The source of a copy is the nearest peer that lists the job, and
   failed attempts rotate through these peers. Without such a peer, only the local disk is tried.
3. A node refuses a job if it may not store it, or after ``FAILURES_MAX`` failed transfers. It keeps
   trying at a longer interval, because the machine's owner may remove the cause.
4. The files are kept until the job has left both the log's queue and the durable one.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.log.job_queue import QueuedJob, stored_jobs
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import KeepJobs, Severity, StoreJob
from greedw_p2p.cluster.node.events import JobStored
from greedw_p2p.cluster.node.peers.reachability import nearest_first
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.wire.messages import JobPrepared

FAILURES_MAX: Final = 3
RETRY_US: Final = 2_000_000
REFUSED_RETRY_US: Final = 60_000_000
"""Retry interval of a refused job. Each attempt may start a worker that checks the data."""

REASON_CHARS_MAX: Final = 4000


@dataclass(slots=True)
class _Copy:
    """The state of this node's copy of one job. ``source`` is set during an attempt."""

    job: QueuedJob
    is_stored: bool = False
    may_be_on_disk: bool = True
    source: NodeId | None = None
    failures: int = 0
    refusal: JobPrepared | None = None
    retry_us: int = 0


def peers_storing(context: Context, job: JobId) -> list[MemberId]:
    """Return the reachable peers whose heartbeats list a job as stored."""
    return [
        peer.member.id
        for peer in context.peers.all()
        if peer.heartbeat is not None
        and job in peer.heartbeat.stored_jobs
        and context.peers.is_reachable(peer.member.id)
    ]


class QueueStorage:
    """Decides which queued jobs the runtime stores, from which node, and for how long."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._copies = {job.spec.id: _Copy(job) for job in context.durable.queue}
        self._submitted: dict[JobId, QueuedJob] = {}
        """The jobs of this node's pending submissions, which may not be in the queue yet."""

    def add_submitted(self, job: QueuedJob) -> None:
        """Store a job that a local worker has loaded, without waiting for other jobs."""
        self._submitted[job.spec.id] = job
        self.update()
        self._store(self._copies[job.spec.id], self._context.me.node)

    def remove_submitted(self, job: JobId) -> None:
        """Keep a submitted job's files only as long as it is in the queue."""
        del self._submitted[job]
        self.update()

    def update(self) -> None:
        """Follow a change of the queue: release the jobs that have left it."""
        context = self._context
        if not (self._copies or self._submitted or context.queue or context.durable.queue):
            return
        jobs = (*context.queue, *context.durable.queue, *self._submitted.values())
        kept = {job.spec.id: job for job in stored_jobs(jobs)}
        if list(kept) != list(self._copies):
            self._copies = {name: self._copies.get(name, _Copy(job)) for name, job in kept.items()}
            context.out.emit(KeepJobs(tuple(kept.values())))
        context.stored_jobs = tuple(j.spec.id for j in context.queue if self.is_stored(j.spec.id))

    def tick(self) -> None:
        """Start the next attempt, and report refusals of the jobs that are not replicated yet."""
        context, ledger = self._context, self._context.ledger
        for job in () if ledger is None else stored_jobs(ledger.waiting_jobs):
            copy = self._copies[job.spec.id]
            if copy.is_stored or context.me.node in job.spec.exclusion:
                continue
            if copy.refusal and not job.is_replicated and context.leader is not None:
                context.out.send(context.leader, copy.refusal)
            if copy.refusal and copy.refusal.diagnosis.cause.is_unsuitable:
                continue  # another attempt would have the same outcome
            is_idle = all(other.source is None for other in self._copies.values())
            if is_idle and context.now_us >= copy.retry_us and (source := self._source_for(copy)):
                self._store(copy, source)

    def stored(self, event: JobStored) -> None:
        """Record the outcome of an attempt."""
        context, copy = self._context, self._copies.get(event.job)
        if copy is None or copy.source is None:
            return
        source, copy.source = copy.source, None
        if not event.error:
            copy.is_stored = True
            copy.refusal = None
            self.update()
        elif source == context.me.node and not event.is_refusal:
            copy.may_be_on_disk = False
        else:
            copy.failures += 1
            if event.is_refusal or copy.failures >= FAILURES_MAX:
                self._refuse(copy, event.error[:REASON_CHARS_MAX], event.diagnosis)
            copy.retry_us = context.now_us + (REFUSED_RETRY_US if copy.refusal else RETRY_US)

    def is_stored(self, job: JobId) -> bool:
        """Return whether this node has a job's files on disk."""
        return job in self._copies and self._copies[job].is_stored

    def is_storing(self, job: JobId) -> bool:
        """Return whether an attempt to store a job is in progress."""
        return job in self._copies and self._copies[job].source is not None

    def refusal_of(self, job: JobId) -> JobPrepared | None:
        """Return why this node cannot store a job; None if it has stored it or may still do so."""
        return self._copies[job].refusal if job in self._copies else None

    def _source_for(self, copy: _Copy) -> NodeId | None:
        context, me = self._context, self._context.me.node
        holders = nearest_first(context.links, me, peers_storing(context, copy.job.spec.id))
        if holders:
            return holders[copy.failures % len(holders)].node
        return me if copy.may_be_on_disk else None

    def _store(self, copy: _Copy, source: NodeId) -> None:
        copy.source = source
        self._context.out.emit(StoreJob(copy.job, source))

    def _refuse(self, copy: _Copy, reason: str, diagnosis: Diagnosis) -> None:
        job = copy.job.spec.id
        refusal = JobPrepared(job, reason, diagnosis=diagnosis)
        if refusal != copy.refusal:
            self._context.out.log(Severity.ERROR, "job refused here", job=job, reason=reason)
        copy.refusal = refusal
