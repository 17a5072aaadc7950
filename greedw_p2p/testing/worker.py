"""A job on a simulated host: the real executor with a simulated worker process and memory.

The host holds the snapshots that the executor uses, and a few more for its peers.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from greedw_p2p.cluster.executor import events as work
from greedw_p2p.cluster.executor.job_executor import JobExecutor, WorkerState
from greedw_p2p.cluster.executor.reports import (
    Applied,
    Report,
    SegmentTrained,
    ShareTimed,
    SnapshotSaved,
)
from greedw_p2p.cluster.executor.requests import Adopt, Apply, Request
from greedw_p2p.cluster.node import effects, events
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import NO_STATE, EntryId, JobId, StateDigest
from greedw_p2p.plan.costs.retention import RESULTS_MIN
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.testing.arithmetic import Sums, digest_of, is_corrupted, next_state, value_of
from greedw_p2p.testing.data_plane import SimDataPlane
from greedw_p2p.testing.memory import SimMemory
from greedw_p2p.testing.process import FIXED_US, ProcessHost, SimProcess
from greedw_p2p.testing.programs import SimProgram

PUBLISHED_KEPT: Final = 3
"""Number of newest rounds whose published parameters a host serves."""


class WorkerHost(ProcessHost, Protocol):
    """The host interface that a job uses."""

    program: SimProgram
    failed_jobs: set[JobId]

    def create_process(
        self, spec: JobSpec, memory: SimMemory, state: StateDigest, report: Callable[[Report], None]
    ) -> SimProcess:
        """Return a new worker process for a job."""
        ...

    def step_time(self, spec: JobSpec) -> StepTime:
        """Return the step time that the host measures when it loads a job."""
        ...

    def timing_report(self, timed: ShareTimed) -> RoundReport:
        """Return the report of a timing outside the rounds."""
        ...

    def deliver_later(self, delay_us: int, event: events.Event) -> None:
        """Deliver a local event to the host's node after a delay."""
        ...

    def fetch(self, request: effects.FetchResult) -> None:
        """Start fetching a result."""
        ...

    def fetch_parameters(self, request: work.FetchParameters) -> None:
        """Start fetching the reference member's parameters."""
        ...

    def report_applied(self, job: JobId, event: events.StateApplied) -> None:
        """Report the state after an entry to the oracle."""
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
        self.memory: Final = SimMemory.of(max(results, RESULTS_MIN))
        self.snapshots: set[StateDigest] = set()
        self.published: dict[EntryId, StateDigest] = {}
        self.unrepaired: set[EntryId] = set()
        """The entries for which the fetch of the reference parameters failed."""

        self.unreported_losses = 0
        """The number of ``StateLost`` events that the node has not handled yet."""

        self.digest = state
        """The digest of the committed state as reported to the node; empty if it is lost."""

        self.current = value_of(state)
        """The exact committed state, even while the worker is still computing it."""

        self._host = host
        self._data_plane = bulk
        self._initial_state = state
        self._process: SimProcess | None = None
        self._restart_after_us = 0
        self._kill_reason = ""
        self._crash_count = 0
        self._events: deque[work.Event] = deque()
        self._active_fetch: work.FetchInto | None = None
        self._active_install: effects.InstallState | None = None
        self._accepted: effects.ApplyResult | None = None
        self._publishing: EntryId | None = None
        self._waiting: dict[StateDigest, list[Callable[[bool], None]]] = {}
        """The callbacks that wait for a snapshot, by its digest."""

        self._is_unloaded = False
        self.is_closed = False
        """Whether the job is unloaded and all of its snapshot requests are settled."""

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
    def is_corrupted(self) -> bool:
        """Whether the committed state has a flipped bit."""
        return is_corrupted(self.digest)

    def result(self, digest: bytes) -> Sums | None:
        """Return the result with a digest, or None if it is missing or was overwritten.

        A solo segment's result is a snapshot, and has no values.
        """
        if digest in self.snapshots:
            return ()
        region = self.executor.region_of(digest)
        values = None if region is None else self._values(region)
        return values if values is not None and digest_of(values) == digest else None

    def _values(self, region: int) -> Sums:
        return tuple(self.memory.results[region])

    @property
    def _exceeded_restart_limit(self) -> bool:
        return self._crash_count > self._host.program.restarts_max

    # -- process lifecycle ---------------------------------------------------------------------

    def open(self) -> None:
        """Start the first process, and report the job as loaded."""
        self._start_process(self._initial_state)
        self.post(work.Loaded(self._initial_state))

    def crash(self, reason: str, restart_after_us: int) -> None:
        """Kill the process; its replacement starts after ``restart_after_us`` microseconds."""
        if self._process is not None and self._process.is_alive:
            self._process.is_alive = False
            self._restart_after_us = restart_after_us
            self._crash_count += 1
            self.post(work.WorkerExited(reason))

    def lose_device(self, restart_after_us: int) -> None:
        """Make the process exit because its device is unusable, which is not a crash."""
        if self._process is not None and self._process.is_alive:
            self._process.is_alive = False
            self._restart_after_us = restart_after_us
            self.post(work.WorkerExited("the device was lost", is_device_lost=True))

    def fail(self, reason: str, *, saves: bool, diagnosis: Diagnosis = NO_DIAGNOSIS) -> None:
        """End the process permanently; with ``saves``, it first writes a snapshot if it can."""
        if self._process is None:
            self.open()
        assert self._process is not None, "the process was started above"
        saved = self._process.intact_state if saves and self._process.is_alive else NO_STATE
        self._process.is_alive = False
        self._kill_reason = reason
        if saved:
            self.snapshots.add(saved)
        self.post(work.WorkerExited(reason, is_permanent=True, saved=saved, diagnosis=diagnosis))

    def freeze(self, duration_us: int) -> None:
        """Suspend only the worker process, for ``duration_us`` microseconds."""
        process = self._process
        if process is not None and process.is_alive:
            process.stop()
            self._host.call_later(duration_us, process.resume)

    def close(self) -> None:
        """Shut down after the job was unloaded, once the requested snapshots are written."""
        self._is_unloaded = True
        if not self._waiting:
            self.is_closed = True
            if self._process is not None:
                self._process.is_alive = False

    def _start_process(self, state: StateDigest) -> None:
        host = self._host
        self._process = host.create_process(self.spec, self.memory, state, self._on_report)
        regions = len(self.memory.results)
        self.post(work.Opened(self.spec, regions, rounding_signature=host.program.rounding))

    def _restart(self) -> None:
        """Load the job in a new process, which has no state."""
        assert not self._kill_reason, "a worker was restarted after it failed permanently"
        assert not self._exceeded_restart_limit, "a crashing worker was restarted beyond the limit"

        def restart() -> None:
            if not self.is_closed and self.executor.worker is WorkerState.ABSENT:
                self._start_process(NO_STATE)

        self._host.call_later(self._restart_after_us, restart)

    # -- snapshots and fetched data ------------------------------------------------------------

    def with_snapshot(self, state: StateDigest, on_settled: Callable[[bool], None]) -> None:
        """Get a snapshot of the committed state, and call back with whether that succeeded."""
        if state in self.snapshots or state != self.executor.state:
            on_settled(state in self.snapshots)
            return
        self._waiting.setdefault(state, []).append(on_settled)
        self.post(work.SnapshotWanted())

    def on_state_fetched(self, request: effects.InstallState, elapsed_us: int) -> None:
        """Make a fetched snapshot the committed state, unless its request was replaced."""
        if request is not self._active_install:
            return
        self.snapshots.add(request.state)
        self.memory.divergences += is_corrupted(request.state)
        self.digest, self.current = request.state, value_of(request.state)
        self.post(work.StateReceived(request.state))
        if self._host.at_step("installed"):
            event = events.StateInstalled(self.spec.id, request.state, elapsed_us)
            self._host.deliver_later(0, event)

    def expect_state(self, request: effects.InstallState) -> None:
        """Record the start of a state transfer, which replaces any earlier one."""
        self._active_install = request

    def on_result_fetched(self, request: effects.FetchResult, values: Sums) -> None:
        """Store a fetched result, unless its request was replaced."""
        if self._active_fetch is None or self._active_fetch.request is not request:
            return
        if self._active_fetch.region is None:
            self.snapshots.add(StateDigest(request.digest))
        else:
            self.memory.results[self._active_fetch.region][:] = values
        self.post(events.ResultFetched(request.index, request.digest))

    def on_parameters_fetched(self, entry_id: EntryId, state: StateDigest | None) -> None:
        """Store the reference member's parameters; ``state`` is None if the fetch failed."""
        if state is None:
            self.unrepaired.add(entry_id)
        else:
            self.memory.parameters = {entry_id: state}
        self.post(work.ParametersFetched(entry_id))

    def _on_report(self, report: Report) -> None:
        """Store the snapshot that accompanies a report, and pass the report on."""
        match report:
            case SnapshotSaved(state):
                self.snapshots.add(state)
            case SegmentTrained(rounds, result=result) if rounds:
                self.snapshots.add(StateDigest(result))
            case Applied(entry_id, state) if entry_id == self._publishing:
                newest = [*self.published.items(), (entry_id, state)][-PUBLISHED_KEPT:]
                self.published = dict(newest)
            case _:
                pass
        self.post(report)

    def _on_snapshot_settled(self, effect: work.SnapshotSettled) -> None:
        is_held = effect.state in self.snapshots
        assert is_held or effect.error, "a snapshot is reported as saved, but has another state"
        for on_settled in self._waiting.pop(effect.state, ()):
            on_settled(is_held)
        if self._is_unloaded:
            self.close()

    def _track_commit(self, event: work.Event) -> None:
        """Compute the state after a commit for the oracle, independently of the executor."""
        if isinstance(event, effects.ApplyResult):
            self._accepted = event
        elif isinstance(event, effects.CommitResult) and (accepted := self._accepted) is not None:
            self._accepted, values = None, self.result(accepted.digest)
            assert values is not None, "an accepted result was overwritten or dropped"
            if accepted.is_state:
                self.current = value_of(StateDigest(accepted.digest))
            elif self.current:
                self.current = next_state(self.current, values)

    # -- executor events and effects -----------------------------------------------------------

    def post(self, event: work.Event) -> None:
        """Pass an event to the executor, after all effects of earlier events are performed."""
        self._events.append(event)
        if len(self._events) > 1:
            return
        while self._events and not self.is_closed:
            self._track_commit(self._events[0])
            for effect in self.executor.handle(self._events[0]):
                if self._may_perform(effect):
                    self._perform(effect)
            self._events.popleft()
        if self.snapshots:
            self.snapshots &= self.executor.snapshots_in_use

    def _may_perform(self, effect: work.Effect) -> bool:
        """Return whether an effect is performed.

        An unloaded job only finishes its snapshots. If its process hangs, the watchdog kills it and
        the node learns that the state is lost, as in the daemon.
        """
        if not self._is_unloaded or isinstance(effect, events.StateLost):
            return True
        is_needed = isinstance(effect, Request | work.SnapshotSettled | work.EndWorker)
        return is_needed and not self.is_closed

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
            case work.FetchParameters():
                host.fetch_parameters(effect)
            case work.ReleaseResults(regions):
                for region in regions:
                    result = self.memory.results[region]
                    result[:] = [0] * len(result)
            case work.SnapshotSettled():
                self._on_snapshot_settled(effect)
            case _:
                self._perform_for_worker(effect)

    def _perform_for_worker(self, effect: work.Effect) -> None:
        """Perform an effect that controls the process, or that reports on it to the node."""
        host = self._host
        match effect:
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
                    msgspec.structs.replace(effect, step_time=host.step_time(spec)),
                )
            case ShareTimed(elapsed_us=elapsed_us):
                report = host.timing_report(effect)
                host.deliver_later(0, events.WorkerTimed(self.spec.id, report, elapsed_us))
            case events.StateApplied(state=state):
                self.digest = state
                host.report_applied(self.spec.id, effect)
                host.deliver_later(0, effect)
            case events.StateLost():
                self.digest = self.current = NO_STATE
                self.unreported_losses += 1
                host.deliver_later(0, effect)
            case events.ResultFetched() | events.ResultNotFetched() | events.WorkerLost():
                host.deliver_later(0, effect)
            case _:
                assert isinstance(effect, Request), "all other effects are handled above"
                assert self._process is not None, "a worker request requires a process"
                if isinstance(effect, Adopt):
                    assert effect.state in self.snapshots, "a worker adopts a dropped snapshot"
                if isinstance(effect, Apply) and effect.publishes:
                    self._publishing = effect.entry_id
                self._process.submit(effect)

    def _wake(self) -> None:
        if self._process is not None:
            self._process.wake()


def measured_step_time(spec: JobSpec, unit_us: int) -> StepTime:
    """Return the round time measured when a job is loaded, if its mode depends on that time.

    Otherwise return 0, so that the job starts without a measured throughput, like a real job that
    is too small to time. A job with ``--fastest`` also has a solo time, like a PyTorch job.
    """
    is_timed = spec.mode.solo_enabled or spec.mode.choice
    step_us = FIXED_US + spec.round_size * unit_us if is_timed else 0
    return StepTime(
        step_us, solo_us=step_us if spec.mode.is_fastest and spec.mode.local is None else 0
    )
