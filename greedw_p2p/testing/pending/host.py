"""A simulated daemon: it performs the effects of a real ``PendingNode``."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.facts import Facts, LogPlace
from greedw_p2p.cluster.pending.node import JobEffects, PendingNode
from greedw_p2p.config import Member
from greedw_p2p.description.program_settings import ProgramFindings
from greedw_p2p.errors import Cause
from greedw_p2p.ids import NO_CONTENT, Incarnation, JobId, MemberId, NodeId
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.testing.pending.oracle import check_refusers, require
from greedw_p2p.testing.pending.world import SECOND_US, World, findings_of, spec_of
from greedw_p2p.wire.pending_messages import Analysis, LoadedJob, PendingJobLoaded, ScriptState

ANALYSIS_NOTE: Final = "a note of the analysis"


class Defect(Enum):
    """The behavior of a machine's workers."""

    NONE = auto()
    SLOW = auto()
    FAILS_SET_UP = auto()
    FAILS_ADMISSION = auto()
    LACKS_MEMORY = auto()
    HANGS_IN_PROBE = auto()


@dataclass(slots=True)
class _Worker:
    request: fx.WorkerRequest | fx.StartJob | None = None
    findings: ProgramFindings | None = None
    """None until the worker is admitted."""

    is_timed: bool = True


@dataclass(slots=True)
class _Job:
    worker: _Worker | None = None
    stored_step: int = 0
    refusers: set[MemberId] = field(default_factory=set[MemberId])


