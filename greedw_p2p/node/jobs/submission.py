"""Job submission: turn users' start and stop requests into log entries.

Any node accepts a request, and resends it to the leader every tick until the log shows its effect
or the leader declines it. Before a job enters the log, the leader asks every member to load its
data and code. If a member cannot, the job does not start and the error names that member. The
leader repeats ``PrepareJob`` until the job starts, and a member that stops receiving it unloads the
job.

The start does not wait for an unreachable member as long as the ready members are a quorum; that
member catches up when it returns. After ``DATA_WAIT_US`` the same applies to a member that is still
fetching the job's data, or still loading a built-in model that permits single-node mode. A member
whose worker has failed permanently reports this to the leader, and the job continues while the
others are a quorum. An excluded member is not asked to load the job, and counts as failed.

A job that cannot start because of other jobs may wait in the queue (``queue_requests.py``). The
leader prepares the head of the queue in the same way, with these differences:

- Each member loads its own copy, once it has saved the previous job's final state. After
  ``DATA_WAIT_US``, the start does not wait for a member without a copy.
- No user may be present to exclude a member that refuses the job. The job therefore starts without
  that member, and fails only if the other members are not a quorum.

A *trial* measures the members' speeds before a job's execution mode is chosen. It is prepared like
any job. At the point where it would start, the leader declines it and sends the round times.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from greedw_p2p.config import Config
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, MemberId, NodeId, StateDigest
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX, TICK_US
from greedw_p2p.log.entry import Entry
from greedw_p2p.log.history import JOB_HISTORY_MAX
from greedw_p2p.log.job_queue import JobQueue, QueuedJob
from greedw_p2p.log.ledger import Ledger
from greedw_p2p.log.workload import workload_after
from greedw_p2p.node.context import Context
from greedw_p2p.node.effects import LoadJob, Reply, Severity, UnloadJob
from greedw_p2p.node.events import (
    JobLoaded,
    JobRefused,
    JobStored,
    StopJob,
    SubmitJob,
    WorkerFailed,
)
from greedw_p2p.node.jobs.installations import Installations
from greedw_p2p.node.jobs.job_data import DATA_WAIT_US, JobDataFetcher
from greedw_p2p.node.jobs.job_logging import log_job_end, log_job_queued
from greedw_p2p.node.jobs.lost_workers import LostWorkers, exclusion_error
from greedw_p2p.node.jobs.queue_changes import QueueChanges
from greedw_p2p.node.jobs.queue_requests import QueueRequests
from greedw_p2p.node.jobs.queue_storage import QueueStorage
from greedw_p2p.node.jobs.refusals import Refusals, needs_all_answers
from greedw_p2p.node.peers.reachability import split_by_reach
from greedw_p2p.view import RoundReport
from greedw_p2p.wire.messages import (
    DataFetchStatus,
    Declined,
    JobPrepared,
    PrepareJob,
    Propose,
    RequestFault,
    RequestKind,
)

SubmissionMessage = Declined | PrepareJob | JobPrepared | DataFetchStatus
RoundTimes = tuple[tuple[NodeId, int], ...]

REQUEST_TIMEOUT_US = 15_000_000
"""Time that a request waits for a leader with a quorum. Also the time that a job stays loaded after
the last ``PrepareJob``."""

STOP_REQUEST_TTL_TICKS = 8
"""Time that a non-leader keeps a stop request. Pending requests are resent every tick."""

WARNINGS_MAX = MEMBERS_MAX
"""Maximum number of warnings per job: one for each member."""

DECLINED_KEPT = 16
"""Maximum length of two lists: the jobs that this node declined as the leader, and the jobs whose
start request timed out on this node."""


@dataclass(slots=True)
class _Request:
    """A pending request that was submitted on this node."""

    propose: Propose
    deadline_us: int
    may_queue: bool = False


@dataclass(slots=True)
class _PendingStart:
    """A job for which the leader is collecting the members' readiness."""

    spec: JobSpec
    state: StateDigest
    origin: MemberId
    request: int
    started_us: int
    queued: QueuedJob | None = None
    """The job's record in the queue, or None if the job starts directly."""

    is_trial: bool = False
    prepared: set[MemberId] = field(default_factory=set[MemberId])
    round_us: dict[NodeId, int] = field(default_factory=dict[NodeId, int])
    """The single-node round time of each prepared member that has measured it."""

    asked_members: set[MemberId] = field(default_factory=set[MemberId])
    refusals: Refusals = field(default_factory=Refusals)


