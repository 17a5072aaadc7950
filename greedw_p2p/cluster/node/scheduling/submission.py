"""Job submission: turn users' start and stop requests into log entries.

Every job starts in the same way:

1. The submitting node has it listed in the job queue (``queue_requests.py``). On an idle cluster,
   the queue is empty, and the job is *immediate*. Only a job that must wait is stored on the
   members' disks (``queue_storage.py``).
2. All members load and time the head of the queue at the same time (``loading.py``).
3. The leader chooses the execution mode, and proposes the start (``preparation.py``).

Any node accepts a request, and resends it to the leader every tick until the log shows its effect.
"""

from collections.abc import Callable
from dataclasses import dataclass

from greedw_p2p.cluster.log.entry import Entry
from greedw_p2p.cluster.log.history import JOB_HISTORY_MAX
from greedw_p2p.cluster.log.job_queue import JobQueue
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import Reply, UnloadJob
from greedw_p2p.cluster.node.events import (
    JobLoaded,
    JobRefused,
    JobStored,
    StopJob,
    SubmitJob,
    WorkerFailed,
)
from greedw_p2p.cluster.node.scheduling.installations import Installations
from greedw_p2p.cluster.node.scheduling.job_data import JobDataFetcher
from greedw_p2p.cluster.node.scheduling.job_logging import log_job_end, log_job_queued
from greedw_p2p.cluster.node.scheduling.loading import JobLoading
from greedw_p2p.cluster.node.scheduling.lost_workers import LostWorkers
from greedw_p2p.cluster.node.scheduling.preparation import Preparation
from greedw_p2p.cluster.node.scheduling.queue_changes import QueueChanges
from greedw_p2p.cluster.node.scheduling.queue_requests import QueueRequests
from greedw_p2p.cluster.node.scheduling.queue_storage import QueueStorage
from greedw_p2p.cluster.node.scheduling.refusals import left_out_note
from greedw_p2p.cluster.node.status import Activity
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import JobId, MemberId
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX, TICK_US
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.wire.messages import (
    DataFetchStatus,
    JobPrepared,
    PrepareJob,
    Propose,
    RequestFault,
    RequestKind,
)

SubmissionMessage = PrepareJob | JobPrepared | DataFetchStatus

REQUEST_TIMEOUT_US = 15_000_000
"""Time that a stop request waits for a leader with a quorum."""

STOP_REQUEST_TTL_TICKS = 8
"""Time that a non-leader keeps a stop request. Pending requests are resent every tick."""

WARNINGS_MAX = MEMBERS_MAX
"""Maximum number of warnings per job: one for each member."""


@dataclass(slots=True)
class _StopRequest:
    """A pending request of a user on this node."""

    propose: Propose
    deadline_us: int


