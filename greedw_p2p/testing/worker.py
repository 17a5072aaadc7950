"""A job on a simulated host: the real executor with a simulated worker process and memory."""

from collections import deque
from typing import Final, Protocol

import msgspec

from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node import effects, events
from greedw_p2p.testing.bulk import SimBulk
from greedw_p2p.testing.memory import HALF_WRITTEN, SimMemory, SimState
from greedw_p2p.testing.numbers import Sums, digest_of, next_state, state_of
from greedw_p2p.testing.process import FIXED_US, ProcessHost, SimProcess
from greedw_p2p.testing.programs import SimProgram
from greedw_p2p.work import events as work
from greedw_p2p.work.job_work import JobWork, WorkerState
from greedw_p2p.work.requests import BeginEarly

RESULTS_MIN: Final = 3
"""Minimum number of result regions: for the incoming, the accepted and the newest committed result.
"""

STATES_KEPT: Final = 2
COPY_US: Final = 200
COPY_UNITS: Final = 5
"""Copying a state takes as long as computing this many samples, because a slow machine also copies
slowly. It takes at least ``COPY_US``."""

CROWDED_EVERY: Final = 8
"""One in this many speculative rounds is declined, to simulate contention for the host's cores."""


class WorkerHost(ProcessHost, Protocol):
    """The host interface that a job uses."""

    program: SimProgram
    failed_jobs: set[JobId]

    def later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event to the host's node after a delay."""
        ...

    def fetch(self, order: effects.FetchResult) -> None:
        """Start fetching a result."""
        ...

    def at_step(self, step: str) -> bool:
        """Run the fault hook at a step; return False if the host crashed."""
        ...


