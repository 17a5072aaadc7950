"""The side of a pending job on the machine of its script.

Rules:

1. The job has a reservation in the queue. While that is the head, the other members load the job.
2. This machine loads it only when the script asks, because a forecast promises a gain. Its worker
   inspects the job again, because only it has the script's own device and packages.
3. The hand-over waits only briefly for members that load slowly (``answers.py``). They join
   the job when they are ready.
4. The script publishes a state only when all members have the previous one. A member therefore has
   one of the last two, whose resume points the script keeps.
5. If the script dies, its newest state is published, and a member starts the job.
6. A run that has to wait queues an ordinary job, which needs neither its script nor its machine.
   The reservation is behind that job, and becomes the head if the script stops the job.
"""

import asyncio
import json
import os
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.jobs.job_request import JobRequest, given_fields
from greedw_daemon.jobs.pending.answers import MemberAnswers
from greedw_daemon.jobs.pending.records import Forecast, PendingStatus, PendingUpdate, SavedState
from greedw_daemon.jobs.pending.services import PendingServices
from greedw_daemon.jobs.pending.state_files import delete_states, state_name, store_state
from greedw_daemon.jobs.replies import SubmissionReply
from greedw_daemon.store.entries import PACKED, program_entry, script_entry
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, DataSetError, Exit
from greedw_p2p.ids import ContentDigest, JobId, MemberId, NodeId
from greedw_p2p.limits import QUEUE_LENGTH_MAX
from greedw_p2p.log.hand_over import publication_us, transfer_us
from greedw_p2p.log.history import RunState
from greedw_p2p.log.job_queue import has_turn, turn_id
from greedw_p2p.wire.messages import JobExpected
from greedw_p2p.wire.pending_messages import JobPending, PendingJobLoaded, ScriptState

ANNOUNCEMENT_US: Final = 2_000_000
FORECAST_US: Final = 10_000_000
"""The intervals at which a job is announced, and at which its forecast is renewed."""

UNLISTED_US: Final = 5_000_000
"""Time after a script's call in which its run counts as running. Runs are read periodically."""

ABANDONED_US: Final = 300_000_000
"""Time that the members get to start the job of a dead script, while the queue waits."""

log = get_logger()


@dataclass(slots=True)
class _Job:
    update: PendingUpdate
    excluded: tuple[NodeId, ...]
    answers: MemberAnswers
    called_us: int = 0
    request: JobRequest | None = None
    imports: JobExpected | None = None
    """The libraries for this machine's worker, until the members have answered."""

    pins: ExitStack = field(default_factory=ExitStack)
    announced_us: int = 0
    state: ScriptState | None = None
    published_us: int = 0
    publication: asyncio.Task[None] | None = None
    tried_step: int = 0
    died_us: int | None = None
    worker: asyncio.Task[None] | None = None
    forecast: tuple[int, Forecast | None] = (0, None)
    is_starting: bool = False


