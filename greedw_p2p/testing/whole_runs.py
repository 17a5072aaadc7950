"""Simulates whole runs: the real state machines of origins and hosts, with modeled work.

Messages are lost, repeated and reordered, and writes fail. Daemons crash, machines reboot and the
network splits, both at random and whenever a run enters the seed's state. Users stop and resume
runs, and evict destroyed machines. Other programs occupy GPUs, some hosts fail every run at once,
and one script fails everywhere. The checks are:

- An attempt starts at most once. A run starts again only for a resume or a permitted restart.
- A device has one user, and a run has one process.
- A host deletes no results that the origin lacks, and all results reach their project.
- A host works through its queue without the origins.
- Origins take turns, attached runs pass their own sweep, and none starves (``whole_run_turns.py``).
- No run waits on an occupied or a failing host beside a good one (``whole_run_hosts.py``).
- After the faults, no good device idles beside a waiting run, and runs stop moving. Every run ends,
  even if all hosts stay bad, and all queues empty.
"""

import hashlib
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace

from greedw_p2p.cluster.whole_runs import host, origin
from greedw_p2p.cluster.whole_runs.placement import KnownHost, KnownHosts
from greedw_p2p.cluster.whole_runs.records import (
    GIB,
    QUICK_FAILURE_S,
    AttemptId,
    AttemptOutcome,
    Ending,
    Goal,
    GpuUsage,
    HostDevice,
    HostedAttempt,
    HostPhase,
    HostReport,
    RunOrder,
    StoredBytes,
    Submission,
)
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun
from greedw_p2p.ids import JobId, NodeId
from greedw_p2p.limits import TICK_US
from greedw_p2p.record import Record, pack
from greedw_p2p.testing.runner import RunOutcome
from greedw_p2p.testing.whole_run_hosts import BROKEN_SCRIPT, SOUND_SCRIPT, HostOracle
from greedw_p2p.testing.whole_run_turns import TurnOracle

PROFILE: Final = "whole-runs"

_FAULT_TICKS: Final = 120
_LIMIT_TICKS: Final = 2000
_IDLE_TICKS_MAX: Final = 40
_TICK_S: Final = 90
"""The clock of submissions and failures. With this rate, failures expire within a seed."""

_SETTLED_TICK: Final = 2 * _FAULT_TICKS
"""All faults and late messages are over, and a GPU that is still occupied stays so."""

_MOVES_MAX: Final = 6
"""Number of a run's moves after ``_SETTLED_TICK`` above which they count as a livelock."""

_STATES: Final = tuple(map(repr, (*SentPhase, *HostPhase)))
_SUBMISSION: Final = Submission(StoredBytes(), StoredBytes(), "train.py", "origin", 0)


class _BrokenRuleError(Exception):
    pass


@dataclass(slots=True)
class _DaemonMemory:
    """The facts that a crash loses."""

    orders: dict[NodeId, tuple[RunOrder, ...]] = field(
        default_factory=dict[NodeId, tuple[RunOrder, ...]]
    )
    hosts: dict[NodeId, KnownHost] = field(default_factory=dict[NodeId, KnownHost])
    outcomes: dict[AttemptId, AttemptOutcome] = field(
        default_factory=dict[AttemptId, AttemptOutcome]
    )
    prepared: set[AttemptId] = field(default_factory=set[AttemptId])
    cleaned: set[AttemptId] = field(default_factory=set[AttemptId])
    stops: set[JobId] = field(default_factory=set[JobId])


@dataclass(slots=True)
class _SimMachine:
    id: NodeId
    refuses: bool
    memory: _DaemonMemory = field(default_factory=_DaemonMemory)
    queue: host.HostQueue = field(default_factory=host.HostQueue)
    runs: dict[JobId, SentRun] = field(default_factory=dict[JobId, SentRun])
    results: dict[AttemptId, AttemptOutcome] = field(
        default_factory=dict[AttemptId, AttemptOutcome]
    )
    process: AttemptId | None = None
    exit_tick: int = 0
    down_until: int = 0
    cut_off_until: int = 0
    job_until: int = 0
    idle_ticks: int = 0
    memory_bytes: int = 0
    occupied: range = range(0)
    defective: range = range(0)
    """The ticks in which another program fills the GPU, and in which every run fails at once."""

    fails_quickly: bool = False
    oracle: HostOracle = field(default_factory=HostOracle)
    turns: TurnOracle = field(default_factory=TurnOracle)


