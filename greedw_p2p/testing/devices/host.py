"""A simulated daemon with a real node, ``DeviceOwner``, host queue and ``PendingNode``."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from greedw_p2p.cluster.device_access.cluster_use import cluster_user
from greedw_p2p.cluster.device_access.owner import DeviceOwner
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.log.job_queue import has_turn
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.pending import effects as fx
from greedw_p2p.cluster.pending import events as ev
from greedw_p2p.cluster.pending.facts import Facts, LogPlace
from greedw_p2p.cluster.pending.node import JobEffects, PendingNode
from greedw_p2p.cluster.whole_runs import host as host_queue
from greedw_p2p.cluster.whole_runs.records import AttemptId, AttemptOutcome, RunOrder
from greedw_p2p.config import Address, Member
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.testing.cluster_services import ClusterServices
from greedw_p2p.testing.host import SimHost
from greedw_p2p.testing.network import Agenda
from greedw_p2p.testing.pending.world import findings_of, spec_of
from greedw_p2p.wire.pending_messages import Analysis, LoadedJob

BATCH: Final = 12
_STAGE_US: Final = 400_000
"""Time that a pending job's worker needs for each request."""

_MESSAGE_US: Final = 1_000


class Neighbors(Protocol):
    """The cluster as a host sees it."""

    def peers_of(self, host: "SimDaemon") -> list["SimDaemon"]:
        """Return the connected hosts."""
        ...

    def start_pending(self, host: "SimDaemon", job: JobId, start: fx.StartJob) -> None:
        """Submit a pending job."""
        ...


@dataclass(slots=True)
class _IdleWorker:
    """A pending job's worker, which the log has not claimed."""


