"""Submissions on this node that ask for a place in the job queue.

Rules:

1. This node first stores the job's files and stops the worker that prepared the job. It then asks
   the leader every tick to append the job to the queue.
2. The submission succeeds when the log marks the job as replicated. The voters of that entry have
   the queue on disk, and a quorum has the job's files.
3. The submission fails if the queue is full, if the job leaves the queue, or if the members that
   take part are not a reachable quorum for ``TIMEOUT_TICKS``. If a failed submission still reaches
   the queue, this node asks the leader to stop the job.
"""

from dataclasses import dataclass
from typing import Final

from greedw_p2p.description.progress import JobPhase
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import NO_STATE, JobId
from greedw_p2p.limits import QUEUE_LENGTH_MAX, TEXT_CHARS_MAX, TICK_US
from greedw_p2p.log.job_queue import QueuedJob
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import Reply, UnloadJob
from greedw_p2p.node.events import JobStored
from greedw_p2p.node.jobs.queue_storage import QueueStorage
from greedw_p2p.node.peers.reachability import reachable_through
from greedw_p2p.wire.messages import Propose, RequestFault, RequestKind

TIMEOUT_TICKS: Final = 60

QUEUE_FULL: Final = (
    f"the queue is full: it holds {QUEUE_LENGTH_MAX} jobs; wait for one to end, or remove one with "
    "greedw stop JOB"
)


@dataclass(slots=True)
class _QueueRequest:
    """A pending submission. ``was_queued`` means that this node has seen the job in the queue."""

    number: int
    job: QueuedJob
    is_loaded: bool = True
    was_queued: bool = False
    stalled_ticks: int = 0


class QueueRequests:
    """Carries local submissions into the queue, and replies to their users."""

    def __init__(self, context: Context, storage: QueueStorage) -> None:
        self._context = context
        self._storage = storage
        self._requests: dict[JobId, _QueueRequest] = {}
        self._withdrawn: dict[JobId, str] = {}
        """The newest failed submissions, with their errors."""

    @property
    def specs(self) -> tuple[JobSpec, ...]:
        """The jobs of the pending submissions."""
        return tuple(request.job.spec for request in self._requests.values())

    def is_pending(self, job: JobId) -> bool:
        """Return whether a user on this node is waiting for a job to be queued."""
        return job in self._requests

    def submit(self, number: int, job: QueuedJob) -> None:
        """Accept a job that a local worker has loaded."""
        self._requests[job.spec.id] = _QueueRequest(number, job)
        self._storage.add_submitted(job)

    def stored(self, event: JobStored) -> None:
        """Stop the worker of a submitted job that has been stored, or fail its submission."""
        request = self._requests.get(event.job)
        if request is None or not request.is_loaded:
            return
        self._unload(request)
        if event.error:
            error = f"{self._context.my_name} cannot store the job for the queue: {event.error}"
            self.withdraw(event.job, RequestFault.FAILED, error)

    def tick(self) -> None:
        """Resend or expire the pending submissions, and stop the jobs of failed ones."""
        context, ledger, leader = self._context, self._context.ledger, self._context.leader
        for job, request in tuple(self._requests.items()):
            request.stalled_ticks = 0 if self._can_queue(request) else request.stalled_ticks + 1
            if request.stalled_ticks >= TIMEOUT_TICKS:
                seconds = TIMEOUT_TICKS * TICK_US // 1_000_000
                error = f"the job was not queued: no quorum was reachable for {seconds} s"
                self.withdraw(job, RequestFault.UNREACHABLE, error)
            elif ledger is not None and not request.is_loaded and not request.was_queued:
                self._propose(request, ledger)
        for queued in context.queue:
            job = queued.spec.id
            if job in self._withdrawn and leader is not None:
                reason = self._withdrawn[job]
                context.out.send(
                    leader, Propose(0, RequestKind.STOP_JOB, job, None, NO_STATE, reason)
                )

    def committed(self, ledger: Ledger) -> None:
        """Reply to the submissions whose outcome is in the log."""
        for job, request in tuple(self._requests.items()):
            queued = ledger.queued(job)
            logged = next((state for state in ledger.jobs() if state.spec.id == job), None)
            if logged is not None and logged.phase is JobPhase.FAILED:
                self._reply(job, logged.reason, RequestFault.UNFIT)
            elif logged is not None and logged.phase is JobPhase.STOPPED:
                self._reply(job, f"job {job} was {logged.reason}")
            elif logged is not None or (queued is not None and queued.is_replicated):
                self._reply(job, "")
            elif queued is not None:
                request.was_queued = True
            elif request.was_queued:
                # This node has skipped entries. Proposing the job again could run it twice.
                error = (
                    f"job {job} left the queue while this node was cut off from the cluster; see "
                    "greedw jobs on another member"
                )
                self._reply(job, error, RequestFault.UNREACHABLE)

    def withdraw(self, job: JobId, fault: RequestFault, error: str) -> None:
        """Fail a pending submission, and make sure that its job does not stay in the queue."""
        self._withdrawn[job] = error[:TEXT_CHARS_MAX]
        if len(self._withdrawn) > QUEUE_LENGTH_MAX:
            del self._withdrawn[next(iter(self._withdrawn))]
        self._reply(job, error, fault)

    def _can_queue(self, request: _QueueRequest) -> bool:
        """Return whether there is a leader, and the job's reachable members are a quorum."""
        context, config = self._context, self._context.config
        if config is None or not context.can_serve_requests:
            return False
        return config.is_quorum(
            member
            for member in config.ids
            if member.node not in request.job.spec.excluded_nodes
            and (context.peers.is_reachable(member) or reachable_through(context, member.node))
        )

    def _propose(self, request: _QueueRequest, ledger: Ledger) -> None:
        spec, leader = request.job.spec, self._context.leader
        if len(ledger.entry.queue) >= QUEUE_LENGTH_MAX:
            self.withdraw(spec.id, RequestFault.BUSY, QUEUE_FULL)
        elif leader is not None:
            kind, state = RequestKind.QUEUE_JOB, request.job.initial_state
            propose = Propose(request.number, kind, spec.id, spec, state, "", ledger.index)
            self._context.out.send(leader, propose)

    def _unload(self, request: _QueueRequest) -> None:
        job, ledger = request.job.spec.id, self._context.ledger
        running = None if ledger is None else ledger.running_job
        # An earlier leader may have started the job directly, and it then needs its worker.
        if request.is_loaded and (running is None or running.spec.id != job):
            self._context.out.emit(UnloadJob(job, None))
        request.is_loaded = False

    def _reply(self, job: JobId, error: str, fault: RequestFault = RequestFault.FAILED) -> None:
        request = self._requests.pop(job)
        self._unload(request)
        self._storage.remove_submitted(job)
        self._context.out.emit(Reply(request.number, error, job, fault))