@dataclass(slots=True)
class _LoadingJob:
    """A job that this member is loading or has loaded; the leader last asked at ``asked_us``."""

    spec: JobSpec
    leader: MemberId
    asked_us: int
    loaded: bool = False
    warning: str = ""
    round_us: int = 0
    awaited: tuple[NodeId, ...] = ()
    refusers: tuple[NodeId, ...] = ()


class JobSubmission:
    """Accepts and resends job requests, prepares jobs, and gives the leader the job to propose."""

    def __init__(self, context: Context, is_saving: Callable[[], bool]) -> None:
        """``is_saving`` returns whether the previous job's final state is still being saved."""
        self._context = context
        self._is_saving = is_saving
        self._storage = QueueStorage(context)
        self.queue_requests = QueueRequests(context, self._storage)
        self.queue_changes = QueueChanges(context, self._storage)
        self._queue: JobQueue = context.queue
        """The job queue as of the previous call of ``committed``."""

        self.lost_workers = LostWorkers(context)
        self.data = JobDataFetcher(context, self._is_running)
        self.installations = Installations(context)
        self._requests: dict[int, _Request] = {}
        self._pending_start: _PendingStart | None = None
        self._stop_reasons: dict[JobId, str] = {}
        self._observed_stop: tuple[Propose, int] | None = None
        """A stop request received while this node was not the leader, and its expiry time."""

        self._loading: dict[JobId, _LoadingJob] = {}
        self._declined: dict[JobId, Declined] = {}
        self._started_job: JobId | None = None
        self._withdrawn_jobs: list[JobId] = []
        """The jobs whose direct start this node has given up: they failed, or are being queued."""

        self._warnings: dict[JobId, list[str]] = {}
        """The warnings that members sent with their readiness, for jobs submitted on this node."""

    def should_queue(self, event: SubmitJob) -> bool:
        """Return whether a job may wait, and this node knows of a job that is ahead of it."""
        ledger = self._context.ledger
        is_running = ledger is not None and ledger.running_job is not None
        is_waiting = self._context.queue or self._loading or self.queue_requests.specs
        return event.may_queue and (is_running or bool(is_waiting))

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
        if self.should_queue(event):
            self._queue_job(event.request, event.spec, event.state)
            return
        fields = event.request, RequestKind.START_JOB, event.spec.id, event.spec, event.state
        propose = Propose(*fields, "", is_trial=event.is_trial)
        self._loading[event.spec.id] = _LoadingJob(
            event.spec, self._context.id, self._context.now_us, loaded=True, round_us=event.round_us
        )
        self._add_request(propose, may_queue=event.may_queue)

    def stop(self, event: StopJob, stall_reason: str) -> None:
        """Accept a request to stop a job; reject it if the cluster is stalled."""
        reason = f"stopped by a user at {self._context.my_name}"
        if self.queue_requests.is_pending(event.job) and not self._is_queued(event.job):
            self.queue_requests.withdraw(event.job, RequestFault.FAILED, reason)
            self._context.out.emit(Reply(event.request, "", event.job))
            return
        if not self._context.is_member:
            error = "this node is not a member yet; stop the job from a member"
            self._context.out.emit(Reply(event.request, error))
            return
        if not self._can_be_stopped(event.job) and event.job not in self._loading:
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
        self._add_request(
            Propose(event.request, RequestKind.STOP_JOB, event.job, None, StateDigest(b""), reason)
        )

    def worker_failed(self, event: WorkerFailed) -> None:
        """Handle a failed worker: refuse a job that is starting, or record it for a running one."""
        loading = self._loading.pop(event.job, None)
        if loading is not None:
            self._refuse(event.job, event.reason, loading.leader)
        elif self._is_running(event.job):
            self.lost_workers.record_failure(event.job, event.reason)

    def loaded(self, event: JobLoaded) -> None:
        """Report to the leader that this member is ready."""
        self._context.round_estimate = event.spec.id, event.round_us
        loading = self._loading.get(event.spec.id)
        if loading is not None:
            loading.loaded, loading.round_us = True, event.round_us
            if event.note:
                loading.warning = f"{self._context.my_name} {event.note}"[:TEXT_CHARS_MAX]
            self._send_ready(loading.leader, loading)

    def stored(self, event: JobStored) -> None:
        """Handle the outcome of storing a queued job."""
        self._storage.stored(event)
        self.queue_requests.stored(event)

    def refused(self, event: JobRefused) -> None:
        """Report to the leader why this member cannot run the job."""
        loading = self._loading.pop(event.job, None)
        if loading is not None:
            self._refuse(event.job, event.reason, loading.leader)
        elif self._is_running(event.job):
            self.lost_workers.record_failure(
                event.job, f"cannot join the running job: {event.reason}"
            )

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
            case RequestKind.START_JOB:
                self._start_preparation(sender, message)
            case RequestKind.STOP_JOB if self._is_running(message.job):
                self._stop_reasons[message.job] = message.reason
            case RequestKind.STOP_JOB if (queued := ledger.queued(message.job)) is not None:
                self._drop_queued(queued, JobPhase.STOPPED, message.reason)
            case RequestKind.STOP_JOB:
                if self._pending_start is not None and self._pending_start.spec.id == message.job:
                    self._stop_reasons[message.job] = message.reason  # its start may be in flight
                    self._decline_start(RequestFault.FAILED, message.reason)
            case RequestKind.QUEUE_JOB:
                self.queue_changes.on_request(sender, message, ledger)
            case RequestKind.FAIL_JOB:
                self.lost_workers.on_failure_report(sender, message)

    def on_message(self, sender: MemberId, message: SubmissionMessage) -> None:
        """Handle a message about a starting job or about a job's data."""
        match message:
            case Declined():
                self._on_declined(message)
            case PrepareJob():
                self._on_prepare_job(sender, message)
            case JobPrepared():
                self._on_prepared(sender, message)
            case DataFetchStatus():
                self.data.on_fetch_status(sender, message)

    def _on_prepare_job(self, sender: MemberId, message: PrepareJob) -> None:
        """Load a job at the leader's request, or reply immediately if it is loaded."""
        job, now_us = message.spec.id, self._context.now_us
        if self._is_in_log(job):
            return
        if job in self._withdrawn_jobs and not message.is_queued:
            # The user has been notified that the job will not start, or the job is being queued.
            self._context.out.send(sender, JobPrepared(job, "the request to start it timed out"))
            return
        loading = self._loading.get(job)
        if loading is None:
            if message.is_queued and not self._is_ready_for_queued(sender, job):
                return
            self._loading[job] = _LoadingJob(
                message.spec, sender, now_us, awaited=message.pending_members
            )
            self._context.lost_states.pop(job, None)  # a queued job has had earlier workers
            holder = self._context.me.node if message.is_queued else message.holder
            self._context.out.emit(LoadJob(message.spec, message.state, holder))
            return
        loading.leader, loading.asked_us, loading.awaited = sender, now_us, message.pending_members
        loading.refusers = message.refusers
        if loading.loaded:
            self._send_ready(sender, loading)

    def _is_ready_for_queued(self, leader: MemberId, job: JobId) -> bool:
        """Return whether this member can load a queued job now; refuse one that it cannot store."""
        ledger = self._context.ledger
        # Peers serve a job's final state only until the next job starts.
        if ledger is None or ledger.running_job is not None or self._is_saving():
            return False
        if refusal := self._storage.refusal_of(job):
            self._context.out.send(leader, JobPrepared(job, refusal))
        return job in self._context.stored_jobs

    def _on_prepared(self, sender: MemberId, message: JobPrepared) -> None:
        """Count a member as ready, or record its refusal."""
        if message.note and not message.refusal:
            self._forward_warning(message)
        starting, ledger = self._pending_start, self._context.ledger
        if starting is None or starting.spec.id != message.job:
            if message.refusal and ledger is not None:
                self.queue_changes.on_refusal(sender, message, ledger)
            return
        if message.refusal:
            starting.refusals.add(sender, message.refusal, self._context.now_us)
        else:
            starting.prepared.add(sender)
            if message.round_us:
                starting.round_us[sender.node] = message.round_us
        self._check_refusals(starting)

    def first_reports(self, job: JobState) -> tuple[RoundReport, ...]:
        """Return the speeds that the members measured while loading the job, as round reports.

        With these reports, the first round already has shares in proportion to speed, or the
        fastest member as the solo trainer.
        """
        starting, spec = self._pending_start, job.spec
        if starting is None or starting.spec.id != spec.id:
            return ()
        units = spec.round_samples
        return tuple(
            RoundReport(node, units, round_us, 0, 0, 0, 0, is_origin=node == starting.origin.node)
            for node, round_us in sorted(starting.round_us.items())
        )

    def _send_ready(self, leader: MemberId, loading: _LoadingJob) -> None:
        reply = JobPrepared(loading.spec.id, "", loading.warning, loading.round_us)
        self._context.out.send(leader, reply)

    def warnings_of(self, job: JobId) -> tuple[str, ...]:
        """Return the members' warnings about a job that was submitted on this node."""
        return *self._warnings.get(job, ()), *self.installations.warnings_of(job)

    def describe_progress(self, job: JobId) -> str:
        """Describe the data transfers and installations for a job; empty if there are none."""
        texts = self.data.describe_progress(job), self.installations.describe_progress(job)
        return "; ".join(filter(None, texts))

    def _forward_warning(self, message: JobPrepared) -> None:
        """Store a member's warning for the user, or forward it to the submitting node."""
        job, starting, context = message.job, self._pending_start, self._context
        is_own = any(q.spec.id == job and q.origin == context.me.node for q in context.queue)
        if is_own or self._has_start_request(job):
            known = self._warnings.setdefault(job, [])
            if message.note not in known and len(known) < WARNINGS_MAX:
                known.append(message.note)
            if len(self._warnings) > JOB_HISTORY_MAX:
                del self._warnings[next(iter(self._warnings))]
        elif starting is not None and starting.spec.id == job and starting.origin != context.id:
            context.out.send(starting.origin, message)

    def _on_declined(self, message: Declined) -> None:
        """Queue the declined job if it may wait; otherwise unload it and reply to its users."""
        job = message.job
        if self._is_in_log(job) or self._is_queued(job):
            return
        # With a second request for the job, a user is stopping it.
        requests = [pending for pending in self._requests.values() if pending.propose.job == job]
        may_queue = len(requests) == 1 and requests[0].may_queue
        if not may_queue or message.fault is not RequestFault.BUSY:
            self._drop(job, message.fault, message.reason, message.round_us)
            return
        propose = self._requests.pop(requests[0].propose.request).propose
        assert propose.spec is not None, "a start request has a spec"
        self._loading.pop(job, None)
        self._withdrawn_jobs = [*self._withdrawn_jobs, job][-DECLINED_KEPT:]
        self._queue_job(propose.request, propose.spec, propose.state)

    def _queue_job(self, request: int, spec: JobSpec, state: StateDigest) -> None:
        self.queue_requests.submit(request, QueuedJob(spec, state, self._context.me.node))

    def tick(self, *, is_leader: bool) -> None:
        """Resend pending requests, expire unanswered ones, and monitor a starting job."""
        now_us, leader = self._context.now_us, self._context.leader
        for request in sorted(self._requests):
            pending = self._requests[request]
            if leader is not None:
                self._context.out.send_all(
                    self._context.takeover_candidates or (leader,), pending.propose
                )
            if self._will_be_answered(pending.propose):
                pending.deadline_us = now_us + REQUEST_TIMEOUT_US
            elif now_us >= pending.deadline_us:
                self._expire_request(request, leader)
        for job in sorted(self._loading):
            if now_us - self._loading[
                job
            ].asked_us >= REQUEST_TIMEOUT_US and not self._has_start_request(job):
                self._drop(job, RequestFault.UNREACHABLE, "no leader is preparing the job anymore")
        self.lost_workers.tick()
        self.data.tick()
        self.installations.tick()
        self.queue_changes.tick(is_leader=is_leader)
        self.queue_requests.tick()
        self._storage.tick()
        if self._pending_start is not None:
            self._check_preparation(is_leader=is_leader)
        elif is_leader and self._context.ledger is not None:
            self._start_queued(self._context.ledger)

    def requested_job_state(self) -> JobState | None:
        """Return the job state for the next entry, or None if no request changes it."""
        ledger = self._context.ledger
        if ledger is None:
            return None
        job = ledger.running_job
        if job is not None:
            reason = self._stop_reason(job.spec.id)
            return None if reason is None else job.ended(JobPhase.STOPPED, reason)
        starting = self._pending_start
        if starting is None or starting.is_trial or not self._is_prepared(starting, ledger.config):
            return None
        return JobState.started(starting.spec, starting.state)

    def _is_prepared(self, starting: _PendingStart, config: Config) -> bool:
        """Return whether enough members are ready for the job to start."""
        if self._awaited(starting, config):
            return False
        if starting.refusals.reasons and not starting.queued and needs_all_answers(starting.spec):
            return False
        return config.is_quorum(m for m in starting.prepared if self._context.peers.is_reachable(m))

    def committed(self, entry: Entry) -> None:
        """Reply to the requests whose effect is now in the log."""
        assert self._context.ledger is not None, "a committed entry is in the ledger"
        self._follow_queue(self._context.ledger)
        job = entry.job
        if job is None or job.spec.id != self._started_job:
            self._started_job = None  # after a recovery, a queued job may start again
        if job is None:
            return
        ended = job.phase is not JobPhase.RUNNING
        for request in sorted(self._requests):
            propose = self._requests[request].propose
            if propose.job != job.spec.id:
                continue
            if propose.kind is RequestKind.START_JOB or ended:
                del self._requests[request]
                self._context.out.emit(Reply(request, "", job.spec.id))
        if self._pending_start is not None and self._pending_start.spec.id == job.spec.id:
            self._pending_start = None
        loading = self._loading.pop(job.spec.id, None)
        is_start = not ended and self._started_job != job.spec.id
        if is_start:
            self._started_job = job.spec.id
            if loading is None or not loading.loaded:
                self._context.drop_state()
        if ended:
            self._stop_reasons.pop(job.spec.id, None)
        self.lost_workers.committed(job, is_start=is_start)

    def _follow_queue(self, ledger: Ledger) -> None:
        """Handle the changes of the job queue up to the newest entry."""
        before, queue = self._queue, ledger.entry.queue
        self._queue, starting = queue, self._pending_start
        if starting and starting.queued and starting.queued != self.queue_changes.next_job(ledger):
            self._pending_start = None
        self._storage.update()
        self.queue_requests.committed(ledger)
        log_job_end(self._context, ledger.entry.dropped)
        if queue == before:
            return
        for position, job in enumerate(ledger.waiting_jobs, start=1):
            if job.is_replicated and job not in before:
                log_job_queued(self._context, job.spec.id, position)
        for job in before:
            if not self._can_be_stopped(job.spec.id):
                self._drop(job.spec.id, RequestFault.FAILED, "it has left the queue")

    def preparing(self) -> tuple[tuple[JobSpec, tuple[str, ...]], ...]:
        """Return the jobs being prepared, each with the members known to be unready."""
        starting, config = self._pending_start, self._context.config
        awaited_by_job = {
            job: (loading.spec, loading.awaited) for job, loading in self._loading.items()
        }
        if starting is not None and config is not None:
            refused = starting.refusals.reasons
            awaited = tuple(m.node for m in self._awaited(starting, config) if m not in refused)
            awaited_by_job[starting.spec.id] = starting.spec, awaited
        jobs = (awaited_by_job[job] for job in sorted(awaited_by_job))
        return tuple((spec, tuple(map(self._context.name_of, nodes))) for spec, nodes in jobs)

    def refusers(self, job: JobId) -> tuple[str, ...]:
        """Return the names of the members known to have refused a job that is being prepared."""
        loading, starting = self._loading.get(job), self._pending_start
        nodes = () if loading is None else loading.refusers
        if starting is not None and starting.spec.id == job:
            nodes = tuple(member.node for member in starting.refusals.reasons)
        return tuple(sorted(map(self._context.name_of, nodes)))

    def _stop_reason(self, job: JobId) -> str | None:
        """Return the reason of a pending stop request for the job, or None."""
        observed = self._observed_stop
        if observed is not None and observed[0].job == job and self._context.now_us < observed[1]:
            return observed[0].reason
        return self._stop_reasons.get(job)

    def _add_request(self, propose: Propose, *, may_queue: bool = False) -> None:
        deadline_us = self._context.now_us + REQUEST_TIMEOUT_US
        self._requests[propose.request] = _Request(propose, deadline_us, may_queue)
        if self._context.leader is not None:
            self._context.out.send(self._context.leader, propose)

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

    def _has_start_request(self, job: JobId) -> bool:
        """Return whether a user on this node is waiting for the job to start."""
        return any(
            pending.propose.job == job and pending.propose.kind is RequestKind.START_JOB
            for pending in self._requests.values()
        )

    def _will_be_answered(self, propose: Propose) -> bool:
        """Return whether a leader is certain to reply eventually."""
        if propose.kind is RequestKind.START_JOB:
            return self._context.leader_has_quorum
        return self._can_be_stopped(propose.job) and self._context.can_serve_requests

    def _awaited(self, starting: _PendingStart, config: Config) -> tuple[MemberId, ...]:
        """Return the members that the job's start is waiting for."""
        unready = (self._unanswered if starting.queued else self._unready)(starting, config)
        if self._context.now_us - starting.started_us < DATA_WAIT_US:
            return unready
        if starting.queued:
            job, holders = starting.spec.id, self.queue_changes.holders(starting.spec.id)
            return tuple(m for m in unready if m in holders and not self.data.is_lacking(job, m))
        # With a built-in model, a member that loads slowly must not make the job slower than it
        # would be on one machine. A user's program waits for all members, so that the user learns
        # which members cannot run it.
        workload = workload_after(JobState.started(starting.spec, starting.state))
        if starting.spec.program is None and workload.solo_units:
            return ()
        return tuple(m for m in unready if not self.data.is_lacking(starting.spec.id, m))

    def _unready(self, starting: _PendingStart, config: Config) -> tuple[MemberId, ...]:
        """Return the reachable members that the job does not exclude and that are not ready."""
        return tuple(
            member
            for member in config.ids
            if member not in starting.prepared
            and member.node not in starting.spec.excluded_nodes
            and self._context.peers.is_reachable(member)
        )

    def _refuse(self, job: JobId, reason: str, leader: MemberId) -> None:
        """Report that this member cannot run a job that has not started."""
        self._context.out.log(Severity.ERROR, "job refused here", job=job, reason=reason)
        self._context.out.emit(UnloadJob(job, None))
        self._context.out.send(leader, JobPrepared(job, reason[:4000]))
        self._reply(job, RequestFault.UNFIT, f"{self._context.my_name} cannot run it: {reason}")

    def _drop(
        self, job: JobId, fault: RequestFault, reason: str, round_us: RoundTimes = ()
    ) -> None:
        """Unload a job that will not start, and reply to its pending requests."""
        if self._loading.pop(job, None) is not None:
            self._context.out.emit(UnloadJob(job, None))
        self._reply(job, fault, reason, round_us)

    def _reply(
        self, job: JobId, fault: RequestFault, reason: str, round_us: RoundTimes = ()
    ) -> None:
        """Reply to the pending requests for a job that will not start."""
        for request in sorted(self._requests):
            propose = self._requests[request].propose
            if propose.job == job:
                del self._requests[request]
                error = "" if propose.kind is RequestKind.STOP_JOB else reason
                self._context.out.emit(Reply(request, error, job, fault, round_us=round_us))

    def _start_preparation(self, sender: MemberId, message: Propose) -> None:
        ledger = self._context.ledger
        if ledger is None or message.spec is None:
            return
        if self._is_in_log(message.job):
            return
        running_job = ledger.running_job
        if running_job is not None:
            running = f"job {running_job.spec.id} is running; stop it first"
            self._decline(sender, message, RequestFault.BUSY, running)
            return
        declined = self._declined.get(message.job)
        if declined is not None:
            self._context.out.send(sender, declined)
            return
        ahead = self._pending_start or next(iter(ledger.waiting_jobs), None)
        if ahead is not None:
            if ahead.spec.id != message.job:
                other = f"job {ahead.spec.id} is about to start; wait for it or stop it"
                self._decline(sender, message, RequestFault.BUSY, other)
            return
        if error := exclusion_error(
            ledger.config, message.spec.excluded_nodes, self._context.name_of
        ):
            self._decline(sender, message, RequestFault.USAGE, error)
            return
        fields = message.spec, message.state, sender, message.request, self._context.now_us
        self._pending_start = _PendingStart(*fields, is_trial=message.is_trial)
        self._send_prepare_job()

    def _start_queued(self, ledger: Ledger) -> None:
        """Start preparing the head of the queue, if no job is running."""
        job = self.queue_changes.next_job(ledger)
        if job is not None:
            origin, now_us = self.queue_changes.origin_of(job), self._context.now_us
            self._pending_start = _PendingStart(job.spec, job.initial_state, origin, 0, now_us, job)
            self._send_prepare_job()

    def _drop_queued(self, job: QueuedJob, phase: JobPhase, reason: str) -> None:
        """End a waiting job. The members unload it when it leaves the queue."""
        self.queue_changes.drop(job, phase, reason)
        if self._pending_start is not None and self._pending_start.spec.id == job.spec.id:
            self._pending_start = None

    def _check_preparation(self, *, is_leader: bool) -> None:
        """Resend ``PrepareJob`` and check for refusals; abandon the start if not the leader.

        The message may have been lost, or a member may have reconnected.
        """
        if not is_leader:
            self._pending_start = None
        elif self._context.now_us // TICK_US % 4 == 0:
            self._send_prepare_job()
        if self._pending_start is not None:
            self._check_refusals(self._pending_start)
        starting, config = self._pending_start, self._context.config
        if starting and starting.is_trial and config and self._is_prepared(starting, config):
            self._decline_start(RequestFault.FAILED, "", tuple(sorted(starting.round_us.items())))

    def _send_prepare_job(self) -> None:
        """Send ``PrepareJob`` to the members, including ready ones so that they keep the job."""
        starting = self._pending_start
        config = self._context.config
        if starting is None or config is None:
            return
        spec, origin, is_queued = starting.spec, starting.origin, starting.queued is not None
        direct, relayed = (
            tuple(member for member in members if member.node not in spec.excluded_nodes)
            for members in split_by_reach(self._context, origin)
        )
        awaited = tuple(
            m.node for m in self._unanswered(starting, config) if is_queued or m != origin
        )
        refused = starting.refusals.reasons
        refusers = tuple(member.node for member in config.ids if member in refused)

        def ask(members: tuple[MemberId, ...], holder: MemberId) -> None:
            # A member that has refused would run the program again, and refuse again.
            members = tuple(member for member in members if member not in refused)
            starting.asked_members.update(members)
            request = PrepareJob(spec, starting.state, holder.node, awaited, refusers, is_queued)
            self._context.out.send_all(members, request)

        if is_queued:
            ask(tuple(m for m in config.ids if m.node not in spec.excluded_nodes), origin)
            return
        ask(direct, origin)
        # All members reach the leader, so it relays the initial state. If the job excludes the
        # leader, another member does.
        others = (member for member in direct if member in starting.prepared and member != origin)
        relay = next(others, None) if self._context.id not in direct else self._context.id
        if relay is not None and relay in starting.prepared:  # the relay has the initial state
            ask(relayed, relay)

    def _unanswered(self, starting: _PendingStart, config: Config) -> tuple[MemberId, ...]:
        """Return the unready members that have not refused the job."""
        refused = starting.refusals.reasons
        return tuple(m for m in self._unready(starting, config) if m not in refused)

    def _check_refusals(self, starting: _PendingStart) -> None:
        """Decline a refused job once all members have replied or the wait has expired."""
        context, config, refusals = self._context, self._context.config, starting.refusals
        if config is not None and starting.queued is not None:
            self._check_quorum(starting.queued, starting, config)
            return
        if config is None or not refusals.reasons:
            return
        spec, awaited = starting.spec, self._unanswered(starting, config)
        # If the origin refused, it has already replied to its user. A data transfer may take hours,
        # so it is not waited for.
        is_loading = (
            needs_all_answers(spec)
            and starting.origin not in refusals.reasons
            and any(
                m in starting.asked_members and not self.data.is_lacking(spec.id, m)
                for m in awaited
            )
        )
        if refusals.should_decline(awaited, context.now_us, is_loading=is_loading):
            text = refusals.text(context, spec, starting.origin, awaited)
            self._decline_start(RequestFault.UNFIT, text)

    def _check_quorum(self, job: QueuedJob, starting: _PendingStart, config: Config) -> None:
        """Fail a queued job if the members that are not excluded or refusing are not a quorum."""
        context, excluded, refusals = self._context, job.spec.excluded_nodes, starting.refusals
        able = (m for m in config.ids if m.node not in excluded and m not in refusals.reasons)
        if not config.is_quorum(able):
            reason = exclusion_error(config, excluded, context.name_of)
            reason = reason or refusals.text(context, job.spec, starting.origin, ())
            self._drop_queued(job, JobPhase.FAILED, reason)

    def _decline_start(self, fault: RequestFault, reason: str, round_us: RoundTimes = ()) -> None:
        starting = self._pending_start
        config = self._context.config
        if starting is None or config is None:
            return
        self._pending_start = None
        # The request may be resent while this reply is in transit, or if the reply is lost.
        declined = Declined(starting.request, starting.spec.id, reason, fault, round_us)
        self._declined[starting.spec.id] = declined
        if len(self._declined) > DECLINED_KEPT:
            oldest = next(iter(self._declined))
            del self._declined[oldest]
            self._stop_reasons.pop(oldest, None)
        self._context.out.send_all(config.ids, declined)

    def _decline(
        self, sender: MemberId, message: Propose, fault: RequestFault, reason: str
    ) -> None:
        self._context.out.send(sender, Declined(message.request, message.job, reason, fault))

    def _expire_request(self, request: int, leader: MemberId | None) -> None:
        pending = self._requests.pop(request)
        name = "unknown" if leader is None else self._context.name_of(leader.node)
        seconds = REQUEST_TIMEOUT_US // 1_000_000
        error = f"the leader ({name}) did not complete the request within {seconds} s"
        self._context.out.emit(Reply(request, error, pending.propose.job, RequestFault.UNREACHABLE))
        if pending.propose.kind is RequestKind.START_JOB:
            self._drop(pending.propose.job, RequestFault.UNREACHABLE, error)
            self._withdraw(pending.propose.job, error)
        else:
            self._stop_reasons.pop(pending.propose.job, None)

    def _withdraw(self, job: JobId, reason: str) -> None:
        """Ensure that a job cannot start after its user was notified that it failed."""
        self._withdrawn_jobs = [*self._withdrawn_jobs, job][-DECLINED_KEPT:]
        if self._pending_start is not None and self._pending_start.spec.id == job:
            self._decline_start(RequestFault.UNREACHABLE, reason)
