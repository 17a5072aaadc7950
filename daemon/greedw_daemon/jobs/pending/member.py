"""A member's side of another machine's pending job.

Rules:

1. The member loads, checks and times the job, and reports the result to the script's machine.
2. It fetches each published state of the script, and keeps the newest one.
3. It starts the job from that state if the script has died, or if the script's machine has been
   disconnected for ``SILENCE_US``. Members try that in turn, in the order of the config.
4. It gives up the job when that is withdrawn, or when the log has it.
"""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace

from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.jobs.pending.services import PendingServices
from greedw_daemon.jobs.pending.state_files import delete_states, state_name, verify_state
from greedw_daemon.store.entries import script_entry
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.tasks import TaskSet
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import DaemonError, DataSetError, PeerError
from greedw_p2p.ids import ContentDigest, JobId, MemberId
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.log.hand_over import after_steps, planned_job
from greedw_p2p.log.history import RunState
from greedw_p2p.wire.pending_messages import PENDING_NOTES_MAX, JobPending, PendingJobLoaded

SILENCE_US: Final = 15_000_000
"""Time without a message after which the script counts as dead. An upgrade takes less."""

TURN_US: Final = 5_000_000
"""Time that each member gets to start the job before the next one tries."""

_POLL_S: Final = 0.1
_RETRY_S: Final = 2.0

log = get_logger()


@dataclass(slots=True)
class _Job:
    request: JobRequest
    run: JobId
    origin: MemberId
    message: JobPending
    heard_us: int = 0
    report: PendingJobLoaded | None = None
    stored_step: int | None = None
    task: asyncio.Task[None] | None = None


