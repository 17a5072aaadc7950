"""Submissions on this node, which ask for a place in the job queue.

Rules:

1. This node asks the leader every tick to append the job to the queue.
2. If no job is ahead of it, the job is immediate and keeps its worker. Its submission succeeds when
   it starts.
3. Otherwise this node first stores the job's files and stops its worker. The submission succeeds
   when the log marks the job as replicated. The voters of that entry have the queue on disk, and a
   quorum has the job's files.
4. The submission fails if the job would have to wait and may not, if the queue is full, if the job
   leaves the queue, or if the members that take part are not a reachable quorum for
   ``TIMEOUT_TICKS``. If a failed submission still reaches the log, this node asks the leader to
   stop the job.
"""

from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import astuple

from greedw_p2p.cluster.log.job_mode import choose_job_mode
from greedw_p2p.cluster.log.job_queue import QueuedJob, has_turn
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Reply, UnloadJob
from greedw_p2p.cluster.node.events import JobStored, SubmitJob
from greedw_p2p.cluster.node.peers.reachability import reachable_through
from greedw_p2p.cluster.node.scheduling.exclusions import exclusion_error
from greedw_p2p.cluster.node.scheduling.loading import JobLoading
from greedw_p2p.cluster.node.scheduling.queue_storage import QueueStorage
from greedw_p2p.config import config_for_job
from greedw_p2p.description.progress import JobPhase
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.errors import Cause
from greedw_p2p.ids import JobId
from greedw_p2p.limits import QUEUE_LENGTH_MAX, TEXT_CHARS_MAX, TICK_US
from greedw_p2p.plan.mode_records import ChosenMode, StepTime
from greedw_p2p.wire.messages import Propose, RequestFault, RequestKind

TIMEOUT_TICKS: Final = 60

QUEUE_FULL: Final = (
    f"the queue is full: it holds {QUEUE_LENGTH_MAX} jobs; wait for one to end, or remove one with "
    "greedw stop JOB"
)


@dataclass(slots=True)
class _QueueRequest:
    """A pending submission. ``was_queued`` means that this node has seen the job in the queue."""

    event: SubmitJob
    job: QueuedJob
    is_storing: bool = False
    was_queued: bool = False
    stalled_ticks: int = 0