class SimDaemon(SimHost):
    """Commands outlive the daemon, and so does the queue of whole runs."""

    def __init__(
        self,
        node_id: NodeId,
        name: str,
        address: Address,
        agenda: Agenda,
        services: ClusterServices,
        neighbors: Neighbors,
    ) -> None:
        super().__init__(node_id, name, address, agenda, services)
        self.queue = host_queue.HostQueue()
        self.orders: dict[AttemptId, RunOrder] = {}
        self.outcomes: dict[AttemptId, AttemptOutcome] = {}
        self.scripts: list[JobId] = []
        """The runs whose supervisors are running."""

        self.gpu_claims: set[JobId] = set()
        self.rank_runs: list[JobId] = []
        self.launch: JobId | None = None
        self.jobs: dict[JobId, effects.LoadJob | None] = {}
        """The requested jobs, with the request if it still waits for the device."""

        self.idle_workers: dict[JobId, _IdleWorker] = {}
        self.pending = PendingNode()
        self.owner = self._new_owner()
        self._neighbors = neighbors
        self._logged_jobs: set[JobId] = set()

    @property
    def ledger(self) -> Ledger | None:
        """The node's log, if it has one."""
        return None if self.node is None else self.node.ledger

    @property
    def has_quorum(self) -> bool:
        """Whether the node could submit a job."""
        return self.node is not None and not self.node.submission_blocker(self.now_us)

    def cluster_user(self, run: JobId) -> str:
        """Return the other run for which the cluster computes on this device."""
        if (ledger := self.ledger) is None or not self.has_quorum:
            return ""
        return cluster_user(self.member, ledger, {}, run, run)

    def place_of(self, job: JobId) -> LogPlace:
        """Return a job's place in the log."""
        if job in self._active_jobs():
            return LogPlace.ACTIVE
        if job in self._logged_jobs:
            return LogPlace.ENDED
        is_head = self.ledger is not None and has_turn(self.ledger.entry.queue, job)
        return LogPlace.HAS_TURN if is_head else LogPlace.WAITING

    def post(self, job: JobId, event: ev.Event) -> None:
        """Pass an event to a pending job."""
        self._perform_pending(self.pending.handle(job, event, self._facts))

    def forget_ended_scripts(self) -> None:
        """Do as the daemon does before a script's claim."""
        claims = {run for run in self.gpu_claims if not self.place_of(run).is_in_log}
        self.owner.retain_scripts(self.pending.reservations, claims)

    def tick(self) -> None:
        """Advance the daemon's parts, and then the node."""
        self._logged_jobs.update(self._active_jobs())
        self._perform_pending(self.pending.tick(self._facts))
        self.owner.end_unused_reservations(self.now_us)
        self.forget_ended_scripts()
        self._advance_queue()
        for job in tuple(self.jobs):
            self._load_if_free(job)
        super().tick()

    def deliver(self, event: events.Event) -> None:
        """Add the daemon's facts to a tick."""
        if isinstance(event, events.Ticked):
            event = replace(
                event,
                rank_runs=tuple(self.rank_runs),
                pending_jobs=(*self.pending.reservations, *self.owner.reservations),
                whole_run=self.owner.preempting_run,
            )
        super().deliver(event)

    # -- the device -------------------------------------------------------------------------------

    def _new_owner(self) -> DeviceOwner:
        owner = DeviceOwner(self._device_jobs, self._device_runs, self._spare_job)
        owner.whole_run = self.queue.device_holder
        return owner

    def _device_jobs(self) -> list[JobId]:
        claimed = (job for job in self.idle_workers if self.place_of(job) is LogPlace.ACTIVE)
        return [*self.jobs, *claimed]

    def _device_runs(self) -> list[JobId]:
        return self.scripts if self.launch is None else [self.launch, *self.scripts]

    def _spare_job(self) -> JobId | None:
        return None if self.node is None else self.node.spare_job()

    def _active_jobs(self) -> list[JobId]:
        ledger = self.ledger
        jobs = () if ledger is None else (ledger.running_job, *ledger.waiting_jobs)
        return [job.spec.id for job in jobs if job is not None]

    def _advance_queue(self) -> None:
        with_jobs = self._active_jobs()
        is_available = self.queue.running is None and self._take_device(with_jobs)
        work = self.orders, self.outcomes, set(self.outcomes)
        facts = host_queue.QueueFacts(
            self.orders.values(), (), *work, is_available, runs_with_jobs=with_jobs
        )
        before = self.queue.running
        self.queue = host_queue.advance_queue(self.queue, facts)
        self.orders = {one: order for one, order in self.orders.items() if one not in self.outcomes}
        if before is None and self.queue.running is not None:
            if self.queue.device_holder is None:
                self.owner.request(None)
            self.owner.whole_run = self.queue.device_holder

    def _take_device(self, with_jobs: list[JobId]) -> bool:
        known = self.queue.attempts, self.orders
        first = host_queue.next_attempt(*known)
        if first is None or host_queue.attempt_with_job(*known, with_jobs) is not None:
            return self.owner.request(None)
        if not self.owner.request(first.id.run):
            return False
        self._perform_pending(self.pending.tick(self._facts))
        return True

    # -- the log's jobs ---------------------------------------------------------------------------

    def _perform(self, effect: effects.Effect) -> None:
        if isinstance(effect, effects.LoadJob):
            self.idle_workers.pop(effect.spec.id, None)
            self.jobs[effect.spec.id] = effect
            self._load_if_free(effect.spec.id)
            return
        if isinstance(effect, effects.UnloadJob):
            self.jobs.pop(effect.job, None)
        super()._perform(effect)

    def _load_if_free(self, job: JobId) -> None:
        if (request := self.jobs[job]) is None:
            return
        if (run := self.owner.claim(job)) is not None:
            self.deliver_later(0, events.InstallProgress(job, "", whole_run=run))
        else:
            self.jobs[job] = None
            super()._perform(request)

    def _reset(self) -> None:
        super()._reset()
        self.jobs.clear()
        self.idle_workers.clear()
        self.pending = PendingNode()
        self.owner = self._new_owner()

    # -- pending jobs -----------------------------------------------------------------------------

    def _facts(self, job: JobId, _run: JobId | None) -> Facts:
        ledger = self.ledger
        peers: tuple[Member, ...] = tuple(one.member for one in self._neighbors.peers_of(self))
        return Facts(
            self.now_us,
            self.member,
            peers,
            None if ledger is None else ledger.config,
            None if ledger is None else ledger.view,
            self.place_of(job),
            RunState.RUNNING,
            can_submit=self.has_quorum,
            has_worker=job in self.idle_workers,
            is_resubmitted=job in self.jobs,
            whole_run=self.owner.whole_run,
        )

    def _perform_pending(self, pending: JobEffects) -> None:
        for job, effect in pending:
            match effect:
                case fx.SendPending():
                    self._send(self.member.id, effect)
                case fx.RunSetUp() | fx.ProbeJob() | fx.OpenPendingJob() | fx.TimePendingJob():
                    worker = self.idle_workers.setdefault(job, _IdleWorker())
                    self.call_later(_STAGE_US, partial(self._finish, job, worker, effect))
                case fx.StopWorker() | fx.ReleaseJob():
                    self.idle_workers.pop(job, None)
                case fx.StartJob():
                    self._neighbors.start_pending(self, job, effect)
                case _:
                    pass  # the scripts publish no states, and withdraw no started job

    def _send(self, sender: MemberId, sent: fx.SendPending) -> None:
        for peer in self._neighbors.peers_of(self):
            if peer.member.id == sent.to:
                receive: Callable[[], None] = partial(
                    peer.post, sent.message.job, ev.Received(sender, sent.message)
                )
                peer.call_later(_MESSAGE_US, receive)

    def _finish(self, job: JobId, worker: _IdleWorker, request: fx.WorkerRequest) -> None:
        if self.idle_workers.get(job) is not worker:
            return
        findings = findings_of(is_partial=False)
        if isinstance(request, fx.RunSetUp):
            self.post(job, ev.SetUpFinished())
        elif isinstance(request, fx.ProbeJob):
            self.post(job, ev.Probed(Analysis(findings)))
        else:
            step_time = StepTime(BATCH * self.unit_us)
            self.post(job, ev.WorkerOpened(LoadedJob(spec_of(job, findings), step_time)))
