"""The files of queued jobs on a simulated host."""

from collections.abc import Callable
from typing import Final, Protocol

from greedw_p2p.cluster.node import effects, events
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.testing.disk import Disk
from greedw_p2p.testing.worker import SimWorker

LOCAL_US: Final = 20_000
TRANSFER_US: Final = 300_000
"""Time to store a job from local files, and from a peer."""


class QueueHost(Protocol):
    """The host interface that the storage of queued jobs uses."""

    node_id: NodeId
    disk: Disk
    workers: dict[JobId, SimWorker]

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay and any pause, unless the process ends first."""
        ...

    def deliver(self, event: events.Event) -> None:
        """Deliver an event to the node."""
        ...


class SimQueueFiles:
    """Stores queued jobs on a host's disk. ``is_served`` returns whether a peer delivers a job."""

    def __init__(self, host: QueueHost, is_served: Callable[[NodeId, JobId], bool]) -> None:
        self.transfer_us = TRANSFER_US
        self._host = host
        self._is_served = is_served
        self._attempts: dict[JobId, effects.StoreJob] = {}

    def perform(self, effect: effects.StoreJob | effects.KeepJobs) -> None:
        """Perform an effect of the host's node."""
        if isinstance(effect, effects.StoreJob):
            self._store(effect)
        else:
            self._keep(effect)

    def _store(self, request: effects.StoreJob) -> None:
        """Start storing a job; the outcome depends on the source when the transfer ends."""
        job, host = request.job.spec.id, self._host
        is_local = request.source == host.node_id or job in host.disk.queued_jobs
        self._attempts[job] = request
        host.call_later(LOCAL_US if is_local else self.transfer_us, lambda: self._finish(request))

    def _keep(self, request: effects.KeepJobs) -> None:
        """Cancel and delete the jobs that are not kept."""
        kept = {job.spec.id for job in request.jobs}
        self._host.disk.queued_jobs &= kept
        self._attempts = {job: attempt for job, attempt in self._attempts.items() if job in kept}

    def _finish(self, request: effects.StoreJob) -> None:
        job, host = request.job.spec.id, self._host
        if self._attempts.get(job) is not request:
            return
        del self._attempts[job]
        is_own = request.source == host.node_id
        has_source = job in host.workers if is_own else self._is_served(request.source, job)
        if job in host.disk.queued_jobs or (has_source and not host.disk.full):
            host.disk.queued_jobs.add(job)
            host.deliver(events.JobStored(job))
        elif has_source:
            host.deliver(events.JobStored(job, "the disk is full", is_refusal=True))
        else:
            host.deliver(events.JobStored(job, "its source does not have it"))