class JobSubmission:
    """Accepts and resends job requests, prepares jobs, and gives the leader the job to propose."""

    def __init__(
        self, context: Context, is_saving: Callable[[], bool], has_new_links: Callable[[], bool]
    ) -> None:
        """Create the parts.

        Args:
            context: the node's shared state.
            is_saving: returns whether the previous job's final state is still being saved.
            has_new_links: returns whether the first probes of a link are still in progress.
        """
        self._context = context
        self._has_new_links = has_new_links
        self._storage = QueueStorage(context)
        self._loading = JobLoading(context, self._storage, is_saving)
        self.queue_requests = QueueRequests(context, self._storage, self._loading)
        self.queue_changes = QueueChanges(context, self._storage)
        self._queue: JobQueue = context.queue
        """The job queue as of the previous call of ``committed``."""

        self.lost_workers = LostWorkers(context)
        self.data = JobDataFetcher(context, self._is_running)
        self.installations = Installations(context)
        self._stop_requests: dict[int, _StopRequest] = {}
        self._preparation: Preparation | None = None
        self._stop_reasons: dict[JobId, str] = {}
        self._observed_stop: tuple[Propose, int] | None = None
        """A stop request received while this node was not the leader, and its expiry time."""

        self._started_job: JobId | None = None
        self._warnings: dict[JobId, list[str]] = {}
        """The warnings that members sent with their readiness, for jobs submitted on this node."""

    def is_beside_running_job(self, job: JobId) -> bool:
        """Return whether another job is running, and no leader has asked for this one."""
        ledger = self._context.ledger
        running = None if ledger is None else ledger.running_job
        return running is not None and running.spec.id != job and job not in self._loading

    def submit(self, event: SubmitJob, stall_reason: str) -> None:
        """Accept a job whose initial state this node holds; reject it if the cluster is stalled."""
        if stall_reason:
            job = event.spec.id
            self._context.out.emit(UnloadJob(job, None))
            self._context.out.emit(
                Reply(event.request, stall_reason, job, RequestFault.UNREACHABLE)
            )
            return
        self.queue_requests.submit(event)

    def stop(self, event: StopJob, stall_reason: str) -> None:
        """Accept a request to stop a job; reject it if the cluster is stalled.

        A non-member may ask too: a node that cannot compute a job is admitted only after it.
        """
        reason = f"stopped by a user at {self._context.my_name}"
        if event.cause:
            reason = f"stopped by greedw at {self._context.my_name}: {event.cause}"[:TEXT_CHARS_MAX]
        if self.queue_requests.is_pending(event.job) and not self._is_queued(event.job):
            self.queue_requests.withdraw(event.job, RequestFault.FAILED, reason)
            self._context.out.emit(Reply(event.request, "", event.job))
            return
        if not self._can_be_stopped(event.job):
            ended = self._is_in_log(event.job)
            error = (
                f"job {event.job} has already ended"
                if ended
                else f"this node knows no job {event.job}"
            )
            self._context.out.emit(Reply(event.request, error))
            return
        if stall_reason:
            self._context.out.emit(
                Reply(event.request, stall_reason, fault=RequestFault.UNREACHABLE)
            )
            return
        propose = Propose(RequestKind.STOP_JOB, event.job, reason)
        deadline_us = self._context.now_us + REQUEST_TIMEOUT_US
        self._stop_requests[event.request] = _StopRequest(propose, deadline_us)
        if self._context.leader is not None:
            self._context.out.send(self._context.leader, propose)

    def worker_failed(self, event: WorkerFailed) -> None:
        """Handle a failed worker: refuse a job that is starting, or record it for a running one."""
        self._on_failure(event, event.reason)

    def is_outdated(self, event: JobLoaded) -> bool:
        """Return whether a job has started in another mode while this node was loading it."""
        running = None if self._context.ledger is None else self._context.ledger.running_job
        return (
            running is not None and running.spec.id == event.spec.id and running.spec != event.spec
        )

    def loaded(self, event: JobLoaded) -> None:
        """Report to the leader that this member is ready."""
        self._context.loaded_job = event.spec.id
        self._loading.loaded(event)

    def stored(self, event: JobStored) -> None:
        """Handle the outcome of storing a queued job."""
        self._storage.stored(event)
        self.queue_requests.stored(event)

    def refused(self, event: JobRefused) -> None:
        """Report to the leader why this member cannot run the job."""
        self._on_failure(event, f"cannot join the running job: {event.reason}")

    def _on_failure(self, event: JobRefused | WorkerFailed, reason_if_running: str) -> None:
        if event.job in self._loading:
            self._refuse(event.job, event.diagnosis.locate(event.reason), event.diagnosis)
        elif self._is_running(event.job):
            self.lost_workers.record_failure(event.job, reason_if_running, event.diagnosis)
        else:
            return
        if event.diagnosis.cause.is_unsuitable:
            self.installations.report_unsuitable(event.job, event.reason, event.diagnosis)

    def on_propose(self, sender: MemberId, message: Propose, *, is_leader: bool) -> None:
        """Handle a request as the leader. Other nodes ignore it, because it will be resent.

        A stop request is the exception: a node that finishes a round in the leader's place must not
        start the next one.
        """
        ledger = self._context.ledger
        if not is_leader or ledger is None:
            if message.kind is RequestKind.STOP_JOB:
                self._observed_stop = (
                    message,
                    self._context.now_us + STOP_REQUEST_TTL_TICKS * TICK_US,
                )
            return
        match message.kind:
            case RequestKind.STOP_JOB if self._is_running(message.job):
                self._stop_reasons[message.job] = message.reason
            case RequestKind.STOP_JOB:
                if (queued := ledger.queued(message.job)) is not None:
                    self.queue_changes.drop(queued, JobPhase.STOPPED, message.reason)
            case RequestKind.QUEUE_JOB:
                self.queue_changes.on_request(sender, message, ledger)
            case RequestKind.FAIL_JOB:
                self.lost_workers.on_failure_report(sender, message)

    def on_message(self, sender: MemberId, message: SubmissionMessage) -> None:
        """Handle a message about a starting job or about a job's data."""
        match message:
            case PrepareJob():
                self._on_prepare_job(sender, message)
            case JobPrepared():
                self._on_prepared(sender, message)
            case DataFetchStatus():
                self.data.on_fetch_status(sender, message)

    def _on_prepare_job(self, sender: MemberId, message: PrepareJob) -> None:
        if error := self.queue_requests.withdrawal_of(message.job):
            self._context.out.send(sender, JobPrepared(message.job, error))
        else:
            self._loading.on_prepare_job(sender, message)

    def _on_prepared(self, sender: MemberId, message: JobPrepared) -> None:
        """Count a member as ready, or record its refusal."""
        if message.note and not message.refusal:
            self._forward_warning(message)
        if (preparation := self._preparation_of(message.job)) is not None:
            preparation.on_prepared(sender, message)
            name = self._context.name_of(sender.node)
            if note := left_out_note(name, message.refusal, message.diagnosis.cause):
                self._forward_warning(JobPrepared(message.job, "", note=note))
        elif message.refusal and self._context.ledger is not None:
            self.queue_changes.on_refusal(sender, message, self._context.ledger)

    def first_reports(self, job: JobState) -> tuple[RoundReport, ...]:
        """Return the speeds that the members measured while loading the job, as round reports."""
        preparation = self._preparation_of(job.spec.id)
        return () if preparation is None else preparation.first_reports()

    def warnings_of(self, job: JobId) -> tuple[str, ...]:
        """Return the members' warnings about a job that was submitted on this node."""
        warnings = *self._warnings.get(job, ()), *self.installations.warnings_of(job)
        return tuple(dict.fromkeys(warnings))

    def describe_progress(self, job: JobId) -> str:
        """Describe the data transfers and installations for a job; empty if there are none."""
        texts = self.data.describe_progress(job), self.installations.describe_progress(job)
        return "; ".join(filter(None, texts))

    def describe_loading(self, job: JobId) -> str:
        """Describe the activities of all nodes that are loading a job; empty if none is known."""
        texts = self.describe_progress(job), self.installations.describe_steps(job)
        return "; ".join(filter(None, texts))

    def activities_of(self, job: JobId) -> tuple[str, ...]:
        """Return the ``Activity`` values that ``describe_loading`` describes."""
        activities = self.installations.activities_of(job)
        if self.data.describe_progress(job):
            activities.add(Activity.FETCHING_DATA)
        return tuple(sorted(activity.value for activity in activities))

    def _forward_warning(self, message: JobPrepared) -> None:
        """Store a member's warning for the user, or forward it to the submitting node."""
        job, context = message.job, self._context
        if any(q.spec.id == job and q.origin == context.me.node for q in context.queue):
            known = self._warnings.setdefault(job, [])
            if message.note not in known and len(known) < WARNINGS_MAX:
                known.append(message.note)
            if len(self._warnings) > JOB_HISTORY_MAX:
                del self._warnings[next(iter(self._warnings))]
        elif (preparation := self._preparation_of(job)) and preparation.origin != context.id:
            context.out.send(preparation.origin, message)

    def tick(self, *, is_leader: bool) -> None:
        """Resend pending requests, expire unanswered ones, and monitor a starting job."""
        now_us, leader = self._context.now_us, self._context.leader
        for request, pending in tuple(self._stop_requests.items()):
            if leader is not None:
                self._context.out.send_all(
                    self._context.takeover_candidates or (leader,), pending.propose
                )
            if self._can_be_stopped(pending.propose.job) and self._context.can_serve_requests:
                pending.deadline_us = now_us + REQUEST_TIMEOUT_US
            elif now_us >= pending.deadline_us:
                self._expire_request(request, leader)
        self._loading.expire(self.queue_requests.is_pending)
        self.lost_workers.tick()
        self.data.tick()
        self.installations.tick()
        self.queue_changes.tick(is_leader=is_leader)
        self.queue_requests.tick()
        self._storage.tick()
        if self._preparation is not None:
            self._preparation.ask_members()

    def advance(self, *, is_leader: bool) -> None:
        """Prepare the head of the queue as the leader. Called after every event."""
        context, ledger = self._context, self._context.ledger
        job = self.queue_changes.next_job(ledger) if is_leader and ledger is not None else None
        if job is None or ledger is None:
            self._preparation = None
            return
        if self._preparation is None or self._preparation.job != job:
            self._preparation = Preparation(
                context, ledger, job, self.queue_changes, self.data, self.installations
            )
            self._preparation.ask_members()
        if failure := self._preparation.failure():
            self.queue_changes.drop(job, JobPhase.FAILED, failure, self._preparation.diagnosis)
            self._preparation = None
        else:
            self._preparation.choose_mode(has_new_links=job.is_mode_open and self._has_new_links())

    def requested_job_state(self) -> JobState | None:
        """Return the job state for the next entry, or None if no request changes it."""
        ledger = self._context.ledger
        if ledger is None:
            return None
        job = ledger.running_job
        if job is not None:
            reason = self._stop_reason(job.spec.id)
            return None if reason is None else job.ended(JobPhase.STOPPED, reason)
        return None if self._preparation is None else self._preparation.started_job()

    def committed(self, entry: Entry) -> None:
        """Reply to the requests whose effect is now in the log."""
        assert self._context.ledger is not None, "a committed entry is in the ledger"
        me, queue = self._context.me.node, (*self._queue, *entry.queue)
        self._follow_queue(self._context.ledger)
        job = entry.job
        if job is None or job.spec.id != self._started_job:
            self._started_job = None  # after a recovery, a queued job may start again
        if job is None:
            return
        ended = job.phase is not JobPhase.RUNNING
        is_start = not ended and self._started_job != job.spec.id
        if is_start:
            self._started_job = job.spec.id
            if any((queued.spec.id, queued.origin) == (job.spec.id, me) for queued in queue):
                self._context.submitted_job = job.spec.id
            if job.excludes(me):
                self._loading.unload(job.spec.id)
                self._context.loaded_device = None
            if not self._loading.has_initial_state(job):
                self._context.drop_state()
            self._loading.forget(job.spec.id)
        if ended:
            self._confirm_stop(job.spec.id)
        self.lost_workers.committed(job, is_start=is_start)

    def _follow_queue(self, ledger: Ledger) -> None:
        """Handle the changes of the job queue up to the newest entry."""
        before, queue = self._queue, ledger.entry.queue
        self._queue, preparation = queue, self._preparation
        if preparation is not None and preparation.job != self.queue_changes.next_job(ledger):
            self._preparation = None
        self._storage.update()
        self.queue_requests.committed(ledger)
        if (dropped := ledger.entry.dropped) is not None and ledger.has_job(dropped.spec.id):
            log_job_end(self._context, dropped)
        if queue == before:
            return
        for position, job in enumerate(ledger.waiting_jobs, start=1):
            if job.is_replicated and job not in before:
                log_job_queued(self._context, job.spec.id, position)
        for job in before:
            if not self._can_be_stopped(job.spec.id):
                self._loading.unload(job.spec.id)
                self._confirm_stop(job.spec.id)

    def preparing(self) -> tuple[tuple[JobSpec, tuple[str, ...]], ...]:
        """Return the jobs being prepared, each with the members known to be unready."""
        specs = {job.spec.id: job.spec for job in self._context.queue if job.is_immediate}
        if self._preparation is not None:
            specs[self._preparation.job.spec.id] = self._preparation.job.spec
        specs |= {spec.id: spec for spec in self._loading.specs}
        return tuple(
            (specs[job], tuple(map(self._context.name_of, self._progress_of(job).pending_members)))
            for job in sorted(specs)
        )

    def refusers(self, job: JobId) -> tuple[str, ...]:
        """Return the names of the members known to have refused a job that is being prepared."""
        return tuple(sorted(map(self._context.name_of, self._progress_of(job).refusers)))

    def _progress_of(self, job: JobId) -> PrepareJob:
        """Return the leader's newest request for a job, or an empty one."""
        me, preparation = self._context.me.node, self._preparation_of(job)
        if preparation is not None:
            return preparation.request(me)
        return self._loading.request_for(job) or PrepareJob(job, me)

    def _preparation_of(self, job: JobId) -> Preparation | None:
        preparation = self._preparation
        return preparation if preparation is not None and preparation.job.spec.id == job else None

    def _stop_reason(self, job: JobId) -> str | None:
        """Return the reason of a pending stop request for the job, or None."""
        observed = self._observed_stop
        if observed is not None and observed[0].job == job and self._context.now_us < observed[1]:
            return observed[0].reason
        return self._stop_reasons.get(job)

    def _is_running(self, job: JobId) -> bool:
        running = None if self._context.ledger is None else self._context.ledger.running_job
        return running is not None and running.spec.id == job

    def _is_in_log(self, job: JobId) -> bool:
        ledger = self._context.ledger
        return ledger is not None and ledger.has_job(job)

    def _is_queued(self, job: JobId) -> bool:
        ledger = self._context.ledger
        return ledger is not None and ledger.queued(job) is not None

    def _can_be_stopped(self, job: JobId) -> bool:
        return self._is_running(job) or self._is_queued(job)

    def _refuse(self, job: JobId, reason: str, diagnosis: Diagnosis) -> None:
        """Report that this member cannot run a job that has not started."""
        self._loading.refuse(job, reason, diagnosis)
        if self.queue_requests.is_pending(job):
            error = f"{self._context.my_name} cannot run it: {reason}"
            self.queue_requests.withdraw(job, RequestFault.UNFIT, error, diagnosis)

    def _confirm_stop(self, job: JobId) -> None:
        """Reply to the requests to stop a job that has ended or has left the queue."""
        self._stop_reasons.pop(job, None)
        for request, pending in tuple(self._stop_requests.items()):
            if pending.propose.job == job:
                del self._stop_requests[request]
                self._context.out.emit(Reply(request, "", job))

    def _expire_request(self, request: int, leader: MemberId | None) -> None:
        pending = self._stop_requests.pop(request)
        name = "unknown" if leader is None else self._context.name_of(leader.node)
        seconds = REQUEST_TIMEOUT_US // 1_000_000
        error = f"the leader ({name}) did not complete the request within {seconds} s"
        self._context.out.emit(Reply(request, error, pending.propose.job, RequestFault.UNREACHABLE))
        self._stop_reasons.pop(pending.propose.job, None)
