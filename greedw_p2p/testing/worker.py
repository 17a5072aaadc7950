"""A job on a simulated host: the real executor with a simulated worker process and memory."""

from collections import deque
from typing import Final, Protocol

import msgspec

from greedw_p2p.executor import events as work
from greedw_p2p.executor.job_executor import JobExecutor, WorkerState
from greedw_p2p.executor.requests import BeginSpeculation
from greedw_p2p.ids import JobId, StateDigest
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node import effects, events
from greedw_p2p.testing.arithmetic import Sums, digest_of, next_state, state_of
from greedw_p2p.testing.data_plane import SimDataPlane
from greedw_p2p.testing.memory import HALF_WRITTEN, SimMemory, SimState
from greedw_p2p.testing.process import FIXED_US, ProcessHost, SimProcess
from greedw_p2p.testing.programs import SimProgram

RESULTS_MIN: Final = 3
"""Minimum number of result regions: for the incoming, the accepted and the newest committed result.
"""

STATES_KEPT: Final = 2
COPY_US: Final = 200
COPY_UNITS: Final = 5
"""Copying a state takes as long as computing this many samples, because a slow machine also copies
slowly. It takes at least ``COPY_US``."""

CONTENDED_ROUND_INTERVAL: Final = 8
"""One in this many speculative rounds is declined, to simulate contention for the host's cores."""


class WorkerHost(ProcessHost, Protocol):
    """The host interface that a job uses."""

    program: SimProgram
    failed_jobs: set[JobId]

    def deliver_later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event to the host's node after a delay."""
        ...

    def fetch(self, request: effects.FetchResult) -> None:
        """Start fetching a result."""
        ...

    def at_step(self, step: str) -> bool:
        """Run the fault hook at a step; return False if the host crashed."""
        ...