class QueueRequests:
    """Carries local submissions into the queue, and replies to their users."""

    def __init__(self, context: Context, storage: QueueStorage, loading: JobLoading) -> None:
        self._context = context
        self._storage = storage
        self._loading = loading
        self._requests: dict[JobId, _QueueRequest] = {}
        self._withdrawn: dict[JobId, str] = {}
        """The newest failed submissions, with their errors."""

    @property
    def specs(self) -> tuple[JobSpec, ...]:
        """The jobs of the pending submissions."""
        return tuple(request.job.spec for request in self._requests.values())

    def is_pending(self, job: JobId) -> bool:
        """Return whether a user on this node is waiting for a job to start or be queued."""
        return job in self._requests

    def is_replicating(self, job: JobId) -> bool:
        """Return whether a pending submission waits for the members to store its job."""
        return job in self._requests and not self._requests[job].job.is_immediate

    def withdrawal_of(self, job: JobId) -> str:
        """Return the error of a job's failed submission; empty if it has not failed."""
        return self._withdrawn.get(job, "")

    def job_ahead(self, job: JobId) -> str:
        """Describe the job that a new one would have to wait for; empty on an idle cluster."""
        ledger = self._context.ledger
        if ledger is not None and ledger.running_job is not None:
            return f"job {ledger.running_job.spec.id} is running; stop it first"
        if (queue := self._context.queue) and not has_turn(queue, job):
            state = "running" if queue[0].is_reservation else "about to start"
            return f"job {queue[0].spec.id} is {state}; wait for it or stop it"
        return ""

    def submit(self, event: SubmitJob) -> None:
        """Accept a job that a local worker has loaded."""
        fields = event.spec, event.state, self._context.me.node
        job = QueuedJob(
            *fields,
            is_immediate=True,
            late_nodes=event.late_nodes,
            unsuitable_nodes=event.unsuitable_nodes,
        )
        self._withdrawn.pop(job.spec.id, None)
        self._loading.add_submitted(job, event.step_time, event.rounding_signature, event.note)
        request = self._requests[job.spec.id] = _QueueRequest(event, job)
        self._propose(request)

    def stored(self, event: JobStored) -> None:
        """Stop the worker of a submitted job that has been stored, or fail its submission."""
        request = self._requests.get(event.job)
        if request is None or not request.is_storing:
            return
        self._unload(request)
        if event.error:
            error = f"{self._context.my_name} cannot store the job for the queue: {event.error}"
            self.withdraw(event.job, RequestFault.FAILED, error, event.diagnosis)

    def tick(self) -> None:
        """Resend or expire the pending submissions, and stop the jobs of failed ones."""
        context, ledger, leader = self._context, self._context.ledger, self._context.leader
        for job, request in tuple(self._requests.items()):
            request.stalled_ticks = 0 if self._can_queue(request) else request.stalled_ticks + 1
            if request.stalled_ticks >= TIMEOUT_TICKS:
                seconds = TIMEOUT_TICKS * TICK_US // 1_000_000
                outcome = "started" if request.job.is_immediate else "queued"
                error = f"the job was not {outcome}: no quorum was reachable for {seconds} s"
                self.withdraw(job, RequestFault.UNREACHABLE, error)
            elif not request.was_queued:
                self._propose(request)
        if ledger is None or leader is None:
            return
        for logged in (ledger.running_job, *ledger.waiting_jobs):
            if logged is not None and (reason := self.withdrawal_of(logged.spec.id)):
                context.out.send(leader, Propose(RequestKind.STOP_JOB, logged.spec.id, reason))

    def committed(self, ledger: Ledger) -> None:
        """Reply to the submissions whose outcome is in the log."""
        for job, request in tuple(self._requests.items()):
            queued = ledger.queued(job)
            states = filter(None, (ledger.entry.dropped, *ledger.jobs()))
            logged = next((state for state in states if state.spec.id == job), None)
            if logged is not None and logged.phase is JobPhase.FAILED:
                self._reply(job, logged.reason, RequestFault.UNFIT, logged.diagnosis)
            elif logged is not None and logged.phase is JobPhase.STOPPED:
                subject = "" if request.job.is_immediate else f"job {job} was "
                self._reply(job, subject + logged.reason)
            elif logged is not None or (queued is not None and queued.is_replicated):
                self._reply(job, "")
            elif queued is not None:
                request.was_queued = True
            elif request.was_queued:
                # This node has skipped entries. Proposing the job again could run it twice.
                error = (
                    f"job {job} left the queue while this node was cut off from the cluster; see "
                    "greedw jobs on another machine"
                )
                self._reply(job, error, RequestFault.UNREACHABLE)
            elif request.job.is_immediate:
                self._propose(request)

    def withdraw(
        self, job: JobId, fault: RequestFault, error: str, diagnosis: Diagnosis = NO_DIAGNOSIS
    ) -> None:
        """Fail a pending submission, and make sure that its job does not stay in the queue."""
        self._withdrawn[job] = error[:TEXT_CHARS_MAX]
        if len(self._withdrawn) > QUEUE_LENGTH_MAX:
            del self._withdrawn[next(iter(self._withdrawn))]
        self._reply(job, error, fault, diagnosis)

    def _can_queue(self, request: _QueueRequest) -> bool:
        """Return whether there is a leader, and the job's reachable members are a quorum."""
        context, config = self._context, self._context.config
        if config is None or not context.can_serve_requests:
            return False
        excluded = request.job.spec.exclusion.among(config.nodes)
        return config_for_job(config, excluded).is_quorum(
            member
            for member in config.ids
            if member.node not in excluded
            and (context.peers.is_reachable(member) or reachable_through(context, member.node))
        )

    def _propose(self, request: _QueueRequest) -> None:
        """Ask for the place that the job can get in the queue, as far as this node knows it."""
        context, job, spec = self._context, request.job, request.job.spec
        ledger, ahead = context.ledger, self.job_ahead(spec.id)
        if ledger is None or request.is_storing:
            return
        excluded = spec.exclusion.among(ledger.config.nodes)
        if ahead and not request.event.may_queue:
            self.withdraw(spec.id, RequestFault.BUSY, ahead)
        elif ahead and len(ledger.entry.queue) >= QUEUE_LENGTH_MAX:
            self.withdraw(spec.id, RequestFault.BUSY, QUEUE_FULL, Diagnosis(Cause.QUEUE_FULL))
        elif error := exclusion_error(ledger.config, excluded, context.name_of):
            self.withdraw(spec.id, RequestFault.USAGE, error)
        elif ahead and job.is_immediate:
            # The queue has changed since any earlier request, so the leader ignores that one.
            request.job, request.is_storing = msgspec.structs.replace(job, is_immediate=False), True
            self._loading.forget(spec.id)
            self._storage.add_submitted(request.job)
        elif context.leader is not None:
            propose = Propose(RequestKind.QUEUE_JOB, spec.id, "", job, ledger.index)
            context.out.send(context.leader, propose)

    def _unload(self, request: _QueueRequest) -> None:
        if request.is_storing:
            self._context.out.emit(UnloadJob(request.job.spec.id, None))
        request.is_storing = False

    def _reply(
        self,
        job: JobId,
        error: str,
        fault: RequestFault = RequestFault.FAILED,
        diagnosis: Diagnosis = NO_DIAGNOSIS,
    ) -> None:
        request, prepared = self._requests.pop(job), self._loading.request_for(job)
        if not request.job.is_immediate:
            self._unload(request)
            self._storage.remove_submitted(job)
        elif error:
            self._loading.unload(job)
        chosen = None if prepared is None else prepared.chosen
        if not error and not request.job.is_immediate:
            chosen = _forecast_mode(self._context, request.job, request.event.step_time)
        self._context.out.emit(
            Reply(request.event.request, error, job, fault, chosen=chosen, diagnosis=diagnosis)
        )


def _forecast_mode(context: Context, job: QueuedJob, own: StepTime) -> ChosenMode | None:
    """Predict a waiting job's mode from this node's timing and the speeds in the running job."""
    ledger, spec = context.ledger, job.spec
    if ledger is None or not context.is_member:
        return None
    relative = {s.node: max(s.fixed_ns + spec.batch * s.unit_ns, 1) for s in ledger.view.speeds}
    slowest = max(relative.values(), default=1)
    own_ns, own_us = relative.get(job.origin, slowest), astuple(own)
    times = {
        member.node: StepTime(*(us * relative.get(member.node, slowest) // own_ns for us in own_us))
        for member in ledger.config.ids
        if member.node not in spec.exclusion and context.peers.is_reachable(member)
    }
    if not times:
        return None
    return choose_job_mode(spec, ledger.view, ledger.config, times, job.origin)