class PendingMember:
    """The pending jobs of other machines. Only the one with the turn in the queue is announced."""

    def __init__(self, services: PendingServices) -> None:
        self._services = services
        self._jobs: dict[JobId, _Job] = {}
        self._tasks = TaskSet()

    def programs(self) -> list[ContentDigest]:
        """Return the programs that are in use."""
        return [ContentDigest(bytes.fromhex(job.request.program)) for job in self._jobs.values()]

    def on_message(self, sender: MemberId, message: JobPending) -> None:
        """Begin, update or give up a job."""
        job = self._jobs.get(message.job)
        if not message.request:
            if job is not None and job.task is not None and job.origin.node == sender.node:
                job.task.cancel()
            return
        if job is None and (job := self._begin(sender, message)) is None:
            return
        if job.origin.node == sender.node:
            job.origin, job.message, job.heard_us = sender, message, monotonic_us()
            self._report(job)

    async def close(self) -> None:
        """Give up all jobs."""
        await self._tasks.close()

    def _begin(self, sender: MemberId, message: JobPending) -> _Job | None:
        if self._services.is_in_log(message.job):
            return None
        try:
            request = JobRequest.parse(json.loads(message.request))
        except (DaemonError, ValueError, TypeError, RecursionError) as error:
            refusal = f"its request cannot be read: {error}"[:TEXT_CHARS_MAX]
            self._services.send(sender, PendingJobLoaded(message.job, refusal))
            return None
        if request.kind != PROGRAM or request.run is None:
            return None
        job = self._jobs[message.job] = _Job(request, request.run, sender, message)
        job.task = self._tasks.start(self._serve(job), f"pending {message.job}")
        return job

    def _report(self, job: _Job) -> None:
        if job.report is not None:
            self._services.send(job.origin, job.report)

    async def _serve(self, job: _Job) -> None:
        services, name = self._services, job.message.job
        try:
            spec = await self._load(job)
            if await self._wait_for_death(job) and spec is not None:
                await self._start(job, spec)
            while services.jobs.pending(name) and services.is_active(name):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)  # the leader is about to ask for the worker
        finally:
            del self._jobs[name]
            if services.jobs.pending(name) is not None:
                services.jobs.discard_pending(name)
            delete = partial(delete_states, services.context.store, job.run, name)
            asyncio.get_running_loop().run_in_executor(None, delete)

    async def _load(self, job: _Job) -> JobSpec | None:
        jobs, name, spec = self._services.jobs, job.message.job, None
        try:
            spec, notes = await jobs.prepare_pending(name, job.request, job.origin.node)
        except DaemonError as error:
            refusal = f"{error}. {error.hint}" if error.hint else str(error)
            job.report = PendingJobLoaded(name, refusal[:TEXT_CHARS_MAX])
        else:
            if (active := jobs.pending(name)) is not None and spec.script is not None:
                if active.machine_warning:
                    notes = f"warning: {self._services.me.name} {active.machine_warning}", *notes
                notes = tuple(note[:TEXT_CHARS_MAX] for note in notes[:PENDING_NOTES_MAX])
                timing = jobs.step_time_of(name), active.rounding_signature
                job.report = PendingJobLoaded(name, "", spec, *timing, notes)
        self._report(job)
        return spec if spec is not None and spec.script is not None else None

    async def _wait_for_death(self, job: _Job) -> bool:
        """Fetch the script's states. Return whether this member is to start the job."""
        services, dead_us = self._services, None
        while not services.is_in_log(job.message.job):
            await self._fetch_state(job)
            now_us, has_died = monotonic_us(), job.message.has_died
            if now_us - job.heard_us > SILENCE_US:
                state = services.state_of(job.run)
                is_connected = any(peer.node == job.origin.node for peer in services.peers())
                has_died = state is RunState.INTERRUPTED or (
                    state is RunState.RUNNING and not is_connected
                )
                if not has_died and now_us - job.heard_us > 2 * SILENCE_US:
                    return False
            can_start = has_died and not services.node.submission_blocker(now_us)
            dead_us = (dead_us or now_us) if can_start else None
            if dead_us is not None and now_us - dead_us >= TURN_US * self._position(job):
                # The start of a later job may be after the script's resume point.
                return job.stored_step is not None or not job.request.is_repeated
            await asyncio.sleep(_POLL_S)
        return False

    def _position(self, job: _Job) -> int:
        """Return the number of connected members that try to start the job before this one."""
        services, ledger = self._services, self._services.node.ledger
        able = {peer.node for peer in services.peers()} - {job.origin.node, *job.request.without}
        nodes = () if ledger is None else ledger.config.nodes
        earlier = nodes[: nodes.index(services.me.node)] if services.me.node in nodes else nodes
        return len(able.intersection(earlier))

    async def _fetch_state(self, job: _Job) -> None:
        state, report, store = job.message.state, job.report, self._services.context.store
        if state is None or report is None or report.refusal or state.step <= report.fetched_step:
            return
        try:
            await store.fetch(
                script_entry(job.run),
                state_name(report.job, state.step),
                verify=partial(verify_state, state),
                holder=job.origin.node,
            )
        except PeerError:
            await asyncio.sleep(_RETRY_S)
            return
        except (DataSetError, OSError) as error:  # the earlier state is still a valid start
            log.warning("script's state not stored", job=report.job, reason=str(error))
        else:
            job.stored_step = state.step
            await asyncio.to_thread(delete_states, store, job.run, report.job, {state.step})
        job.report = replace(report, fetched_step=state.step)
        self._report(job)

    async def _start(self, job: _Job, spec: JobSpec) -> None:
        services, path = self._services, None
        if (ledger := services.node.ledger) is None:
            return
        if job.stored_step is not None:
            spec = after_steps(spec, job.stored_step)
            name = state_name(spec.id, job.stored_step)
            path = services.context.store.path(script_entry(job.run), name)
        nodes = {services.me.node, *(peer.node for peer in services.peers())}
        own = services.jobs.step_time_of(spec.id)
        times = {n: own for n in ledger.config.nodes if n in nodes and n not in spec.excluded_nodes}
        if not times:
            return
        spec, _ = planned_job(spec, ledger.view, ledger.config, times, {}, services.me.node)
        log.info("job starts without its script", job=spec.id, step=job.stored_step or 0)
        with suppress(DaemonError):  # the next member tries, and a restart needs no job
            await services.submissions.take_over(spec, path)
