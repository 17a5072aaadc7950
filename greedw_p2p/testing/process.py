"""A simulated worker process that executes requests in order, in virtual time.

It mirrors ``greedw_daemon.worker``, with integers in place of tensors. It has one live state,
which is lost when the process exits and which solo training overwrites. It loads an adopted
snapshot only when it needs the state. It can slow down, stall, raise an exception or die between
any two work units.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, Protocol

from greedw_p2p.cluster.executor.reports import (
    Applied,
    BucketReady,
    Computed,
    Report,
    SegmentTrained,
    ShareTimed,
    SnapshotSaved,
    Stage,
    StageReached,
)
from greedw_p2p.cluster.executor.requests import (
    Adopt,
    Apply,
    CancelComputation,
    Compute,
    Evaluate,
    FinishSegment,
    Request,
    SaveSnapshot,
    TimeShare,
    TrainSegment,
)
from greedw_p2p.cluster.log.entry import EVALUATIONS_MAX
from greedw_p2p.description.passes.costs import ShareWork
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import NO_CONTENT, NO_STATE, ContentDigest, JobId, NodeId, StateDigest
from greedw_p2p.reduction.parts import Evaluation, MetricSums, UnitRun
from greedw_p2p.testing.arithmetic import (
    BUCKETS,
    UNREPAIRED,
    Sums,
    corrupted,
    gradient,
    is_corrupted,
    next_state,
    with_rounding,
)
from greedw_p2p.testing.memory import SimMemory, garbage
from greedw_p2p.testing.programs import (
    MEMORY_FAULT,
    SAMPLE_ERROR,
    ConsecutiveFaultCounter,
    ProgramFailureMode,
    SimProgram,
)

FIXED_US = 500
"""Fixed cost of a computation, before its first sample."""

BUCKET_US = 50
"""Time from the first bucket of a gradient to the last."""

PROGRESS_REPORT_US: Final = 1_000_000
"""A step that takes at least this long is followed by a progress report, as with local SGD."""

RESTART_US: Final = 20_000
"""Time to start a replacement for a crashed process."""

STEPS: Final = 64
"""Number of steps in which a large share is computed. The host may slow down between steps."""

ProcessCoroutine = Iterator[int | None]
"""Coroutine of a process. It yields a duration in microseconds, or None to sleep until woken."""


class ProcessHost(Protocol):
    """The host interface that a simulated process uses."""

    apply_us: int
    snapshot_us: int

    @property
    def node_id(self) -> NodeId:
        """The host's node id."""
        ...

    @property
    def unit_us(self) -> int:
        """The host's current time per sample."""
        ...

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay and any pause, unless the daemon ends first."""
        ...

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Return whether a round's gradients are finite on the given host."""
        ...

    def crash_worker(self, job: JobId, reason: str, *, restart_after_us: int) -> None:
        """Crash a job's worker; a replacement is started."""
        ...

    def kill_worker(self, job: JobId, reason: str, *, saves: bool) -> None:
        """End a job's worker permanently. With ``saves``, it first tries to write a snapshot."""
        ...