class SimWorker:
    """One job's memory and worker process, and the executor that controls both."""

    def __init__(
        self, host: WorkerHost, bulk: SimDataPlane, spec: JobSpec, state: StateDigest, results: int
    ) -> None:
        self.spec: Final = spec
        self.executor: Final = JobExecutor(spec.id, host.node_id, host.program.restarts_max)
        self.memory: Final = SimMemory.of(state, max(results, RESULTS_MIN))
        self.kept_states: deque[StateDigest] = deque(maxlen=STATES_KEPT)
        """States that were copied for other hosts to fetch."""

        self._host = host
        self._data_plane = bulk
        self._initial_state = state
        self._process: SimProcess | None = None
        self._restart_after_us = 0
        self._kill_reason = ""
        self._crash_count = 0
        self._events: deque[work.Event] = deque()
        self._active_fetch: work.FetchInto | None = None
        self._active_install: tuple[effects.InstallState, int] | None = None
        self._is_closed = False

    # -- status --------------------------------------------------------------------------------

    @property
    def is_alive(self) -> bool:
        """Whether the process is responsive, or the first process has yet to start."""
        process, is_silent = self._process, self.executor.worker is WorkerState.SILENT
        return process is None or (process.is_alive and not process.is_stopped and not is_silent)

    @property
    def hangs(self) -> bool:
        """Whether the process hangs permanently and has not been killed yet."""
        return self._process is not None and self._process.is_alive and self._process.hangs

    @property
    def has_undetected_hang(self) -> bool:
        """Whether the process hangs and the executor has not detected that yet."""
        return self.hangs and self.executor.worker is not WorkerState.SILENT

    @property
    def is_loading(self) -> bool:
        """Whether the job is still loading."""
        return self._process is None

    @property
    def current(self) -> StateDigest:
        """The committed state, even while the worker is still computing it."""
        state, pending_region = self.memory.states[self.executor.copy], self.executor.pending_region
        if pending_region is None:
            return state.value
        values = self._values(pending_region)
        return (
            state_of(values)
            if self.executor.holds_state(pending_region)
            else next_state(state.value, values)
        )

    @property
    def digest(self) -> StateDigest:
        """The digest of the committed state's bytes, which reflects any corruption."""
        state = self.memory.states[self.executor.copy]
        return SimState(self.current, state.is_corrupted).digest

    @property
    def is_corrupted(self) -> bool:
        """Whether the committed state has a flipped bit."""
        return self.memory.states[self.executor.copy].is_corrupted

    def has_state(self, state: StateDigest) -> bool:
        """Return whether this job can serve a state."""
        return state in (self.digest, *self.kept_states)

    def result(self, digest: bytes) -> Sums | None:
        """Return the result with a digest, or None if it is missing or was overwritten."""
        region = self.executor.region_of(digest)
        values = None if region is None else self._values(region)
        return values if values is not None and digest_of(values) == digest else None

    @property
    def _copy_us(self) -> int:
        return max(COPY_US, COPY_UNITS * self._host.unit_us)

    def _values(self, region: int) -> Sums:
        return tuple(self.memory.results[region])

    @property
    def _exceeded_restart_limit(self) -> bool:
        return self._crash_count > self._host.program.restarts_max

    # -- process lifecycle ---------------------------------------------------------------------

    def open(self) -> None:
        """Start the first process, and report the job as loaded."""
        copy = self.executor.copy
        self._start_process(copy)
        self.post(work.Opened(self.spec, len(self.memory.results), copy, can_speculate=True))
        self.post(work.Loaded(self._initial_state))

    def crash(self, reason: str, restart_after_us: int) -> None:
        """Kill the process; its replacement starts after ``restart_after_us`` microseconds."""
        if self._process is not None and self._process.is_alive:
            self._process.is_alive = False
            self._restart_after_us = restart_after_us
            self._crash_count += 1
            self.post(work.WorkerExited(reason))

    def fail(self, reason: str) -> None:
        """Kill the process permanently."""
        if self._process is None:
            self.open()
        assert self._process is not None, "the process was started above"
        self._process.is_alive = False
        self._kill_reason = reason
        self.post(work.WorkerExited(reason, is_permanent=True))

    def freeze(self, duration_us: int) -> None:
        """Suspend only the worker process, for ``duration_us`` microseconds."""
        process = self._process
        if process is not None and process.is_alive:
            process.stop()
            self._host.call_later(duration_us, process.resume)

    def close(self) -> None:
        """Shut down, because the job was unloaded or the host's process has exited."""
        self._is_closed = True
        if self._process is not None:
            self._process.is_alive = False

    def _start_process(self, copy: int) -> None:
        self._process = SimProcess(
            self._host, self.spec, self.memory, copy, self.post, self._host.program
        )

    def _restart(self) -> None:
        """Load the job in a new process, which starts from the currently committed copy."""
        assert not self._kill_reason, "a worker was restarted after it failed permanently"
        assert not self._exceeded_restart_limit, "a crashing worker was restarted beyond the limit"
        copy = self.executor.copy

        def restart() -> None:
            if not self._is_closed and self.executor.worker is WorkerState.ABSENT:
                self._start_process(copy)
                self.post(work.Opened(self.spec, len(self.memory.results), copy))

        self._host.call_later(self._restart_after_us, restart)

    # -- memory access by the host -------------------------------------------------------------

    def keep_state(self, state: StateDigest) -> None:
        """Copy the committed state so that other hosts can fetch it."""
        assert self.digest == state, "only the committed state can be kept"
        if state not in self.kept_states:
            self.kept_states.append(state)
            self.read_state()

    def read_state(self) -> None:
        """Simulate a read of the committed copy, and check that it is not overwritten."""
        copy = self.executor.copy
        state = self.memory.states[copy]
        self.post(work.ReadStarted(copy))

        def done() -> None:
            is_same = self.memory.states[copy] == state
            assert self._is_closed or is_same, "a state was overwritten while it was being read"
            self.post(work.ReadEnded(copy))

        self._host.call_later(self._copy_us, done)

    def cancel_install(self) -> None:
        """Cancel the pending installation of a state, because another state replaces it."""
        self._active_install = None

    def on_state_fetched(self, request: effects.InstallState, elapsed_us: int) -> None:
        """Start installing a fetched state."""
        self._active_install = request, elapsed_us
        self.post(work.StateReceived(request.state))

    def on_result_fetched(self, request: effects.FetchResult, values: Sums) -> None:
        """Store a fetched result in its region, unless its request was replaced."""
        if self._active_fetch is not None and self._active_fetch.request is request:
            self.memory.results[self._active_fetch.region][:] = values
            self.post(events.ResultFetched(request.index, request.digest))

    # -- executor events and effects -----------------------------------------------------------

    def post(self, event: work.Event) -> None:
        """Pass an event to the executor, after all effects of earlier events are performed."""
        self._events.append(event)
        if len(self._events) > 1:
            return
        while self._events and not self._is_closed:
            for effect in self.executor.handle(self._events[0]):
                if not self._is_closed:
                    self._perform(effect)
            self._events.popleft()

    def _perform(self, effect: work.Effect) -> None:
        bulk, host = self._data_plane, self._host
        match effect:
            case work.JoinAttempt():
                bulk.join(self, effect)
            case work.OfferShare():
                self.memory.share = bulk.open_share(effect, self._wake)
            case work.CloseShare():
                bulk.close_share(self)
            case work.OwnBucketReady(bucket):
                bulk.on_bucket_ready(bucket)
            case work.AddOwnMetrics():
                bulk.on_share_finished(effect)
            case work.OwnShareLost(request):
                bulk.on_share_lost(request)
            case work.SegmentEnded():
                bulk.finish_solo_segment(effect)
            case work.FetchInto(request):
                self._active_fetch = effect
                host.fetch(request)
            case work.WriteCopy():
                self._write_copy(effect)
            case work.Installed():
                self._notify_installed()
            case work.StartWorker():
                self._restart()
            case work.EndWorker(reason):
                self.crash(reason, self._restart_after_us)
            case events.WorkerFailed(reason=reason):
                is_justified = reason == self._kill_reason or self._exceeded_restart_limit
                assert is_justified, f"a job was abandoned without cause: {reason}"
                host.failed_jobs.add(self.spec.id)
                host.deliver_later(0, effect)
            case events.JobLoaded(spec=spec):
                host.deliver_later(
                    0,
                    msgspec.structs.replace(effect, round_us=measured_round_us(spec, host.unit_us)),
                )
            case (
                events.StateApplied()
                | events.ResultFetched()
                | events.ResultNotFetched()
                | events.WorkerLost()
            ):
                host.deliver_later(0, effect)
            case BeginSpeculation(ticket=ticket) if not ticket % CONTENDED_ROUND_INTERVAL:
                self.post(work.SpeculationSkipped(ticket))
            case _:
                assert self._process is not None, "a worker request requires a process"
                self._process.submit(effect)

    def _wake(self) -> None:
        if self._process is not None:
            self._process.wake()

    def _write_copy(self, effect: work.WriteCopy) -> None:
        self.memory.states[effect.copy] = HALF_WRITTEN
        request = self._active_install

        def written() -> None:
            if request is not None and self._active_install is request:
                state = self.memory.states[effect.copy] = SimState.of(effect.state)
                self.memory.divergences += state.is_corrupted
                self.post(work.CopyWritten(effect.state))

        self._host.call_later(self._copy_us, written)

    def _notify_installed(self) -> None:
        assert self._active_install is not None, "a state is being installed"
        (request, elapsed_us), self._active_install = self._active_install, None
        if self._host.at_step("installed"):
            event = events.StateInstalled(self.spec.id, request.state, elapsed_us)
            self._host.deliver_later(0, event)


def measured_round_us(spec: JobSpec, unit_us: int) -> int:
    """Return the round time measured when a job is loaded, if single-node mode is allowed.

    Otherwise return 0, so that the job starts without a measured throughput, like a real job that
    is too small to time.
    """
    return FIXED_US + spec.batch * unit_us if spec.solo_enabled else 0
