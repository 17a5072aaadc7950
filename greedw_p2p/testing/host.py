"""A simulated host: a real node with a simulated disk, workers and data plane."""

import random
from collections import deque
from collections.abc import Callable

from greedw_p2p.config import Address, Member
from greedw_p2p.ids import (
    Incarnation,
    JobId,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.limits import TICK_US
from greedw_p2p.node import effects, events
from greedw_p2p.node.context import Boot
from greedw_p2p.node.core import Node
from greedw_p2p.testing.attempt import AttemptKey, BulkItem, SimAttempt
from greedw_p2p.testing.bulk import SimBulk
from greedw_p2p.testing.data import SimData
from greedw_p2p.testing.disk import Disk
from greedw_p2p.testing.network import Agenda
from greedw_p2p.testing.numbers import Sums
from greedw_p2p.testing.outbox import ObservedOutbox, OwnSend
from greedw_p2p.testing.process import FIXED_US as FIXED_US
from greedw_p2p.testing.programs import SimProgram
from greedw_p2p.testing.saving import Saver
from greedw_p2p.testing.states import SimStates
from greedw_p2p.testing.wires import Wires
from greedw_p2p.testing.worker import SimWorker
from greedw_p2p.wire.messages import StealingMessage
from greedw_p2p.work import events as work

RESULTS_KEPT = 8
LOAD_US = 20_000
APPLY_US = 300


class SimHost:
    """One simulated machine.

    ``load_us`` is its time to load a job, ``unit_us`` its time per sample, and ``apply_us`` its
    time to apply a result.
    """

    def __init__(
        self, node_id: NodeId, name: str, address: Address, agenda: Agenda, wires: Wires
    ) -> None:
        self.node_id = node_id
        self.name = name
        self.address = address
        self.unit_us = 20
        self.allowed_percent = 100
        self.load_us = LOAD_US
        self.apply_us = APPLY_US
        self.results_kept = RESULTS_KEPT
        self.infinite_rounds: frozenset[int] = frozenset()
        """Training rounds whose gradients are not finite when this host computes them."""

        self.program = SimProgram()
        self.disk = Disk()
        self.data = SimData(self)
        self._member = Member(node_id, Incarnation(1), name, address)
        self.node: Node | None = None
        self.boot: Boot | None = None
        self.acquaintances: set[NodeId] = set()
        self.workers: dict[JobId, SimWorker] = {}
        self.states = SimStates(name, self.workers, self.disk)
        self.failed_jobs: set[JobId] = set()
        """Jobs that this host has abandoned, or has cause to abandon, in this incarnation."""

        self.has_no_power = False
        self.refusal = ""
        self.paused_until_us = 0
        self.clock_ahead_us = 0
        self.notes: list[effects.Note] = []
        self.replies: list[effects.Reply] = []
        self.stopped: effects.Stopped | None = None
        self._agenda = agenda
        self._wires = wires
        self._life = 0
        self._waiting: deque[events.Event] = deque()
        self._held_up: deque[Callable[[], None]] = deque()
        self._rest: deque[effects.Effect] = deque()
        self._lag_us = 0
        self._heard: set[NodeId] = set()
        self._worked_before = 0
        self._acting: JobId | None = None
        self._bulk = SimBulk(self)
        self._saver = Saver(
            self.disk,
            when_running=self.when_running,
            answer=self._saved,
            at_step=lambda: wires.at_step(self, "checkpoint"),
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
        known = self._member
        if known.incarnation != self.disk.incarnation or known.name != self.name:
            life = Incarnation(self.disk.incarnation)
            self._member = Member(self.node_id, life, self.name, self.address)
        return self._member

    @property
    def now_us(self) -> int:
        """The current time on this host's clock."""
        return self._agenda.now_us + self.clock_ahead_us

    # -- process lifecycle ------------------------------------------------------------------------

    def start(self, boot: Boot, seed: int) -> None:
        """Start the process as a new incarnation, with the state given by ``boot``."""
        self.stopped = None
        self.has_no_power = False
        self.boot = boot
        self.acquaintances = {member.node for member in boot.contacts}
        node = self.node = Node(
            self.member,
            boot,
            rng=random.Random(seed),  # noqa: S311 - seeded, not secret
            now_us=self.now_us,
            out=ObservedOutbox(self.member.id, lambda: node.lineage),
        )
        self._life += 1
        self._forget()

    def crash(self) -> None:
        """Kill the process immediately; only the disk survives."""
        self.node = None
        self._life += 1
        self._forget()

    def pause(self, until_us: int) -> None:
        """Pause the process. Incoming events are queued, and its clock keeps running."""
        self.paused_until_us = max(self.paused_until_us, until_us)

    def wake(self) -> None:
        """Resume a paused process."""
        self.paused_until_us = self._agenda.now_us
        self._resume()

    def jump(self, by_us: int) -> None:
        """Make the host's clock jump, as after a system suspend."""
        self.clock_ahead_us += by_us
        self._lag_us += max(0, by_us)

    def tick(self) -> None:
        """Advance by one heartbeat interval. Ticks during a pause merge into one late tick."""
        if self.is_paused:
            self._lag_us += TICK_US
            return
        lag_us, self._lag_us = self._lag_us, 0
        heard = tuple(sorted(self._heard | self._wires.coming_to(self)))
        self._heard.clear()
        for worker in tuple(self.workers.values()):
            worker.tell(work.TimePassed(TICK_US + lag_us))
        worked = sum(worker.work.progress for worker in self.workers.values())
        progress = self._bulk.moved + self._worked_before + worked
        self.deliver(events.Ticked(lag_us, progress, heard, self.allowed_percent))

    def deliver(self, event: events.Event) -> None:
        """Deliver an event to the node, or queue it while the host is paused."""
        if self.node is None:
            return
        if self._waiting or self._rest or self.is_paused:
            self._waiting.append(event)
            if len(self._waiting) == 1 and not self._rest:
                self._resume_later()
            return
        if isinstance(event, events.MessageReceived):
            self._heard.add(event.sender.node)
        self._handle(event)

    def later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event after a delay, unless the process ends first."""
        life = self._life
        self._agenda.after(delay_us, lambda: self.deliver(event) if life == self._life else None)

    def when_running(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay and any pause, unless the process ends first."""
        life = self._life

        def act() -> None:
            if life != self._life:
                return
            if self.is_paused:
                self._held_up.append(action)
                self._resume_later()
            else:
                action()

        self._agenda.after(delay_us, act)

    def _resume_later(self) -> None:
        life = self._life
        self._agenda.at(
            self.paused_until_us, lambda: self._resume() if life == self._life else None
        )

    def _resume(self) -> None:
        """Finish the effects that a pause interrupted, then run queued actions and events."""
        if self._rest and not self.is_paused:
            rest, self._rest = self._rest, deque()
            self._carry_out(rest)
            if self._rest:
                return
        while self._held_up and not self.is_paused:
            self._held_up.popleft()()
        while self._waiting:
            if self.is_paused:
                self._resume_later()
                return
            self._handle(self._waiting.popleft())

    def _handle(self, event: events.Event) -> None:
        if self.node is None:
            return
        self._carry_out(deque(self.node.handle(event, self.now_us)))

    def _carry_out(self, due: deque[effects.Effect]) -> None:
        """Execute effects in order. A pause defers the remaining effects."""
        life = self._life
        while due:
            effect = due.popleft()
            if not self._wires.before(self, effect) or life != self._life:
                return
            if self.is_paused:
                due.appendleft(effect)
                self._rest.extend(due)
                self._resume_later()
                return
            assert self.node is not None, "the process is still running"
            lineage = self.node.lineage
            self._perform(effect)
            self._wires.observe(self, effect, lineage)
            if life != self._life:
                return

    def _forget(self) -> None:
        self.data.forget()
        for job in tuple(self.workers):
            self._unload(job)
        self.failed_jobs.clear()
        self.states.forget()
        self._bulk.forget()
        self._saver.forget()
        self._waiting.clear()
        self._rest.clear()
        self._held_up.clear()
        self._heard.clear()
        self._lag_us = 0

    # -- workers ----------------------------------------------------------------------------------

    def load_here(self, spec: JobSpec, state: StateDigest) -> None:
        """Load a job on the submitting host, which has the data, before it is submitted."""
        self.data.is_here = True
        self._begin_worker(spec, state).open()

    def kill_worker(self, job: JobId, reason: str) -> None:
        """Kill a job's worker permanently. Its computation is lost, but its memory remains."""
        self.failed_jobs.add(job)
        self.workers[job].fail(reason)

    def lose_worker(self, job: JobId, reason: str, *, back_us: int) -> None:
        """Crash a job's worker; the daemon starts a replacement on the same memory."""
        self.workers[job].lose(reason, back_us)

    def _begin_worker(self, spec: JobSpec, state: StateDigest) -> SimWorker:
        worker = self.workers[spec.id] = SimWorker(self, self._bulk, spec, state, self.results_kept)
        return worker

    def _unload(self, job: JobId) -> None:
        self.data.drop(job)
        worker = self.workers.pop(job, None)
        if worker is not None:
            self._worked_before += worker.work.progress
            if worker.memory.differences > 1:  # the job may end before the host reports this
                self.failed_jobs.add(job)
            worker.end()

    @property
    def has_live_workers(self) -> bool:
        """Whether all of this host's workers are alive; true if there are none."""
        return all(worker.lives for worker in self.workers.values())

    @property
    def is_spoiled(self) -> bool:
        """Whether a bit flip has made one of this host's states diverge from the replicas."""
        return any(worker.is_spoiled for worker in self.workers.values())

    def spoil(self, job: JobId) -> None:
        """Inject a bit flip into the next state that this host computes."""
        self.workers[job].memory.goes_wrong = True

    def serve(self, digest: bytes) -> Sums | None:
        """Return the result with this digest, or None if this host does not have it."""
        found = (worker.result(digest) for worker in self.workers.values())
        return next((values for values in found if values is not None), None)

    def fetch(self, order: effects.FetchResult) -> None:
        """Start fetching a result's bytes."""
        self._wires.fetch(self, order)

    def order_data(self, order: effects.FetchData) -> None:
        """Start fetching a job's data."""
        self._wires.fetch_data(self, order)

    def fetched(self, effect: effects.FetchResult, values: Sums) -> None:
        """Pass a fetched result to the workers."""
        for worker in tuple(self.workers.values()):
            worker.fetched(effect, values)

    def fetch_failed(self, effect: effects.FetchResult, reason: str) -> None:
        """Notify the workers that fetching a result failed."""
        told = events.ResultNotFetched(effect.index, effect.digest, effect.holder, reason)
        for worker in tuple(self.workers.values()):
            worker.tell(told)

    def installed(self, effect: effects.InstallState, elapsed_us: int) -> None:
        """Handle a fetched state."""
        job, worker = effect.spec.id, self.workers.get(effect.spec.id)
        if effect.is_last:
            self.states.brought(effect.state)
            self.later(0, events.StateInstalled(job, effect.state, elapsed_us))
        elif worker is not None:  # the job may have been unloaded meanwhile
            worker.installed(effect, elapsed_us)

    def not_installed(self, effect: effects.InstallState, reason: str) -> None:
        """Notify the node that fetching a state failed."""
        job, state, holder = effect.spec.id, effect.state, effect.holder
        self.later(0, events.StateNotInstalled(job, state, holder, reason))

    # -- the data plane -------------------------------------------------------------------------

    def tell(self, to: MemberId, message: StealingMessage) -> None:
        """Send a work-stealing message to another participant."""
        self._wires.tell(self, to, message)

    def told(self, sender: MemberId, message: StealingMessage) -> None:
        """Receive a work-stealing message, deferring it while the host is paused."""
        self._heard.add(sender.node)
        self.when_running(0, lambda: self._bulk.told(sender, message))

    def at_step(self, step: str) -> bool:
        """Run the fault hook for a step; return False if the host crashed."""
        return self._wires.at_step(self, step)

    def refused(self, reason: str) -> None:
        """Report to the oracle that the reduced sums were rejected as not matching the round."""
        self._wires.refused(self, reason)

    def at_result(self) -> bool:
        """Run the fault hook for a complete result; return False if the host crashed."""
        return self._wires.at_step(self, "result")

    def summed(self, attempt: SimAttempt) -> None:
        """Report this host's partial sum to the oracle, and run the fault hook."""
        self._wires.summed(self, attempt)

    def trained_alone(self, effect: work.StretchEnded) -> None:
        """Report a solo segment that this host trained to the oracle."""
        self._wires.trained_alone(self, effect)

    def send_bulk(self, to: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Send a chunk or a summary on a tree edge."""
        self._wires.send_bulk(self, to, attempt, item)

    def allowed_percent_of(self, node: NodeId) -> int:
        """Return a host's CPU throttle limit, in percent of its full speed."""
        return self._wires.allowed_percent_of(node)

    def unit_us_of(self, node: NodeId) -> int:
        """Return another host's time per sample."""
        return self._wires.unit_us_of(node)

    def fault_at(self, node: NodeId) -> str:
        """Return the fault of a host's newest share, for the report it sends up the tree."""
        return self._wires.fault_at(node)

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Return whether a round's gradients are finite on the given host."""
        return self._wires.is_finite_at(node, round_number)

    def bulk_arrived(self, sender: NodeId, attempt: AttemptKey, item: BulkItem) -> None:
        """Receive an item from a tree neighbor."""
        self._heard.add(sender)
        self._bulk.arrived(sender, attempt, item)

    def bulk_lost(self, peer: NodeId) -> None:
        """Fail the running attempt if it uses the edge to ``peer``."""
        self._bulk.lost(peer)

    def _saved(self, event: events.CheckpointEnded) -> None:
        if not event.error:
            self._wires.saved(self, event.index)
        self.deliver(event)

    # -- effects --------------------------------------------------------------------------------

    def _perform(self, effect: effects.Effect) -> None:
        match effect:
            case OwnSend():
                self._wires.own_message(self, effect)
            case effects.Send():
                self._wires.send_control(self, effect)
            case effects.Dial():
                self._wires.dial(self, effect)
            case effects.WakeAfter(delay_us):
                self.later(delay_us, events.Woken())
            case effects.GiveUpOn():
                self._wires.give_up_on(self, effect)
            case effects.Persist(durable):
                self.disk.durable = durable
            case effects.LoadJob():
                self.data.load(effect)
            case effects.FetchData():
                self.data.fetch(effect)
            case effects.UnloadJob(job, _):
                self._unload(job)
            case effects.EndStretch(job):
                if job in self.workers:
                    self.workers[job].tell(effect)
            case effects.KeepState(state):
                self.states.keep(state)
            case effects.InstallState(spec=spec):
                if spec.id in self.workers:
                    self._acting = spec.id
                    self.workers[spec.id].install_instead()
                self._wires.install(self, effect)
            case effects.WriteCheckpoint():
                self._write_checkpoint(effect)
            case effects.BeginAttempt():
                self._begin(effect)
            case effects.CancelAttempt(index, ballot):
                self._bulk.cancel(index, ballot)
            case effects.FetchResult():
                self._fetch(effect)
            case effects.ApplyResult(spec=spec):
                self._worker_of(spec, "applies a result of").tell(effect)
            case effects.FlipState():
                for worker in tuple(self.workers.values()):
                    worker.tell(effect)
            case effects.Reply():
                self.replies.append(effect)
            case effects.Note():
                self.notes.append(effect)
            case effects.Stopped():
                self._stop(effect)
            case effects.Committed():
                pass

    def _write_checkpoint(self, order: effects.WriteCheckpoint) -> None:
        checkpoint = order.checkpoint
        if self.states.read(checkpoint.state) or not checkpoint.state:
            self._saver.write(order)
        else:
            self.later(0, events.CheckpointEnded(checkpoint.index, "it is not in memory"))

    def open_later(self, order: effects.LoadJob) -> None:
        """Load a job whose data is present; the worker is ready after ``load_us``."""
        spec = order.spec
        worker = self._begin_worker(spec, order.state)

        def loaded() -> None:
            if self.workers.get(spec.id) is worker and worker.is_coming:
                worker.open()
                worker.tell(order)

        self.when_running(self.load_us, loaded)

    def _fetch(self, order: effects.FetchResult) -> None:
        """Fetch a result for the running job."""
        job = self._acting if self._acting in self.workers else max(self.workers, default=None)
        worker = None if job is None else self.workers[job]
        if worker is None:
            self.later(
                0, events.ResultNotFetched(order.index, order.digest, order.holder, "no job")
            )
        else:
            worker.tell(order)

    def _worker_of(self, spec: JobSpec, does: str) -> SimWorker:
        worker = self.workers.get(spec.id)
        assert worker is not None, f"{self.name} {does} {spec.id}, which it has not loaded"
        self._acting = spec.id
        return worker

    def _begin(self, order: effects.BeginAttempt) -> None:
        worker = self._worker_of(order.spec, "joins a round of")
        self._bulk.make_way()
        worker.tell(work.AttemptBegan(order, 0, self.allowed_percent))

    def _stop(self, effect: effects.Stopped) -> None:
        self.stopped = effect
        self.crash()
        if effect.reborn:
            self._wires.reborn(self)
        else:
            self._wires.ended(self)