@dataclass(slots=True)
class SimSoloTraining:
    """State of solo training. The rounds [first, next) have not been reported yet."""

    first_round: int
    next_round: int
    ticket: int = 0
    delivered: StateDigest = NO_STATE
    """The state of the newest delivered segment."""

    elapsed_us: int = 0
    evaluations: list[Evaluation] = field(default_factory=list[Evaluation])

    def train(self, spec: JobSpec, state: StateDigest, round_us: int) -> StateDigest:
        """Train one more round, and return the state after it."""
        start, end = spec.batch_range(self.next_round)
        values = gradient(state, spec.epoch_of(self.next_round), start, end - start)
        self.next_round += 1
        self.elapsed_us += round_us
        if spec.is_evaluated_after(self.next_round):
            metric_sums = MetricSums(spec.held_out, spec.held_out * 0.5, spec.held_out // 2)
            self.evaluations.append(Evaluation(self.next_round, metric_sums))
        return next_state(state, values)


class SimProcess:
    """The worker process of one job. ``state`` is its initial state; empty for a replacement."""

    def __init__(
        self,
        host: ProcessHost,
        spec: JobSpec,
        memory: SimMemory,
        state: StateDigest,
        report: Callable[[Report], None],
        program: SimProgram | None = None,
    ) -> None:
        self.is_alive = True
        self.is_stopped = False
        self.hangs = False
        """Whether the process hangs permanently."""

        self._host = host
        self._spec = spec
        self._memory = memory
        self._live = state
        self._snapshot = NO_STATE
        """The snapshot of the committed state, if the process has one."""

        self._is_stale = False
        """Whether the live state is outdated or uncommitted, so the snapshot must be loaded
        first."""

        self._report = report
        self._program = program or SimProgram()
        self._faults = ConsecutiveFaultCounter()
        self._is_faulty = False
        """Whether a sample of the current share raised an exception."""

        self._lacks_memory = False
        """Whether a sample of the current share or solo round exceeds the memory."""

        self._has_computed = False
        self._solo: SimSoloTraining | None = None
        self._inbox: deque[Request] = deque()
        self._is_asleep = True
        self._coroutine = self._serve()

    @property
    def intact_state(self) -> StateDigest:
        """The committed state that the process could save before it exits; empty if it has none."""
        return NO_STATE if self._is_stale else self._live

    def submit(self, request: Request) -> None:
        """Queue a request, to be executed after all earlier ones."""
        self._inbox.append(request)
        self.wake()

    def wake(self) -> None:
        """Wake the process so that it rechecks the condition it is waiting for."""
        if self._is_asleep:
            self._is_asleep = False
            self._host.call_later(0, self._step)

    def stop(self) -> None:
        """Suspend the process until ``resume`` is called."""
        self.is_stopped = True

    def resume(self) -> None:
        """Resume a suspended process."""
        self.is_stopped = False
        self.wake()

    def _step(self) -> None:
        if self.is_stopped:
            self._is_asleep = True
        elif self.is_alive:
            duration_us = next(self._coroutine)
            if duration_us is None:
                self._is_asleep = True
            else:
                self._host.call_later(duration_us, self._step)

    # -- request handling -------------------------------------------------------------------------

    def _serve(self) -> ProcessCoroutine:
        while True:
            if self._inbox:
                yield from self._execute(self._inbox.popleft())
            else:
                yield None

    def _execute(self, request: Request) -> ProcessCoroutine:
        match request:
            case Compute():
                yield from self._compute(request)
            case Evaluate(index, ballot, ranges):
                yield from self._load()
                yield FIXED_US
                if self._program.failure_mode is not None:
                    yield from self._simulate_failure(self._program.failure_mode)
                units = sum(run.units for run in ranges)
                for count in _step_sizes(units):
                    yield count * self._host.unit_us
                elapsed_us = FIXED_US + units * self._host.unit_us
                metric_sums = self._program.report_metrics(
                    None, MetricSums(units, units * 0.5, units // 2)
                )
                self._report(Computed(index, ballot, metric_sums, elapsed_us))
            case TimeShare():
                yield from self._time_share(request)
            case Apply():
                yield from self._apply(request)
            case Adopt(state):
                self._snapshot, self._is_stale = state, True
                if self._solo is not None and self._solo.delivered != state:
                    self._solo = None
            case SaveSnapshot():
                yield from self._load()
                yield from self._transfer_snapshot()
                self._snapshot = self._live
                self._report(SnapshotSaved(self._live))
            case TrainSegment():
                yield from self._train_segment(request)
            case CancelComputation() | FinishSegment():
                pass  # the computation that the request refers to has already ended

    # -- the state --------------------------------------------------------------------------------

    def _load(self) -> ProcessCoroutine:
        """Make the live state the committed one, which discards any solo training."""
        self._solo = None
        if self._is_stale:
            assert self._snapshot, "a worker has overwritten its state, and has no snapshot of it"
            yield from self._transfer_snapshot()
            self._live, self._is_stale = self._snapshot, False
        assert self._live, "a worker is asked to compute without a state"

    def _transfer_snapshot(self) -> ProcessCoroutine:
        """Spend the time to write or read a snapshot, and report the progress once a second."""
        seconds, rest_us = divmod(self._host.snapshot_us, PROGRESS_REPORT_US)
        for _ in range(seconds):
            yield PROGRESS_REPORT_US
            self._report(StageReached(Stage.LOADING))
        yield rest_us

    def _apply(self, request: Apply) -> ProcessCoroutine:
        yield from self._load()
        self._is_stale, self._snapshot = True, NO_STATE  # a half-applied state cannot be saved
        yield self._host.apply_us
        self._advance(request, next_state(self._live, tuple(self._memory.results[request.result])))

    def _advance(self, request: Apply, exact: StateDigest) -> None:
        """Make the state after a round the live one, with this host's rounding or a repair."""
        rounding = UNREPAIRED if request.defers_repair else self._program.rounding
        memory, state = self._memory, with_rounding(exact, rounding)
        if is_corrupted(self._live) or memory.corrupts_next_state:
            memory.divergences += not is_corrupted(self._live)
            state, memory.corrupts_next_state = corrupted(state), False
        self._live = memory.parameters.get(request.entry_id, state)
        self._is_stale, self._snapshot = False, NO_STATE
        self._report(Applied(request.entry_id, self._live))

    # -- shares -----------------------------------------------------------------------------------

    def _compute(self, request: Compute) -> ProcessCoroutine:
        units, elapsed_us, self._is_faulty = 0, FIXED_US, False
        yield from self._load()
        yield FIXED_US
        if not request.extends:
            self._memory.own_sum[:] = garbage()
            self._lacks_memory = False
        share = self._memory.share
        if share is not None and (request.blocks is None or request.blocks.ticket != share.ticket):
            share = None  # abandoned before it started, so no peer can steal from it
        runs, accumulate = deque(request.ranges), request.extends
        is_complete = share is None and not runs
        while not is_complete:
            run = runs.popleft() if share is None else share.next_run()
            is_complete = not runs if share is None else share.is_closed
            if run is None:
                if not is_complete:
                    yield None  # peers may still grant more units
                continue
            self._lacks_memory |= self._program.lacks_memory_for(run)
            failure_mode = self._program.failure_for(run)
            if failure_mode is not None:
                yield from self._simulate_failure(failure_mode, request.round_number)
            for count in _step_sizes(run.units):
                step_us = count * self._host.unit_us
                elapsed_us += step_us
                yield step_us
                if step_us >= PROGRESS_REPORT_US and CancelComputation() in self._inbox:
                    self._report(
                        Computed(request.index, request.ballot, MetricSums(0, math.nan, 0), 0)
                    )
                    return
                if step_us >= PROGRESS_REPORT_US:
                    self._report(StageReached(Stage.COMPUTING))
            self._add(request, run, accumulate=accumulate)
            units, accumulate = units + run.units, True
        if not accumulate:
            self._add(request, UnitRun(0, 0), accumulate=False)
        yield from self._finish(request, units, elapsed_us)

    def _time_share(self, request: TimeShare) -> ProcessCoroutine:
        self._solo = None
        units = self._spec.unit_samples
        elapsed_us = compute_us = self._timed_pass_us(units)
        if compute_us <= request.duration_us:
            units = min(request.duration_us // compute_us * units, self._spec.round_samples)
            compute_us = self._timed_pass_us(units)
            elapsed_us += compute_us
        yield elapsed_us
        self._report(ShareTimed(units, compute_us, elapsed_us=elapsed_us))

    def _timed_pass_us(self, units: int) -> int:
        return FIXED_US + units * self._host.unit_us

    def _add(self, request: Compute, run: UnitRun, *, accumulate: bool) -> None:
        """Write the gradient of a run of samples, or add it to the partial sum."""
        own = self._memory.own_sum
        values = self._gradient(self._live, request.round_number, run)
        if accumulate:
            own[:] = [one + more for one, more in zip(own, values, strict=True)]
        else:
            own[:] = values

    def _gradient(self, state: StateDigest, round_number: int, run: UnitRun) -> Sums:
        return gradient(state, self._spec.epoch_of(round_number), run.start, run.units)

    def _finish(self, request: Compute, units: int, elapsed_us: int) -> ProcessCoroutine:
        """Report each bucket, then the share's metrics."""
        position = request.index, request.ballot
        faulty_rounds = self._program.faulty_rounds
        if self._is_faulty or self._lacks_memory:
            faulty_rounds.add(request.round_number)
            self._memory.own_sum[:] = garbage()
        elif not request.extends:
            faulty_rounds.discard(request.round_number)
        for bucket in range(BUCKETS):
            self._report(BucketReady(*position, bucket))
            if not bucket:
                yield BUCKET_US
        self._has_computed |= bool(request.ranges)
        is_finite = self._host.is_finite_at(self._host.node_id, request.round_number)
        loss_sum = units * 0.5 if is_finite else math.inf
        metric_sums = MetricSums(units, loss_sum, units // 2)
        if self._lacks_memory:
            metric_sums = MEMORY_FAULT.as_failure(units)
            self._program.failed_round = request.round_number
        elif request.round_number in faulty_rounds:
            self._program.failed_round = request.round_number
            diagnosis = Diagnosis(location=f"sample {units}")
            metric_sums = MetricSums(
                units, loss_sum, units // 2, fault=SAMPLE_ERROR, diagnosis=diagnosis
            )
        metric_sums = self._program.report_metrics(request.round_number, metric_sums)
        self._report(Computed(*position, metric_sums, elapsed_us))

    def _simulate_failure(
        self, failure_mode: ProgramFailureMode, round_number: int | None = None
    ) -> ProcessCoroutine:
        """Simulate a program failure. ``round_number`` is None for held-out samples."""
        job, host = self._spec.id, self._host
        match failure_mode:
            case ProgramFailureMode.CRASHES:
                host.crash_worker(job, "worker died: signal 11", restart_after_us=RESTART_US)
                yield None
            case ProgramFailureMode.HANGS if self._has_computed:
                self.is_stopped = self.hangs = True
                yield None
            case ProgramFailureMode.HANGS:
                pass  # not simulated in the first computation, whose timeout is very long
            case ProgramFailureMode.RAISES:
                self._is_faulty = True
                if round_number is None or self._faults.record_fault(round_number):
                    host.kill_worker(job, "worker failed: a sample cannot be read", saves=True)
                    yield None

    # -- solo training ----------------------------------------------------------------------------

    def _train_segment(self, request: TrainSegment) -> ProcessCoroutine:
        """Train until the segment is complete, a request arrives or a round is not finite."""
        memory, spec = self._memory, self._spec
        solo, previous_ticket, min_duration_us = (
            self._solo,
            request.previous_ticket,
            request.min_duration_us,
        )
        if (
            solo is None
            or previous_ticket != solo.ticket
            or request.round_number != solo.first_round
        ):
            yield from self._load()
            solo = SimSoloTraining(request.round_number, request.round_number)
        solo.ticket, self._solo = request.ticket, solo
        memory.own_sum[:] = garbage()
        while solo.next_round < spec.rounds and (
            solo.next_round == solo.first_round
            or (solo.elapsed_us < min_duration_us and len(solo.evaluations) < EVALUATIONS_MAX)
        ):
            start, end = spec.batch_range(solo.next_round)
            self._lacks_memory = self._program.lacks_memory_for(UnitRun(start, end - start))
            if self._lacks_memory:
                break
            self._is_faulty = False
            failure_mode = self._program.failure_for(UnitRun(start, end - start))
            if failure_mode is not None:
                yield from self._simulate_failure(failure_mode, solo.next_round)
            if self._is_faulty or not self._host.is_finite_at(self._host.node_id, solo.next_round):
                break
            round_us = FIXED_US + (end - start) * self._host.unit_us
            yield round_us
            while FinishSegment() in self._inbox:
                self._inbox.remove(FinishSegment())
                min_duration_us = 0
            if self._inbox:
                self._solo = None
                self._report(SegmentTrained(0, MetricSums(0, 0.0, 0), NO_CONTENT, 0, 0))
                return
            exact = solo.train(spec, self._live, round_us)
            self._live, self._is_stale = with_rounding(exact, self._program.rounding), True
            self._report(StageReached(Stage.READY))
            if spec.keeps_state_after(solo.next_round):
                break
        yield from self._deliver(solo)

    def _deliver(
        self, solo: SimSoloTraining, run_queue_us: int = 0, work: ShareWork | None = None
    ) -> ProcessCoroutine:
        """Deliver the segment's state, and start the next segment from it."""
        rounds, units = (
            solo.next_round - solo.first_round,
            self._spec.samples_between(solo.first_round, solo.next_round),
        )
        result, elapsed_us = NO_CONTENT, solo.elapsed_us
        metric_sums = MetricSums(units, units * 0.5 if rounds else math.nan, units // 2)
        if rounds:
            yield from self._transfer_snapshot()
            solo.delivered, result = self._live, ContentDigest(self._live)
        elif self._lacks_memory:
            metric_sums = MEMORY_FAULT.as_failure(0)
            self._program.failed_round = solo.next_round
        elif self._is_faulty:
            diagnosis = Diagnosis(location=f"sample {self._spec.batch_range(solo.next_round)[0]}")
            metric_sums = MetricSums(0, math.nan, 0, fault=SAMPLE_ERROR, diagnosis=diagnosis)
            self._program.failed_round = solo.next_round
        solo.first_round, solo.elapsed_us = solo.next_round, 0
        evaluations, solo.evaluations = tuple(solo.evaluations), []
        self._has_computed |= rounds > 0
        segment = rounds, metric_sums, result, elapsed_us, run_queue_us, evaluations
        self._report(SegmentTrained(*segment, work=work or ShareWork()))


def _step_sizes(units: int) -> Iterator[int]:
    """Yield the number of samples in each step of a computation."""
    size = max(1, units // STEPS)
    for done in range(0, units, size):
        yield min(size, units - done)
