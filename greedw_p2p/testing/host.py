"""A simulated host: a real node with a simulated disk, workers and data plane."""

import random
from collections import deque
from collections.abc import Callable
from functools import partial

from greedw_p2p.cluster.executor import events as work
from greedw_p2p.cluster.executor.reports import Report, ShareTimed
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.cluster.node.context import Boot
from greedw_p2p.cluster.node.core import Node
from greedw_p2p.config import Address, Member
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import (
    EntryId,
    Incarnation,
    JobId,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.limits import TICK_US
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.testing.arithmetic import Sums, in_other_layout
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt
from greedw_p2p.testing.checkpoint_writer import SimCheckpointWriter
from greedw_p2p.testing.cluster_services import ClusterServices
from greedw_p2p.testing.data_plane import SimDataPlane
from greedw_p2p.testing.disk import Disk
from greedw_p2p.testing.job_data import SimData
from greedw_p2p.testing.memory import SimMemory
from greedw_p2p.testing.network import Agenda
from greedw_p2p.testing.outbox import ObservedOutbox, SendToSelf
from greedw_p2p.testing.process import FIXED_US as FIXED_US
from greedw_p2p.testing.process import SimProcess
from greedw_p2p.testing.programs import SimProgram
from greedw_p2p.testing.queue_files import SimQueueFiles
from greedw_p2p.testing.states import SimStates
from greedw_p2p.testing.worker import SimWorker, measured_step_time
from greedw_p2p.wire.messages import Heartbeat, StealingMessage

RESULTS_KEPT = 8
LOAD_US = 20_000
APPLY_US = 300
SNAPSHOT_US = 2_000


class SimHost:
    """One simulated machine.

    ``load_us`` is its time to load a job, ``unit_us`` its time per sample, ``apply_us`` its
    time to apply a result, and ``snapshot_us`` its time to write or read a snapshot.
    """

    def __init__(
        self,
        node_id: NodeId,
        name: str,
        address: Address,
        agenda: Agenda,
        services: ClusterServices,
    ) -> None:
        self.node_id = node_id
        self.name = name
        self.address = address
        self.unit_us = 20
        self.allowed_percent = 100
        self.load_us = LOAD_US
        self.apply_us = APPLY_US
        self.snapshot_us = SNAPSHOT_US
        self.results_kept = RESULTS_KEPT
        self.infinite_rounds: frozenset[int] = frozenset()
        """Training rounds whose gradients are not finite when this host computes them."""

        self.program = SimProgram()
        self.disk = Disk()
        self.data = SimData(self)
        self.queue_files = SimQueueFiles(self, partial(services.serves_queued, self))
        self._member = Member(node_id, Incarnation(1), name, address)
        self.node: Node | None = None
        self.boot: Boot | None = None
        self.known_peers: set[NodeId] = set()
        self.workers: dict[JobId, SimWorker] = {}
        self.states = SimStates(name, self.workers, self.disk)
        self.failed_jobs: set[JobId] = set()
        """Jobs that this host has abandoned, or is allowed to abandon, in this incarnation."""

        self.signatures: dict[MemberId, int] = {}
        """The rounding signature in the newest heartbeat from each peer."""

        self.is_powered_off = False
        self.refusal_reason = ""
        self.paused_until_us = 0
        self.clock_ahead_us = 0
        self.notes: list[effects.Note] = []
        self.replies: list[effects.Reply] = []
        self.stopped: effects.Stopped | None = None
        self._agenda = agenda
        self._services = services
        self._generation = 0
        self._queued_events: deque[events.Event] = deque()
        self._deferred_actions: deque[Callable[[], None]] = deque()
        self._remaining_effects: deque[effects.Effect] = deque()
        self._lag_us = 0
        self._received_from: set[NodeId] = set()
        self._past_progress = 0
        self._ending_workers: list[SimWorker] = []
        """Workers of unloaded jobs. Their watchdogs run until their snapshots are written."""

        self._running_job: JobId | None = None
        self._data_plane = SimDataPlane(self)
        self._checkpoint_writer = SimCheckpointWriter(
            self.disk,
            call_later=self.call_later,
            on_finished=self._on_checkpoint_ended,
            at_step=lambda: services.at_step(self, "checkpoint"),
        )

    @property
    def is_up(self) -> bool:
        """Whether the daemon process is running."""
        return self.node is not None

    @property
    def is_paused(self) -> bool:
        """Whether the daemon process is paused."""
        return self._agenda.now_us < self.paused_until_us

    @property
    def member(self) -> Member:
        """The member identity of the current incarnation."""
        cached = self._member
        if cached.incarnation != self.disk.incarnation or cached.name != self.name:
            incarnation = Incarnation(self.disk.incarnation)
            self._member = Member(self.node_id, incarnation, self.name, self.address)
        return self._member

    @property
    def now_us(self) -> int:
        """The current time on this host's clock."""
        return self._agenda.now_us + self.clock_ahead_us

    # -- process lifecycle ------------------------------------------------------------------------

    def start(self, boot: Boot, seed: int) -> None:
        """Start the process as a new incarnation, with the state given by ``boot``."""
        self.stopped = None
        self.is_powered_off = False
        self.boot = boot
        self.known_peers = {member.node for member in boot.contacts}
        node = self.node = Node(
            self.member,
            boot,
            rng=random.Random(seed),  # noqa: S311 - seeded, not secret
            now_us=self.now_us,
            out=ObservedOutbox(self.member.id, lambda: node.lineage),
        )
        self._generation += 1
        self._reset()

    def crash(self) -> None:
        """Kill the process immediately; only the disk survives."""
        self.node = None
        self._generation += 1
        self._reset()

    def pause(self, until_us: int) -> None:
        """Pause the process. Incoming events are queued, and its clock keeps running."""
        self.paused_until_us = max(self.paused_until_us, until_us)

    def wake(self) -> None:
        """Resume a paused process."""
        self.paused_until_us = self._agenda.now_us
        self._resume()

    def jump_clock(self, by_us: int) -> None:
        """Make the host's clock jump, as after a system suspend."""
        self.clock_ahead_us += by_us
        self._lag_us += max(0, by_us)

    def tick(self) -> None:
        """Advance by one heartbeat interval. Ticks during a pause merge into one late tick."""
        if self.is_paused:
            self._lag_us += TICK_US
            return
        lag_us, self._lag_us = self._lag_us, 0
        received_from = tuple(sorted(self._received_from | self._services.coming_to(self)))
        self._received_from.clear()
        self._ending_workers = [worker for worker in self._ending_workers if not worker.is_closed]
        for worker in (*self.workers.values(), *self._ending_workers):
            worker.post(work.TimePassed(TICK_US + lag_us))
        worker_progress = sum(worker.executor.progress for worker in self.workers.values())
        progress = self._data_plane.progress + self._past_progress + worker_progress
        self.deliver(events.Ticked(lag_us, progress, received_from, self.allowed_percent))

    def deliver(self, event: events.Event) -> None:
        """Deliver an event to the node, or queue it while the host is paused."""
        if self.node is None:
            return
        if self._queued_events or self._remaining_effects or self.is_paused:
            self._queued_events.append(event)
            if len(self._queued_events) == 1 and not self._remaining_effects:
                self._resume_later()
            return
        if isinstance(event, events.MessageReceived):
            self._received_from.add(event.sender.node)
        self._handle(event)

    def deliver_later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event after a delay, unless the process ends first."""
        generation = self._generation
        self._agenda.after(
            delay_us, lambda: self.deliver(event) if generation == self._generation else None
        )

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay and any pause, unless the process ends first."""
        generation = self._generation

        def act() -> None:
            if generation != self._generation:
                return
            if self.is_paused:
                self._deferred_actions.append(action)
                self._resume_later()
            else:
                action()

        self._agenda.after(delay_us, act)

    def _resume_later(self) -> None:
        generation = self._generation
        self._agenda.at(
            self.paused_until_us, lambda: self._resume() if generation == self._generation else None
        )

    def _resume(self) -> None:
        """Finish the effects that a pause interrupted, then run queued actions and events."""
        if self._remaining_effects and not self.is_paused:
            remaining, self._remaining_effects = self._remaining_effects, deque()
            self._execute(remaining)
            if self._remaining_effects:
                return
        while self._deferred_actions and not self.is_paused:
            self._deferred_actions.popleft()()
        while self._queued_events:
            if self.is_paused:
                self._resume_later()
                return
            self._handle(self._queued_events.popleft())

    def _handle(self, event: events.Event) -> None:
        if self.node is None:
            return
        if isinstance(event, events.MessageReceived) and isinstance(event.message, Heartbeat):
            self.signatures[event.sender] = event.message.rounding_signature
        elif isinstance(event, events.StateLost) and event.job in self.workers:
            worker = self.workers[event.job]
            worker.unreported_losses = max(0, worker.unreported_losses - 1)
        self._execute(deque(self.node.handle(event, self.now_us)))

    def _execute(self, pending: deque[effects.Effect]) -> None:
        """Execute effects in order. A pause defers the remaining effects."""
        generation = self._generation
        while pending:
            effect = pending.popleft()
            if not self._services.before(self, effect) or generation != self._generation:
                return
            if self.is_paused:
                pending.appendleft(effect)
                self._remaining_effects.extend(pending)
                self._resume_later()
                return
            assert self.node is not None, "the process is still running"
            lineage = self.node.lineage
            self._perform(effect)
            self._services.observe(self, effect, lineage)
            if generation != self._generation:
                return

    def _reset(self) -> None:
        self.data.reset()
        for job in tuple(self.workers):
            self._unload(job)
        self._ending_workers.clear()
        self.failed_jobs.clear()
        self.signatures.clear()
        self.states.reset()
        self._data_plane.reset()
        self._checkpoint_writer.reset()
        self._queued_events.clear()
        self._remaining_effects.clear()
        self._deferred_actions.clear()
        self._received_from.clear()
        self._lag_us = 0

    # -- workers ----------------------------------------------------------------------------------

    def load_for_submission(self, spec: JobSpec, state: StateDigest) -> None:
        """Load a job on the submitting host, which has the data, before it is submitted."""
        self.data.is_present = True
        self._start_worker(spec, state).open()

    def kill_worker(self, job: JobId, reason: str, *, saves: bool = False) -> None:
        """End a job's worker permanently. With ``saves``, it first tries to write a snapshot."""
        self.failed_jobs.add(job)
        if job in self.workers:  # a process outlives its job while it writes the last snapshot
            self.workers[job].fail(reason, saves=saves)

    def crash_worker(self, job: JobId, reason: str, *, restart_after_us: int) -> None:
        """Crash a job's worker; the daemon starts a replacement."""
        if job in self.workers:
            self.workers[job].crash(reason, restart_after_us)

    def create_process(
        self, spec: JobSpec, memory: SimMemory, state: StateDigest, report: Callable[[Report], None]
    ) -> SimProcess:
        """Return a new worker process for a job."""
        return SimProcess(self, spec, memory, state, report, self.program)

    def timing_report(self, timed: ShareTimed) -> RoundReport:
        """Return the report of a timing outside the rounds."""
        return RoundReport(self.node_id, timed.units, timed.compute_us, FIXED_US, 0, 0, 0)

    def step_time(self, spec: JobSpec) -> StepTime:
        """Return the step time that this host measures when it loads a job."""
        return measured_step_time(spec, self.unit_us)

    def _start_worker(self, spec: JobSpec, state: StateDigest) -> SimWorker:
        worker = self.workers[spec.id] = SimWorker(
            self, self._data_plane, spec, state, self.results_kept
        )
        return worker

    def _unload(self, job: JobId) -> None:
        self.data.drop(job)
        worker = self.workers.pop(job, None)
        if worker is not None:
            self._past_progress += worker.executor.progress
            # The job may end before the host reports the divergence.
            if worker.memory.divergences > 1:
                self.failed_jobs.add(job)
            worker.close()
            self._ending_workers.append(worker)

    @property
    def has_live_workers(self) -> bool:
        """Whether all of this host's workers are alive; true if there are none."""
        return all(worker.is_alive for worker in self.workers.values())

    @property
    def is_corrupted(self) -> bool:
        """Whether a bit flip has made one of this host's states diverge from the replicas."""
        return any(worker.is_corrupted for worker in self.workers.values())

    def corrupt_next_state(self, job: JobId) -> None:
        """Inject a bit flip into the next state that this host computes."""
        self.workers[job].memory.corrupts_next_state = True

    def serve(self, digest: bytes) -> Sums | None:
        """Return the result with this digest, or None if this host does not have it."""
        candidates = (worker.result(digest) for worker in self.workers.values())
        return next((values for values in candidates if values is not None), None)

    def fetch(self, request: effects.FetchResult) -> None:
        """Start fetching a result's bytes."""
        self._services.fetch(self, request)

    def fetch_parameters(self, request: work.FetchParameters) -> None:
        """Start fetching the reference member's parameters."""
        self._services.fetch_parameters(self, request)

    def published(self, entry_id: EntryId) -> StateDigest | None:
        """Return the parameters that this host has published after an entry, or None."""
        candidates = (worker.published.get(entry_id) for worker in self.workers.values())
        return next(filter(None, candidates), None)

    def on_parameters_fetched(
        self, request: work.FetchParameters, state: StateDigest | None
    ) -> None:
        """Pass fetched parameters to the workers; ``state`` is None if the fetch failed."""
        for worker in tuple(self.workers.values()):
            worker.on_parameters_fetched(request.entry_id, state)

    def report_applied(self, job: JobId, event: events.StateApplied) -> None:
        """Report the state after an entry to the oracle."""
        if job in self.workers:
            self._services.applied(self, self.workers[job], event)

    def request_data(self, request: effects.FetchData) -> None:
        """Start fetching a job's data."""
        self._services.fetch_data(self, request)

    def on_result_fetched(self, effect: effects.FetchResult, values: Sums) -> None:
        """Pass a fetched result to the workers."""
        for worker in tuple(self.workers.values()):
            worker.on_result_fetched(effect, values)

    def on_result_fetch_failed(self, effect: effects.FetchResult, reason: str) -> None:
        """Notify the workers that fetching a result failed."""
        event = events.ResultNotFetched(effect.index, effect.digest, effect.holder, reason)
        for worker in tuple(self.workers.values()):
            worker.post(event)

    def on_state_fetched(self, effect: effects.InstallState, elapsed_us: int) -> None:
        """Handle a fetched state."""
        job, worker = effect.spec.id, self.workers.get(effect.spec.id)
        if effect.is_last:
            self.states.add_final_state(effect.state)
            self.deliver_later(0, events.StateInstalled(job, effect.state, elapsed_us))
        elif worker is not None:  # the job may have been unloaded meanwhile
            worker.on_state_fetched(effect, elapsed_us)

    def on_state_fetch_failed(self, effect: effects.InstallState, reason: str) -> None:
        """Notify the node that fetching a state failed."""
        job, state, holder = effect.spec.id, effect.state, effect.holder
        self.deliver_later(0, events.StateNotInstalled(job, state, holder, reason))

    # -- the data plane -------------------------------------------------------------------------

    def send_stealing_message(self, to: MemberId, message: StealingMessage) -> None:
        """Send a work-stealing message to another participant."""
        self._services.tell(self, to, message)

    def on_stealing_message(self, sender: MemberId, message: StealingMessage) -> None:
        """Receive a work-stealing message, deferring it while the host is paused."""
        self._received_from.add(sender.node)
        self.call_later(0, lambda: self._data_plane.on_stealing_message(sender, message))

    def at_step(self, step: str) -> bool:
        """Run the fault hook for a step; return False if the host crashed."""
        return self._services.at_step(self, step)

    def report_rejected_sum(self, reason: str) -> None:
        """Report to the oracle that the reduced sums were rejected as not matching the round."""
        self._services.refused(self, reason)

    def at_result(self) -> bool:
        """Run the fault hook for a complete result; return False if the host crashed."""
        return self._services.at_step(self, "result")

    def report_partial_sum(self, attempt: SimAttempt) -> None:
        """Report this host's partial sum to the oracle, and run the fault hook."""
        self._services.summed(self, attempt)

    def report_solo_segment(self, effect: work.SegmentEnded) -> None:
        """Report a solo segment that this host trained to the oracle."""
        self._services.trained_alone(self, effect)

    def send_bulk(self, to: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Send a chunk or a summary on a tree edge."""
        self._services.send_bulk(self, to, attempt, item)

    def allowed_percent_of(self, node: NodeId) -> int:
        """Return a host's CPU throttle limit, in percent of its full speed."""
        return self._services.allowed_percent_of(node)

    def unit_us_of(self, node: NodeId) -> int:
        """Return a host's compute time per sample, in microseconds."""
        return self._services.unit_us_of(node)

    def fault_at(self, node: NodeId) -> tuple[str, Diagnosis]:
        """Return the program error of a host's latest share, for its round report."""
        return self._services.fault_at(node)

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Return whether a round's gradients are finite on the given host."""
        return self._services.is_finite_at(node, round_number)

    def on_bulk_item(self, sender: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Receive an item from a tree neighbor."""
        self._received_from.add(sender)
        self._data_plane.on_item(sender, attempt, item)

    def on_bulk_connection_lost(self, peer: NodeId) -> None:
        """Fail the running attempt if it uses the edge to ``peer``."""
        self._data_plane.on_connection_lost(peer)

    def _on_checkpoint_ended(self, event: events.CheckpointEnded) -> None:
        if not event.error:
            self._services.saved(self, event.index)
        self.deliver(event)

    # -- effects --------------------------------------------------------------------------------

    def _perform(self, effect: effects.Effect) -> None:
        match effect:
            case SendToSelf():
                self._services.own_message(self, effect)
            case effects.Send():
                self._services.send_control(self, effect)
            case effects.Dial():
                self._services.dial(self, effect)
            case effects.GiveUpOn():
                self._services.give_up_on(self, effect)
            case effects.Persist(durable):
                self.disk.durable = durable
            case effects.LoadJob():
                self.data.load(effect)
            case effects.FetchData():
                self.data.fetch(effect)
            case effects.StoreJob() | effects.KeepJobs():
                self.queue_files.perform(effect)
            case effects.UnloadJob(job, _):
                self._unload(job)
            case effects.EndSegment(job) | effects.TimeWorker(job):
                if job in self.workers:
                    self.workers[job].post(effect)
            case effects.KeepState(state):
                self.states.keep(state)
            case effects.InstallState(spec=spec):
                if spec.id in self.workers:
                    self._running_job = spec.id
                    self.workers[spec.id].expect_state(effect)
                self._services.install(self, effect)
            case effects.WriteCheckpoint():
                self._write_checkpoint(effect)
            case effects.BeginAttempt():
                self._begin_attempt(effect)
            case effects.CancelAttempt(index, ballot):
                self._data_plane.cancel(index, ballot)
            case effects.FetchResult():
                self._fetch(effect)
            case effects.ApplyResult(spec=spec):
                self._worker_of(spec, "applies a result of").post(effect)
            case effects.CommitResult():
                for worker in tuple(self.workers.values()):
                    worker.post(effect)
            case effects.Reply():
                self.replies.append(effect)
            case effects.Note():
                self.notes.append(effect)
            case effects.Stopped():
                self._stop(effect)
            case effects.Committed(entry):
                self._running_job = None if entry.job is None else entry.job.spec.id

    def _write_checkpoint(self, request: effects.WriteCheckpoint) -> None:
        def on_settled(is_saved: bool) -> None:  # noqa: FBT001 - a callback
            if is_saved:
                self._checkpoint_writer.write(request)
            else:
                error = "its state could not be saved"
                self.deliver_later(0, events.CheckpointEnded(request.checkpoint.index, error))

        self.states.read(request.checkpoint.state, on_settled)

    def change_mode(self, request: effects.LoadJob) -> None:
        """Replace a job's executor and memory for another mode, which is faster than a load."""
        spec, before = request.spec, self.workers[request.spec.id]
        has_same_layout = (spec.mode.local is None) == (before.spec.mode.local is None)
        state = before.digest if has_same_layout else in_other_layout(before.digest)
        self._unload(spec.id)
        self.load_later(effects.LoadJob(spec, state, request.holder), 1 if before.is_loading else 4)

    def load_later(self, request: effects.LoadJob, speedup: int = 1) -> None:
        """Load a job whose data is present; the worker is ready after ``load_us / speedup``."""
        spec = request.spec
        worker = self._start_worker(spec, request.state)

        def loaded() -> None:
            if self.workers.get(spec.id) is worker and worker.is_loading:
                worker.open()
                worker.post(request)

        self.call_later(self.load_us // speedup, loaded)

    def _fetch(self, request: effects.FetchResult) -> None:
        """Fetch a result for the running job."""
        job = (
            self._running_job
            if self._running_job in self.workers
            else max(self.workers, default=None)
        )
        worker = None if job is None else self.workers[job]
        if worker is None:
            self.deliver_later(
                0, events.ResultNotFetched(request.index, request.digest, request.holder, "no job")
            )
        else:
            worker.post(request)

    def _worker_of(self, spec: JobSpec, action: str) -> SimWorker:
        worker = self.workers.get(spec.id)
        assert worker is not None, f"{self.name} {action} {spec.id}, which it has not loaded"
        assert worker.spec == spec, f"{self.name} {action} {spec.id} in another mode"
        self._running_job = spec.id
        return worker

    def _begin_attempt(self, attempt: effects.BeginAttempt) -> None:
        worker = self._worker_of(attempt.spec, "joins a round of")
        self._data_plane.abort()
        worker.post(work.AttemptStarted(attempt, 0, self.allowed_percent))

    def _stop(self, effect: effects.Stopped) -> None:
        self.stopped = effect
        self.crash()
        if effect.reincarnates:
            self._services.on_reincarnation(self)
        else:
            self._services.ended(self)
