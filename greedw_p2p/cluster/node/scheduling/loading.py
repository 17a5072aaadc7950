"""A member's part of a job's start: it loads the job, and answers the leader's ``PrepareJob``.

Rules:

1. A member loads a job as it is listed in the queue, which also times it. If the leader has chosen
   another execution mode, the same worker then changes to that mode.
2. A job that has waited is loaded from the member's own copy, once the previous job's final state
   is saved.
3. A job is unloaded if it leaves the queue without starting, or if no leader asks for it anymore.
4. A submitter that the job excludes keeps its worker until the start, to serve the initial state.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from greedw_p2p.cluster.log.job_queue import QueuedJob
from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.effects import LoadJob, Severity, UnloadJob
from greedw_p2p.cluster.node.events import JobLoaded
from greedw_p2p.cluster.node.scheduling.queue_storage import REASON_CHARS_MAX, QueueStorage
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import NO_STATE, JobId, MemberId
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.wire.messages import JobPrepared, PrepareJob

KEEP_LOADED_US: Final = 15_000_000
"""Time that a job stays loaded after the last ``PrepareJob``."""


@dataclass(slots=True)
class _Load:
    """A job that this member is loading, has loaded or has refused."""

    job: QueuedJob
    spec: JobSpec
    """The job in the mode that the worker was last asked for."""

    asked_us: int
    leader: MemberId | None = None
    request: PrepareJob | None = None
    loaded: JobLoaded | None = None
    """The worker's report for ``spec``."""

    step_time: StepTime | None = None
    """The timing of the job as it is listed."""

    warning: str = ""
    refusal: JobPrepared | None = None


class JobLoading:
    """The jobs that have a worker on this node and have not started."""

    def __init__(
        self, context: Context, storage: QueueStorage, is_saving: Callable[[], bool]
    ) -> None:
        """``is_saving`` returns whether the previous job's final state is still being saved."""
        self._context = context
        self._storage = storage
        self._is_saving = is_saving
        self._loads: dict[JobId, _Load] = {}

    def __contains__(self, job: JobId) -> bool:
        """Return whether a job is loading or loaded."""
        return job in self._loads and not self._loads[job].refusal

    @property
    def specs(self) -> tuple[JobSpec, ...]:
        """The jobs that are loading or loaded."""
        return tuple(load.spec for load in self._loads.values() if not load.refusal)

    def request_for(self, job: JobId) -> PrepareJob | None:
        """Return the leader's newest request for a job."""
        return self._loads[job].request if job in self._loads else None

    def add_submitted(
        self, job: QueuedJob, step_time: StepTime, rounding_signature: int, note: str
    ) -> None:
        """Record a job that was loaded for its submission on this node."""
        loaded = JobLoaded(job.spec, job.initial_state, rounding_signature=rounding_signature)
        self._loads[job.spec.id] = _Load(
            job,
            job.spec,
            self._context.now_us,
            loaded=loaded,
            step_time=step_time,
            warning=self._warning(note),
        )

    def forget(self, job: JobId) -> None:
        """Leave a job's worker to the caller."""
        self._loads.pop(job, None)

    def unload(self, job: JobId) -> None:
        """Stop the worker of a job that will not start."""
        if job in self:
            self._context.out.emit(UnloadJob(job, None))
        self.forget(job)

    def on_prepare_job(self, leader: MemberId, request: PrepareJob) -> None:
        """Start loading a job, or answer the leader."""
        context, ledger = self._context, self._context.ledger
        job = None if ledger is None or ledger.running_job else ledger.queued(request.job)
        if job is None:
            return
        if request.job not in self._loads:
            if context.me.node in job.spec.exclusion:
                return
            if not job.is_immediate and not self._can_load_copy(leader, request.job):
                return
            self._loads[request.job] = _Load(job, job.spec, context.now_us)
            context.lost_states.pop(request.job, None)  # the job may have had earlier workers
            holder = request.holder if job.is_immediate else context.me.node
            context.out.emit(LoadJob(job.spec, job.initial_state, holder))
        load = self._loads[request.job]
        load.leader, load.request, load.asked_us = leader, request, context.now_us
        self._answer(load)

    def loaded(self, event: JobLoaded) -> None:
        """Record that the worker is ready."""
        load = self._loads.get(event.spec.id)
        if load is None or load.refusal or load.spec != event.spec:
            return
        load.loaded, load.step_time = event, load.step_time or event.step_time
        load.warning = self._warning(event.note) or load.warning
        self._answer(load)

    def refuse(self, job: JobId, reason: str, diagnosis: Diagnosis) -> None:
        """Report that this member cannot run a job that it was loading."""
        load = self._loads[job]
        load.loaded = None
        load.refusal = JobPrepared(job, reason[:REASON_CHARS_MAX], diagnosis=diagnosis)
        self._context.out.log(Severity.ERROR, "job refused here", job=job, reason=reason)
        self._context.out.emit(UnloadJob(job, None))
        self._answer(load)

    def has_initial_state(self, job: JobState) -> bool:
        """Return whether the worker has the mode and the state with which a job has started."""
        load = self._loads.get(job.spec.id)
        loaded = None if load is None else load.loaded
        return loaded is not None and (loaded.spec, loaded.state) == (job.spec, job.initial_state)

    def expire(self, is_awaited: Callable[[JobId], bool]) -> None:
        """Unload the jobs that no leader asks for, unless a user on this node is waiting."""
        for job, load in tuple(self._loads.items()):
            if self._context.now_us - load.asked_us >= KEEP_LOADED_US and not is_awaited(job):
                self.unload(job)

    def _warning(self, note: str) -> str:
        return note and f"{self._context.my_name} {note}"[:TEXT_CHARS_MAX]

    def _can_load_copy(self, leader: MemberId, job: JobId) -> bool:
        """Return whether this member can load a stored job now; refuse one that it cannot store."""
        if self._is_saving():  # peers serve a job's final state only until the next job starts
            return False
        if refusal := self._storage.refusal_of(job):
            self._context.out.send(leader, refusal)
        return job in self._context.stored_jobs

    def _answer(self, load: _Load) -> None:
        """Send a refusal or the readiness, or first change to the leader's mode."""
        out, request = self._context.out, load.request
        is_excluded = self._context.me.node in load.spec.exclusion
        if load.leader is None or request is None or is_excluded:
            return
        if load.refusal:
            out.send(load.leader, load.refusal)
        elif load.loaded is None or load.step_time is None:
            return
        elif (spec := load.job.spec_in(request.chosen)) != load.spec:
            load.spec, load.loaded = spec, None
            out.emit(LoadJob(spec, NO_STATE, self._context.me.node))
        else:
            ready = load.warning, load.step_time, request.chosen, load.loaded.state
            out.send(
                load.leader, JobPrepared(request.job, "", *ready, load.loaded.rounding_signature)
            )