class PendingOrigin:
    """The pending jobs of this machine's scripts."""

    def __init__(self, services: PendingServices) -> None:
        self._services = services
        self._jobs: dict[JobId, _Job] = {}
        self._tasks = TaskSet()

    @property
    def jobs(self) -> tuple[JobId, ...]:
        """The jobs that need a reservation."""
        return tuple(self._jobs)

    def programs(self) -> list[ContentDigest]:
        """Return the programs that are in use."""
        requests = (job.request for job in self._jobs.values() if job.request is not None)
        return [ContentDigest(bytes.fromhex(request.program)) for request in requests]

    def update(self, update: PendingUpdate) -> PendingStatus:
        """Take a script's news, and return the job's status; raises DaemonError."""
        services, now_us = self._services, monotonic_us()
        if services.is_in_log(update.job):
            return PendingStatus(services.me.name, has_started=True)
        if (job := self._jobs.get(update.job)) is None:
            excluded = services.submissions.resolve_excluded(update.without)
            if services.me.node in excluded:
                return PendingStatus(services.me.name, must_wait=True)
            if update.replaces is not None and not self._has_spare_place():
                return PendingStatus(services.me.name, must_wait=True)
            for earlier in [n for n, one in self._jobs.items() if one.update.run == update.run]:
                self._drop(earlier)
            job = _Job(update, excluded, MemberAnswers(services, excluded), published_us=now_us)
            self._jobs[update.job] = job
        job.update, job.called_us = update, now_us
        if job.request is None and update.request is not None and not update.is_observing:
            self._accept(job, JobRequest.parse(update.request))
        if update.wants_worker and job.worker is None and job.request is not None:
            job.worker = self._tasks.start(self._load(job, job.request), f"load {update.job}")
        elif not update.wants_worker and job.worker is not None:
            job.worker.cancel()
            job.worker = job.answers.own = None
            services.jobs.discard_pending(update.job)
        self._advance(job, now_us)
        return self._status(job, now_us)

    async def hand_over(self, name: JobId, state: SavedState | None) -> SubmissionReply:
        """Start a job from its script's state, or else from its own start; raises DaemonError."""
        services, job, path = self._services, self._jobs.get(name), None
        if job is None or job.answers.own is None:
            raise DaemonError("the daemon has restarted", exit_code=Exit.NOT_RUNNING)
        job.is_starting = True
        try:
            if state is not None:
                await self._store(job, state)
                entry = script_entry(job.update.run)
                path = services.context.store.path(entry, state_name(name, state.step))
            step_us = job.update.step_us
            spec, reply = job.answers.plan(None if state is None else state.step, step_us)
            await services.submissions.take_over(spec, path, job.answers.late_nodes(), step_us)
        except (OSError, DataSetError) as error:
            raise DaemonError(f"the script's state cannot be stored: {error}") from error
        finally:
            self._drop(name)
        services.history.set_data_description(name, reply.data_description)
        return reply

    async def withdraw(self, name: JobId) -> None:
        """End a pending job, also if the members have started it."""
        self._drop(name)
        if self._services.is_active(name):
            with suppress(DaemonError):  # it has ended by itself
                await self._services.submissions.stop(name, "the script no longer uses this job")

    def first_step_of(self, name: JobId) -> int | None:
        """Return the step after which a job has started, if it has; raises DaemonError."""
        services = self._services
        if reason := services.node.submission_blocker(monotonic_us()):
            raise DaemonError(reason, exit_code=Exit.UNREACHABLE)
        ledger, job = services.node.ledger, self._jobs.get(name)
        if (ledger is not None and ledger.queued(name)) or (job is not None and job.is_starting):
            raise DaemonError(f"the job {name} is starting", exit_code=Exit.UNREACHABLE)
        states = *services.history.states(), *(one.state for one in services.node.records())
        scripts = (state.spec.script for state in states if state.spec.id == name)
        return next((script.first_step for script in scripts if script is not None), None)

    def on_message(self, sender: MemberId, message: PendingJobLoaded) -> None:
        """Record a member's answer."""
        if (job := self._jobs.get(message.job)) is not None and job.answers.add(sender, message):
            job.forecast = 0, None

    def tick(self) -> None:
        """Repeat the announcements, and handle the scripts that have ended or died."""
        services, now_us = self._services, monotonic_us()
        for name, job in tuple(self._jobs.items()):
            if job.is_starting:
                continue
            state = services.state_of(job.update.run)
            if now_us - job.called_us < UNLISTED_US:
                state = RunState.RUNNING
            if state is RunState.INTERRUPTED and job.died_us is None:
                job.died_us, job.announced_us = now_us, 0
            if job.died_us is None:
                is_over = state is not RunState.RUNNING
            else:
                is_over = state is not RunState.INTERRUPTED or now_us - job.died_us > ABANDONED_US
                is_over |= not _can_continue(job)
            if is_over or services.is_in_log(name):
                self._drop(name)
            else:
                self._advance(job, now_us)

    async def close(self) -> None:
        """Forget all jobs. Their scripts offer them again to the next incarnation."""
        await self._tasks.close()
        for job in self._jobs.values():
            job.pins.close()

    def _has_spare_place(self) -> bool:
        """Return whether a run may take a second place in the queue. Other jobs need them more."""
        ledger = self._services.node.ledger
        return ledger is not None and 2 * len(ledger.entry.queue) <= QUEUE_LENGTH_MAX

    def _accept(self, job: _Job, request: JobRequest) -> None:
        context = self._services.context
        job.pins.enter_context(context.programs.submitting(request))
        try:
            packed = context.store.path(program_entry(bytes.fromhex(request.program)), PACKED)
            nbytes = packed.stat().st_size
        except OSError as error:
            raise DaemonError(f"the job's files are not stored: {error}") from error
        job.request = replace(request, without=job.excluded, program_bytes=nbytes)
        if (imports := self._services.jobs.end_announcement(job.update.run)) is not None:
            job.imports = replace(imports, job=job.update.job)

    def _advance(self, job: _Job, now_us: int) -> None:
        """Publish a state and announce the job, if that is due."""
        saved, ledger = job.update.state, self._services.node.ledger
        is_new = saved is not None and saved.step > job.tried_step
        if job.publication is not None and not job.publication.done():
            is_new = True
        elif saved is not None and is_new and (saved.is_published or job.died_us is not None):
            job.tried_step = saved.step
            job.publication = self._tasks.start(self._publish(job, saved), "publish a state")
        if job.request is None or now_us - job.announced_us < ANNOUNCEMENT_US:
            return
        # A job keeps its members while the cluster has no quorum to renew its reservation.
        if job.answers.are_asked or (ledger and has_turn(ledger.entry.queue, job.update.job)):
            job.announced_us = now_us
            job.answers.note_request(now_us)
            request = json.dumps(given_fields(job.request)).encode()
            has_died = job.died_us is not None and not is_new
            self._send(JobPending(job.update.job, request, job.state, has_died), job.excluded)
            if not job.answers.loading():
                job.imports = None
            if job.imports is not None and job.worker is None:
                self._services.jobs.load_own_announcement(job.imports)

    def _send(self, message: JobPending, excluded: tuple[NodeId, ...]) -> None:
        for peer in self._services.peers():
            if peer.node not in excluded:
                self._services.send(peer.id, message)

    async def _publish(self, job: _Job, saved: SavedState) -> None:
        store, update = self._services.context.store, job.update
        try:
            job.state = await self._store(job, saved)
        except (OSError, DataSetError) as error:
            log.warning("script's state not published", job=update.job, reason=str(error))
            return
        finally:
            job.published_us, job.announced_us = monotonic_us(), 0
        await asyncio.to_thread(
            delete_states, store, update.run, update.job, range(saved.step, 2**62)
        )

    async def _store(self, job: _Job, saved: SavedState) -> ScriptState:
        store, names = self._services.context.store, (job.update.run, job.update.job)
        path = Path(os.fsdecode(saved.path))
        return await asyncio.to_thread(store_state, store, *names, saved.step, path)

    async def _load(self, job: _Job, request: JobRequest) -> None:
        services, name = self._services, job.update.job
        try:
            spec, notes = await services.jobs.prepare_pending(name, request, services.me.node)
        except DaemonError as error:
            job.answers.refuse_here(error)
        else:
            job.answers.add_own(spec, notes)
        job.forecast = 0, None

    def _status(self, job: _Job, now_us: int) -> PendingStatus:
        services, answers, update = self._services, job.answers, job.update
        if (ledger := services.node.ledger) is None:
            return PendingStatus(services.me.name)
        if job.forecast[1] is None or now_us - job.forecast[0] > FORECAST_US:
            job.forecast = now_us, answers.forecast(update.steps_done, update.step_us, now_us)
        spec, receivers = answers.spec, answers.candidates()
        nbytes = update.state_bytes if spec is None else spec.state_bytes
        sending_us = transfer_us(ledger.view, services.me.node, receivers, nbytes)
        # The script asks for a worker only after it has seen a forecast.
        expects_job = update.wants_worker or answers.are_recent(now_us)
        interval_us = publication_us(sending_us, len(receivers), nbytes, expects_job=expects_job)
        is_due = now_us - job.published_us > interval_us
        is_due &= job.publication is None or job.publication.done()
        ahead = ledger.running_job or next(iter(ledger.waiting_jobs), None)
        order = [one.spec.id for one in (ledger.running_job, *ledger.waiting_jobs) if one]
        return PendingStatus(
            services.me.name,
            has_turn=has_turn(ledger.entry.queue, update.job) and ledger.running_job is None,
            must_wait=ahead is not None and not _is_of(ahead.spec, update),
            transfer_us=sending_us,
            refusal=answers.refusal(),
            warnings=answers.warnings(),
            loading=answers.loading(),
            activities=services.node.describe_loading(update.job),
            forecast=job.forecast[1],
            has_worker=answers.own is not None,
            wants_state=is_due and answers.have_fetched(0 if job.state is None else job.state.step),
            is_queued=update.replaces in order[1:],
            is_next=ledger.running_job is None
            and order[:2] == [update.replaces, turn_id(update.job)],
            awaits_members=answers.awaits_members(now_us),
        )

    def _drop(self, name: JobId) -> None:
        services = self._services
        if (job := self._jobs.pop(name, None)) is None:
            return
        job.pins.close()
        services.jobs.end_announcement(job.update.run)
        if not services.is_in_log(name):
            self._send(JobPending(name), job.excluded)
            if job.worker is not None:
                job.worker.cancel()
            services.jobs.discard_pending(name)
        delete = partial(delete_states, services.context.store, job.update.run, name)
        asyncio.get_running_loop().run_in_executor(None, delete)


def _can_continue(job: _Job) -> bool:
    """Return whether a member could start the job of a dead script."""
    has_start = job.request is not None and (job.update.state or not job.request.is_repeated)
    return bool(has_start) and job.answers.has_candidates()


def _is_of(spec: JobSpec, update: PendingUpdate) -> bool:
    """Return whether a job in the log is a pending job's reservation, or belongs to its run."""
    return spec.id == turn_id(update.job) or spec.run == update.run