class PendingHost:
    """A host learns the log and the run's state at its ticks, so its facts can be outdated."""

    def __init__(self, world: World, me: Member, hosts: Mapping[NodeId, "PendingHost"]) -> None:
        self.me = me
        self.node = PendingNode()
        self.defect = Defect.NONE
        self.jobs: dict[JobId, _Job] = {}
        self.places: dict[JobId, LogPlace] = {}
        self._world = world
        self._hosts = hosts
        self._run_state: RunState | None = RunState.RUNNING
        self._arrival_us = 0

    @property
    def is_up(self) -> bool:
        """Whether the daemon is running."""
        return self.me.node not in self._world.down

    def crash(self) -> None:
        """Kill the daemon and its workers."""
        self._world.down.add(self.me.node)
        self.node = PendingNode()
        self.jobs = {}

    def restart(self) -> None:
        """Start the next incarnation, unless one is running."""
        if not self.is_up:
            self._world.down.remove(self.me.node)
            self.me = replace(self.me, incarnation=Incarnation(self.me.incarnation + 1))
            self._world.config = self._world.config.changed(joined=(self.me,))

    def tick(self) -> None:
        """Update the facts, and give the node its tick."""
        world = self._world
        if world.connects(self.me.node, world.origin):
            self._run_state = world.run_state
        if world.has_quorum(self.me.node):
            if self.me.node == world.origin:
                world.reserve(self.node.reservations)
            self.places = dict(world.places)
        self._perform(self.node.tick(self._facts))

    def post(self, job: JobId, event: ev.Event) -> None:
        """Pass an event to the node."""
        self._perform(self.node.handle(job, event, self._facts))

    def receive(self, sender: MemberId, sent: fx.SendPending) -> None:
        """Take a message, unless its connection has broken."""
        if sent.to != self.me.id or not self._world.connects(self.me.node, sender.node):
            return
        message = sent.message
        if isinstance(message, PendingJobLoaded) and (job := self.jobs.get(message.job)):
            job.refusers.discard(sender)
            if message.refusal:
                job.refusers.add(sender)
        self.post(message.job, ev.Received(sender, message))

    def _facts(self, job: JobId, _run: JobId | None) -> Facts:
        world = self._world
        others = (one for one in world.config.members if one.node != self.me.node)
        return Facts(
            world.now_us,
            self.me,
            tuple(one for one in others if world.connects(self.me.node, one.node)),
            world.config,
            world.view,
            self.places.get(job, LogPlace.WAITING),
            self._run_state,
            can_submit=world.has_quorum(self.me.node),
            has_worker=job in self.jobs and self.jobs[job].worker is not None,
        )

    # -- effects ----------------------------------------------------------------------------------

    def _perform(self, effects: JobEffects) -> None:
        world = self._world
        for name, effect in effects:
            world.trace.update(f"{world.now_us} {self.me.name} {type(effect).__name__}".encode())
            if isinstance(effect, fx.SendPending):
                self._send(effect)
            elif not isinstance(effect, fx.StopWithdrawnJob):
                self._act(name, self.jobs.setdefault(name, _Job()), effect)
            elif world.has_quorum(self.me.node):
                require(name not in world.oracle.resume_points, "a job that is in use is stopped")
                world.places[name] = LogPlace.ENDED

    def _send(self, effect: fx.SendPending) -> None:
        world = self._world
        if not world.is_unlucky():
            self._arrival_us = max(self._arrival_us, world.now_us + world.rng.randint(1, 200_000))
            receiver = self._hosts[effect.to.node]
            world.at(self._arrival_us, partial(receiver.receive, self.me.id, effect))

    def _act(self, name: JobId, job: _Job, effect: fx.JobAction) -> None:
        match effect:
            case (
                fx.RunSetUp()
                | fx.ProbeJob()
                | fx.OpenPendingJob()
                | fx.TimePendingJob()
                | fx.StartJob()
            ):
                self._request(name, job, effect)
            case fx.StopWorker():
                job.worker = None
            case fx.StoreState():
                self._later(name, partial(self._store, job, effect.saved.step))
            case fx.FetchState():
                self._later(name, partial(self._fetch, name, job, effect))
            case fx.ReleaseJob():
                del self.jobs[name]
            case fx.KeepImports():
                pass

    def _later(self, name: JobId, action: Callable[[], ev.Event | None]) -> None:
        """Post an action's result after some time, unless its job has been released."""
        job = self.jobs[name]

        def finish() -> None:
            if self.jobs.get(name) is job and (event := action()) is not None:
                self.post(name, event)

        self._world.within(40 if self.defect is Defect.SLOW else 4, finish)

    def _store(self, job: _Job, step: int) -> ev.Event:
        if self._world.is_unlucky():
            return ev.StateNotStored(step)
        job.stored_step = step
        return ev.StateStored(ScriptState(step, NO_CONTENT))

    def _fetch(self, name: JobId, job: _Job, effect: fx.FetchState) -> ev.Event:
        held = self._hosts[effect.holder].jobs.get(name)
        is_held = held is not None and held.stored_step == effect.state.step
        if is_held and self._world.connects(self.me.node, effect.holder):
            return self._store(job, effect.state.step)
        return ev.FetchInterrupted()

    # -- workers ----------------------------------------------------------------------------------

    def _request(self, name: JobId, job: _Job, request: fx.WorkerRequest | fx.StartJob) -> None:
        require(job.worker or isinstance(request, fx.RunSetUp), "a request has no worker")
        worker = job.worker = job.worker or _Worker()
        if isinstance(request, fx.ProbeJob):
            self._world.oracle.on_probe(name, request, self.me.node)
        elif not isinstance(request, fx.RunSetUp):
            require(worker.findings, "a job is opened or started by a worker without admission")
        if isinstance(request, fx.StartJob):
            refusers = {one.node for one in job.refusers if one in self._world.config}
            place = self.places.get(name, LogPlace.WAITING)
            unsuitable = {
                node for node, host in self._hosts.items() if host.defect is Defect.FAILS_ADMISSION
            }
            self._world.oracle.on_submission(request, place)
            check_refusers(request, self._world.config, refusers, unsuitable)
            is_own = self.me.node == self._world.origin
            require(is_own or request.spec.first_round == job.stored_step, "a state is missing")
        require(worker.request is None, "a worker gets a request before it has finished the last")
        worker.request = request
        if not (isinstance(request, fx.ProbeJob) and self.defect is Defect.HANGS_IN_PROBE):
            self._later(name, lambda: self._finish(name, worker) if job.worker is worker else None)

    def _finish(self, name: JobId, worker: _Worker) -> ev.Event:
        request = worker.request
        worker.request = None
        match request:
            case fx.RunSetUp() if self.defect is not Defect.FAILS_SET_UP:
                return ev.SetUpFinished()
            case fx.ProbeJob(assignment, shared) if self.defect is not Defect.FAILS_ADMISSION:
                is_submitter = assignment.origin == self.me.node
                is_partial = self.defect is Defect.LACKS_MEMORY and not is_submitter
                worker.findings = shared or findings_of(is_partial=is_partial)
                worker.is_timed = assignment.is_timed
                return ev.Probed(Analysis(worker.findings, () if shared else (ANALYSIS_NOTE,)))
            case fx.OpenPendingJob() | fx.TimePendingJob():
                assert worker.findings is not None, "the request was checked"
                step_time = StepTime(SECOND_US if worker.is_timed else 0)
                return ev.WorkerOpened(LoadedJob(spec_of(name, worker.findings), step_time))
            case fx.StartJob():
                require(worker.is_timed or request.script_time, "a job starts without a timing")
                if self._world.has_quorum(self.me.node):
                    self._world.start(request.spec)
                    self.places = dict(self._world.places)
                return ev.StartEnded()
            case _:
                self.jobs[name].worker = None
                is_unsuitable = self.defect is Defect.FAILS_ADMISSION
                cause = Cause.UNSUITABLE_DEVICE if is_unsuitable else Cause.UNSPECIFIED
                return ev.WorkerRefused("its worker has failed", cause)