class WholeRunSimulation:
    """One seed. ``faults`` has each injected kind of fault, with the state that it has hit."""

    def __init__(self, seed: int, nodes: int | None = None) -> None:
        rng = self._rng = random.Random(seed)  # noqa: S311 - reproducible
        ids = [NodeId(f"{rng.getrandbits(128):032x}") for _ in range(nodes or rng.randint(2, 4))]
        self._machines = {one: _SimMachine(one, refuses=rng.random() < 0.15) for one in ids}
        for machine in self._machines.values():
            machine.memory_bytes = rng.choice((8, 24)) * GIB
            machine.occupied = self._draw_period()
            machine.defective = self._draw_period()
        self._scripts: dict[JobId, bytes] = {}
        self._moves = Counter[JobId]()
        self._origins = ids[: rng.randint(1, 2)]
        self._fault_rate = rng.choice((0.0, 0.5, 1.0, 1.0))
        self._target = _STATES[seed % len(_STATES)]
        self._messages: dict[int, list[Callable[[], None]]] = {}
        self._evicted: set[NodeId] = set()
        self._fetched: set[AttemptId] = set()
        self._delivered: set[AttemptId] = set()
        self._allowed_starts = Counter[JobId]()
        self._stopped: set[JobId] = set()
        self.starts: dict[AttemptId, NodeId] = {}
        self.faults: set[tuple[str, str]] = set()
        self.tick = 0
        self.trace = hashlib.blake2b(digest_size=16)

    def run(self) -> bool:
        """Return whether all runs end in time."""
        while self.tick < _FAULT_TICKS or not self._is_over():
            if self.tick > _LIMIT_TICKS:
                return False
            self.tick += 1
            for deliver in self._messages.pop(self.tick, ()):
                deliver()
            for machine in list(self._machines.values()):
                self._step(machine)
        self._check_end()
        return True

    def _step(self, machine: _SimMachine) -> None:
        if machine.process is not None and self.tick >= machine.exit_tick:
            self._end_process(machine, Ending.EXITED)
        self._inject_fault(machine, "any")
        for action in (self._act_as_user, self._act_as_origin, self._act_as_host, self._exchange):
            if self._is_up(machine):
                action(machine)
        self._check_idle(machine)
        if machine.id not in self._origins and self._happens(0.002):
            self._evicted.add(machine.id)
            del self._machines[machine.id]

    # -- faults and users -------------------------------------------------------------------------

    def _draw_period(self) -> range:
        if self._rng.random() < 0.75:
            return range(0)
        first = self._rng.choice((0, self._rng.randrange(_FAULT_TICKS)))
        return range(first, self._rng.choice((first + 30, first + 80, 2 * _LIMIT_TICKS)))

    def _happens(self, probability: float) -> bool:
        return self.tick < _FAULT_TICKS and self._rng.random() < probability * self._fault_rate

    def _is_up(self, machine: _SimMachine) -> bool:
        return self.tick >= machine.down_until

    def _are_connected(self, first: NodeId, second: NodeId | None) -> bool:
        ends = [machine for node, machine in self._machines.items() if node in {first, second}]
        absent_until = max(max(one.down_until, one.cut_off_until) for one in ends)
        return first == second or (len(ends) == 2 and self.tick >= absent_until)

    def _inject_fault(self, machine: _SimMachine, state: str) -> None:
        if not self._happens(0.8 if state == self._target else 0.01):
            return
        kind = self._rng.choice(("crash", "reboot", "partition"))
        self.faults.add((kind, state))
        if kind == "partition":
            machine.cut_off_until = self.tick + self._rng.choice((2, 10, 80))
            return
        machine.memory = _DaemonMemory()
        machine.down_until = self.tick + self._rng.randint(1, 15)
        if kind == "reboot":
            machine.process = None

    def _store(self, record: Record) -> bool:
        self.trace.update(pack(record))
        return not self._happens(0.1)

    def _act_as_user(self, machine: _SimMachine) -> None:
        if machine.id in self._origins and self.tick < _FAULT_TICKS and self._rng.random() < 0.03:
            is_attended = self._rng.random() < 0.4
            for _ in range(self._rng.choice((1, 1, 1, 4))):
                self._submit(machine, is_attended=is_attended)
        if machine.queue.running is None and self._happens(0.02):
            machine.job_until = self.tick + self._rng.choice((5, 100))
        for attempt in machine.queue.attempts:
            if self._happens(0.003):
                self._stopped.add(attempt.id.run)
                machine.memory.stops.add(attempt.id.run)
        for run in list(machine.runs.values()):
            if run.phase is not SentPhase.ENDED and self._happens(0.005):
                self._stopped.add(run.id)
                machine.runs[run.id] = run.with_goal(Goal.STOP)
            elif run.phase is SentPhase.ENDED and not run.is_finished and self._happens(0.2):
                self._allowed_starts[run.id] += 1
                machine.runs[run.id] = run.resumed()

    def _submit(self, machine: _SimMachine, *, is_attended: bool) -> None:
        position = len(self._allowed_starts)
        submission = replace(_SUBMISSION, started_s=self.tick * _TICK_S, is_attended=is_attended)
        order = RunOrder(AttemptId(machine.id, JobId(f"run-{position}"), 1), submission)
        script = BROKEN_SCRIPT if self._rng.random() < 0.2 else SOUND_SCRIPT
        named = self._rng.choice(list(self._machines)) if self._rng.random() < 0.3 else None
        run = SentRun(
            order, position, HostChoice(named), self._rng.choice((0, 0, 2)), script=script
        )
        self._scripts[run.id] = script
        machine.runs[run.id] = run
        self._allowed_starts[run.id] = 1 + run.restarts_left
        self._inject_fault(machine, repr(run.phase))

    # -- daemons ----------------------------------------------------------------------------------

    def _exchange(self, machine: _SimMachine) -> None:
        other_bytes = machine.memory_bytes // 2 if self.tick in machine.occupied else 0
        device = HostDevice(
            has_gpu=True,
            memory_bytes=machine.memory_bytes,
            user="job" if self.tick < machine.job_until else "",
            usage=GpuUsage(other_bytes=other_bytes),
        )
        own = KnownHost(machine.id[:4], HostReport(device, machine.queue.attempts))
        for peer in self._machines.values():
            if not self._are_connected(machine.id, peer.id):
                continue
            self._send(partial(peer.memory.hosts.update, {machine.id: own}))
            if known := machine.memory.hosts.get(peer.id):
                orders = origin.orders_for(peer.id, known.report, machine.runs.values())
                self._send(partial(peer.memory.orders.update, {machine.id: orders}))

    def _send(self, deliver: Callable[[], None]) -> None:
        if not self._happens(0.2):
            delay = self._rng.randint(2, 30) if self._happens(0.1) else 1
            self._messages.setdefault(self.tick + delay, []).append(deliver)

    def _act_as_origin(self, machine: _SimMachine) -> None:
        for run in machine.runs.values():
            if self._rng.random() < 0.3:
                self._work_on_results(machine, run)
        known = machine.memory.hosts.items()
        hosts = {node: one for node, one in known if self._are_connected(machine.id, node)}
        now_s = self.tick * _TICK_S
        facts = origin.OriginFacts(hosts, self._evicted, self._fetched, self._delivered, (), now_s)
        runs = origin.advance_runs(list(machine.runs.values()), facts)
        self._check_placement(machine, runs, hosts)
        for run in runs:
            if self._is_up(machine) and run != machine.runs[run.id] and self._store(run):
                self._count_change(machine, run, hosts)
                machine.runs[run.id] = run
                for side in dict.fromkeys((machine.id, run.host or machine.id)):
                    self._inject_fault(self._machines.get(side, machine), repr(run.phase))

    def _work_on_results(self, machine: _SimMachine, run: SentRun) -> None:
        attempt = run.order.attempt
        if run.phase is SentPhase.DELIVERING and attempt in self._fetched:
            self._delivered.add(attempt)
        elif run.phase is SentPhase.FETCHING and self._are_connected(machine.id, run.host):
            self._fetched.add(attempt)

    def _act_as_host(self, machine: _SimMachine) -> None:
        memory, before = machine.memory, machine.queue
        for attempt in before.attempts:
            if self._rng.random() < 0.5:
                self._work_on_attempt(machine, attempt)
        orders = [order for group in memory.orders.values() for order in group]
        work = memory.prepared, memory.outcomes, memory.cleaned
        is_free = self.tick >= machine.job_until
        facts = host.QueueFacts(orders, memory.stops, *work, is_free, now_s=self.tick * _TICK_S)
        queue = host.advance_queue(before, facts)
        if queue != before and not self._store(queue):
            return
        machine.queue = queue
        if fault := machine.turns.fault_of(before, queue, facts):
            raise _BrokenRuleError(fault)
        memory.stops.clear()
        listed = {attempt.id for attempt in queue.attempts}
        memory.cleaned &= listed
        memory.outcomes = {one: end for one, end in memory.outcomes.items() if one in listed}
        phases = {attempt.id: attempt.phase for attempt in before.attempts}
        for attempt in (one for one in queue.attempts if phases.get(one.id) is not one.phase):
            for side in dict.fromkeys((machine.id, attempt.id.origin)):
                self._inject_fault(self._machines[side], repr(attempt.phase))
            if attempt.phase is HostPhase.RUNNING and self._is_up(machine):
                self._start(machine, attempt.id)

    def _work_on_attempt(self, machine: _SimMachine, attempt: HostedAttempt) -> None:
        memory = machine.memory
        match attempt.phase:
            case HostPhase.RECEIVING if machine.refuses:
                memory.outcomes[attempt.id] = AttemptOutcome(Ending.REFUSED, "a package is missing")
            case HostPhase.RECEIVING if self._are_connected(machine.id, attempt.id.origin):
                memory.prepared.add(attempt.id)
            case HostPhase.QUEUED:
                memory.prepared.add(attempt.id)
            case HostPhase.RUNNING if machine.process is None:
                lost = AttemptOutcome(Ending.LOST, results=StoredBytes())
                memory.outcomes[attempt.id] = machine.results.setdefault(attempt.id, lost)
            case HostPhase.RUNNING if attempt.order.goal is Goal.STOP:
                self._end_process(machine, Ending.STOPPED)
            case HostPhase.RELEASED:
                if machine.results.pop(attempt.id, None) and attempt.id not in self._fetched:
                    raise _BrokenRuleError(f"the only results of {attempt.id.run} are deleted")
                memory.cleaned.add(attempt.id)
            case _:
                pass

    def _end_process(self, machine: _SimMachine, ending: Ending) -> None:
        assert machine.process is not None, "a command is running"
        code = 1 if machine.fails_quickly else self._rng.choice((0, 0, 1))
        duration_s = 0 if machine.fails_quickly else QUICK_FAILURE_S
        outcome = AttemptOutcome(ending, "", code, StoredBytes(), duration_s=duration_s)
        machine.results[machine.process] = outcome
        machine.process = None

    # -- checks -----------------------------------------------------------------------------------

    def _start(self, machine: _SimMachine, attempt: AttemptId) -> None:
        if machine.process is not None or self.tick < machine.job_until:
            raise _BrokenRuleError(f"{attempt.run} starts on a device that is in use")
        if any(one.process and one.process.run == attempt.run for one in self._machines.values()):
            raise _BrokenRuleError(f"{attempt.run} has two processes")
        if attempt in self.starts or not self._allowed_starts[attempt.run]:
            raise _BrokenRuleError(f"{attempt.run} starts again without the user's permission")
        if any(one.run == attempt.run for one in machine.results):
            raise _BrokenRuleError(f"{attempt.run} overwrites results that are not released")
        self._allowed_starts[attempt.run] -= 1
        self.starts[attempt] = machine.id
        machine.process = attempt
        lacks_memory = self.tick in machine.occupied and self._rng.random() < 0.5
        is_broken = self._scripts[attempt.run] == BROKEN_SCRIPT
        machine.fails_quickly = lacks_memory or is_broken or self.tick in machine.defective
        durations = (1, 5) if machine.fails_quickly else (1, 5, 20, 90)
        machine.exit_tick = self.tick + self._rng.choice(durations)

    def _check_placement(
        self, machine: _SimMachine, runs: list[SentRun], hosts: KnownHosts
    ) -> None:
        for run in runs:
            end = _new_end(machine.runs[run.id], run)
            if end is not None and not end[1].is_quick_failure:
                machine.oracle.doubt_failures(end[0])
        # The origin already counts the failures that it is about to store.
        ending = [end[0] for run in runs if (end := _new_end(machine.runs[run.id], run))]
        doubtful = {*ending, *(node for node, one in self._machines.items() if one.refuses)}
        doubtful |= self._evicted
        for run in runs:
            if fault := machine.oracle.misplacement(run, hosts, doubtful):
                raise _BrokenRuleError(fault)
            is_new = machine.runs[run.id].phase is SentPhase.UNPLACED
            if is_new and (fault := machine.oracle.groundless_skip(run, hosts, doubtful)):
                raise _BrokenRuleError(fault)

    def _count_change(self, machine: _SimMachine, run: SentRun, hosts: KnownHosts) -> None:
        before = machine.runs[run.id]
        if (end := _new_end(before, run)) is not None:
            machine.oracle.note_end(*end, self.tick * _TICK_S, hosts)
        if self.tick > _SETTLED_TICK and before.order.goal < run.order.goal is Goal.WITHDRAW:
            self._moves[run.id] += 1
        if self._moves[run.id] > _MOVES_MAX:
            raise _BrokenRuleError(f"{run.id} keeps moving between hosts")

    def _check_idle(self, machine: _SimMachine) -> None:
        attempts = machine.queue.attempts
        counts = Counter(one.id.run for one in attempts)
        has_work = any(
            one.phase is HostPhase.QUEUED and counts[one.id.run] == 1 for one in attempts
        )
        if self.tick > _FAULT_TICKS and not machine.refuses:
            has_work |= any(self._could_move(run, machine) for run in self._runs())
        is_used = machine.process is not None or self.tick < machine.job_until
        is_idle = has_work and self._is_up(machine) and not is_used
        machine.idle_ticks = machine.idle_ticks + 1 if is_idle else 0
        if machine.idle_ticks > _IDLE_TICKS_MAX:
            raise _BrokenRuleError("a device idles beside a waiting run")

    def _could_move(self, run: SentRun, machine: _SimMachine) -> bool:
        is_free = run.phase <= SentPhase.QUEUED and not (run.choice.named or run.home)
        if not is_free or self._is_avoidable(run, machine):
            return False
        return all(self._are_connected(machine.id, node) for node in self._machines)

    def _is_avoidable(self, run: SentRun, machine: _SimMachine) -> bool:
        if self._machines[run.order.attempt.origin].oracle.may_avoid(run, machine.id):
            return True
        others = (one for one in self._machines.values() if not one.refuses)
        has_free_gpu = any(self.tick not in one.occupied for one in others)
        return self.tick in machine.occupied and has_free_gpu

    def _runs(self) -> list[SentRun]:
        return [run for node in self._origins for run in self._machines[node].runs.values()]

    def _is_over(self) -> bool:
        is_busy = any(one.queue.attempts or one.process for one in self._machines.values())
        return not is_busy and all(run.phase is SentPhase.ENDED for run in self._runs())

    def _check_end(self) -> None:
        for attempt, node in self.starts.items():
            if attempt not in self._delivered and node not in self._evicted:
                raise _BrokenRuleError(f"the results of {attempt.run} have not come home")
        has_reason = {
            Ending.LOST: bool(self.faults or self._evicted),
            Ending.REFUSED: any(run.refusals for run in self._runs()),
        }
        for run in self._runs():
            has_reason[Ending.EXITED] = run.order.attempt in self.starts
            has_reason[Ending.STOPPED] = run.id in self._stopped
            if run.outcome is None or not has_reason.get(run.outcome.ending):
                raise _BrokenRuleError(f"{run.id} has ended without a reason: {run.outcome}")


def _new_end(before: SentRun, run: SentRun) -> tuple[NodeId, AttemptOutcome] | None:
    """Return the host and the outcome if the sound script has just ended by itself."""
    is_new = before.phase < SentPhase.FETCHING and run.phase is SentPhase.FETCHING
    if not is_new or run.script != SOUND_SCRIPT or before.is_canceled:
        return None
    assert run.host is not None, "results have a host"
    assert run.outcome is not None, "results follow the end"
    return (run.host, run.outcome) if run.outcome.ending is Ending.EXITED else None


def run_whole_runs(seed: int, nodes: int | None = None) -> RunOutcome:
    """Simulate one seed. The starts of commands count as rounds."""
    simulation = WholeRunSimulation(seed, nodes)
    is_stalled = False
    try:
        is_stalled = not simulation.run()
        fault = "a run has not ended, or stays on its host" if is_stalled else ""
    except _BrokenRuleError as error:
        fault = str(error)
    return RunOutcome(
        seed,
        PROFILE,
        fault,
        is_stalled,
        progress_required=True,
        rounds=len(simulation.starts),
        entries=0,
        recoveries=0,
        triggered=(),
        virtual_us=simulation.tick * TICK_US,
        trace=simulation.trace.hexdigest(),
    )