class SimWorker:
    """One job's memory and worker process, and the executor that controls both."""

    def __init__(
        self, host: WorkerHost, bulk: SimBulk, spec: JobSpec, state: StateDigest, results: int
    ) -> None:
        self.spec: Final = spec
        self.work: Final = JobWork(spec.id, host.node_id, host.program.revivals_max)
        self.memory: Final = SimMemory.of(state, max(results, RESULTS_MIN))
        self.kept: deque[StateDigest] = deque(maxlen=STATES_KEPT)
        """States that were copied for other hosts to fetch."""

        self._host = host
        self._bulk = bulk
        self._first_state = state
        self._process: SimProcess | None = None
        self._back_us = 0
        self._killed_for = ""
        self._lost = 0
        self._events: deque[work.Event] = deque()
        self._fetching: work.FetchInto | None = None
        self._installing: tuple[effects.InstallState, int] | None = None
        self._is_gone = False

    # -- status --------------------------------------------------------------------------------

    @property
    def lives(self) -> bool:
        """Whether the process is responsive, or the first process has yet to start."""
        process, is_silent = self._process, self.work.worker is WorkerState.SILENT
        return process is None or (process.lives and not process.is_stopped and not is_silent)

    @property
    def hangs(self) -> bool:
        """Whether the process hangs permanently and has not been killed yet."""
        return self._process is not None and self._process.lives and self._process.hangs

    @property
    def is_awaited(self) -> bool:
        """Whether the process hangs and the executor has not detected that yet."""
        return self.hangs and self.work.worker is not WorkerState.SILENT

    @property
    def is_coming(self) -> bool:
        """Whether the job is still loading."""
        return self._process is None

    @property
    def current(self) -> StateDigest:
        """The committed state, even while the worker is still computing it."""
        state, due = self.memory.states[self.work.copy], self.work.due_region
        if due is None:
            return state.value
        values = self._values(due)
        return state_of(values) if self.work.holds_state(due) else next_state(state.value, values)

    @property
    def digest(self) -> StateDigest:
        """The digest of the committed state's bytes, which reflects any corruption."""
        state = self.memory.states[self.work.copy]
        return SimState(self.current, state.is_spoiled).digest

    @property
    def is_spoiled(self) -> bool:
        """Whether the committed state has a flipped bit."""
        return self.memory.states[self.work.copy].is_spoiled

    def has_state(self, state: StateDigest) -> bool:
        """Return whether this job can serve a state."""
        return state in (self.digest, *self.kept)

    def result(self, digest: bytes) -> Sums | None:
        """Return the result with a digest, or None if it is missing or was overwritten."""
        region = self.work.region_of(digest)
        values = None if region is None else self._values(region)
        return values if values is not None and digest_of(values) == digest else None

    @property
    def _copy_us(self) -> int:
        return max(COPY_US, COPY_UNITS * self._host.unit_us)

    def _values(self, region: int) -> Sums:
        return tuple(self.memory.results[region])

    @property
    def _is_lost_for_good(self) -> bool:
        return self._lost > self._host.program.revivals_max

    # -- process lifecycle ---------------------------------------------------------------------

    def open(self) -> None:
        """Start the first process, and report the job as loaded."""
        copy = self.work.copy
        self._begin_process(copy)
        self.tell(work.Opened(self.spec, len(self.memory.results), copy, begins_early=True))
        self.tell(work.Loaded(self._first_state))

    def lose(self, reason: str, back_us: int) -> None:
        """Kill the process; its replacement starts after ``back_us`` microseconds."""
        if self._process is not None and self._process.lives:
            self._process.lives = False
            self._back_us = back_us
            self._lost += 1
            self.tell(work.WorkerGone(reason))

    def fail(self, reason: str) -> None:
        """Kill the process permanently."""
        if self._process is None:
            self.open()
        assert self._process is not None, "the process was started above"
        self._process.lives = False
        self._killed_for = reason
        self.tell(work.WorkerGone(reason, for_good=True))

    def freeze(self, for_us: int) -> None:
        """Suspend only the worker process, for ``for_us`` microseconds."""
        process = self._process
        if process is not None and process.lives:
            process.stop()
            self._host.when_running(for_us, process.resume)

    def end(self) -> None:
        """Shut down, because the job was unloaded or the host's process has exited."""
        self._is_gone = True
        if self._process is not None:
            self._process.lives = False

    def _begin_process(self, copy: int) -> None:
        self._process = SimProcess(
            self._host, self.spec, self.memory, copy, self.tell, self._host.program
        )

    def _start_again(self) -> None:
        """Load the job in a new process, which starts from the currently committed copy."""
        assert not self._killed_for, "a worker was restarted after it failed permanently"
        assert not self._is_lost_for_good, "a crashing worker was restarted beyond the limit"
        copy = self.work.copy

        def back() -> None:
            if not self._is_gone and self.work.worker is WorkerState.AWAY:
                self._begin_process(copy)
                self.tell(work.Opened(self.spec, len(self.memory.results), copy))

        self._host.when_running(self._back_us, back)

    # -- memory access by the host -------------------------------------------------------------

    def keep_state(self, state: StateDigest) -> None:
        """Copy the committed state so that other hosts can fetch it."""
        assert self.digest == state, "only the committed state can be kept"
        if state not in self.kept:
            self.kept.append(state)
            self.read_state()

    def read_state(self) -> None:
        """Simulate a read of the committed copy, and check that it is not overwritten."""
        copy = self.work.copy
        state = self.memory.states[copy]
        self.tell(work.ReadBegan(copy))

        def done() -> None:
            is_same = self.memory.states[copy] == state
            assert self._is_gone or is_same, "a state was overwritten while it was being read"
            self.tell(work.ReadEnded(copy))

        self._host.when_running(self._copy_us, done)

    def install_instead(self) -> None:
        """Cancel the pending installation of a state, because another state replaces it."""
        self._installing = None

    def installed(self, order: effects.InstallState, elapsed_us: int) -> None:
        """Start installing a fetched state."""
        self._installing = order, elapsed_us
        self.tell(work.StateBrought(order.state))

    def fetched(self, order: effects.FetchResult, values: Sums) -> None:
        """Store a fetched result in its region, unless its request was replaced."""
        if self._fetching is not None and self._fetching.order is order:
            self.memory.results[self._fetching.region][:] = values
            self.tell(events.ResultFetched(order.index, order.digest))

    # -- executor events and effects -----------------------------------------------------------

    def tell(self, event: work.Event) -> None:
        """Pass an event to the executor, after all effects of earlier events are performed."""
        self._events.append(event)
        if len(self._events) > 1:
            return
        while self._events and not self._is_gone:
            for effect in self.work.handle(self._events[0]):
                if not self._is_gone:
                    self._perform(effect)
            self._events.popleft()

    def _perform(self, effect: work.Effect) -> None:
        bulk, host = self._bulk, self._host
        match effect:
            case work.JoinAttempt():
                bulk.join(self, effect)
            case work.OfferShare():
                self.memory.share = bulk.open_share(effect, self._wake)
            case work.CloseShare():
                bulk.close_share(self)
            case work.OwnReady(bucket):
                bulk.own_ready(bucket)
            case work.AddOwnSums():
                bulk.own_finished(effect)
            case work.OwnLost(order):
                bulk.own_lost(order)
            case work.StretchEnded():
                bulk.trained_alone(effect)
            case work.FetchInto(order):
                self._fetching = effect
                host.fetch(order)
            case work.WriteCopy():
                self._write_copy(effect)
            case work.Installed():
                self._tell_installed()
            case work.StartWorker():
                self._start_again()
            case work.EndWorker(reason):
                self.lose(reason, self._back_us)
            case events.WorkerFailed(reason=reason):
                is_due = reason == self._killed_for or self._is_lost_for_good
                assert is_due, f"a job was abandoned without cause: {reason}"
                host.failed_jobs.add(self.spec.id)
                host.later(0, effect)
            case events.JobLoaded(spec=spec):
                host.later(
                    0, msgspec.structs.replace(effect, round_us=timed_us(spec, host.unit_us))
                )
            case (
                events.StateApplied()
                | events.ResultFetched()
                | events.ResultNotFetched()
                | events.WorkerLost()
            ):
                host.later(0, effect)
            case BeginEarly(ticket=ticket) if not ticket % CROWDED_EVERY:
                self.tell(work.Crowded(ticket))
            case _:
                assert self._process is not None, "a worker request requires a process"
                self._process.ask(effect)

    def _wake(self) -> None:
        if self._process is not None:
            self._process.wake()

    def _write_copy(self, effect: work.WriteCopy) -> None:
        self.memory.states[effect.copy] = HALF_WRITTEN
        order = self._installing

        def written() -> None:
            if order is not None and self._installing is order:
                state = self.memory.states[effect.copy] = SimState.of(effect.state)
                self.memory.differences += state.is_spoiled
                self.tell(work.CopyWritten(effect.state))

        self._host.when_running(self._copy_us, written)

    def _tell_installed(self) -> None:
        assert self._installing is not None, "a state is being installed"
        (order, elapsed_us), self._installing = self._installing, None
        if self._host.at_step("installed"):
            told = events.StateInstalled(self.spec.id, order.state, elapsed_us)
            self._host.later(0, told)


def timed_us(spec: JobSpec, unit_us: int) -> int:
    """Return the round time measured when a job is loaded, if single-node mode is allowed.

    Other jobs return 0 and start without a measured throughput, like real jobs that are too small
    to time.
    """
    return FIXED_US + spec.batch * unit_us if spec.trains_alone else 0
