"""A simulated worker process that executes requests in order, in virtual time.

It mirrors ``greedw_daemon.worker``, with integers in place of tensors. It starts a speculative
round on a result that is still arriving, serves the requests that match that round, and discards
the round on any other request. It can slow down, stall, raise an exception or die between any two
work units.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, Protocol

from greedw_p2p.executor.reports import (
    Applied,
    BucketReady,
    Computed,
    Report,
    SegmentTrained,
    Stage,
    StageReached,
    StateDigested,
)
from greedw_p2p.executor.requests import (
    Adopt,
    Apply,
    BeginSpeculation,
    BucketArrived,
    CancelComputation,
    Compute,
    DigestState,
    Evaluate,
    FinishSegment,
    Flip,
    Request,
    TrainSegment,
)
from greedw_p2p.ids import NO_CONTENT, Ballot, EntryId, EntryIndex, JobId, NodeId, StateDigest
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.log.entry import EVALUATIONS_MAX
from greedw_p2p.reduction.parts import Evaluation, MetricSums, UnitRun
from greedw_p2p.testing.arithmetic import (
    BUCKET_VALUES,
    BUCKETS,
    Sums,
    digest_of,
    gradient,
    next_state,
    state_of,
    state_values,
)
from greedw_p2p.testing.memory import HALF_WRITTEN, SimMemory, SimState, garbage
from greedw_p2p.testing.programs import (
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

    def kill_worker(self, job: JobId, reason: str) -> None:
        """Kill a job's worker permanently."""
        ...


@dataclass(slots=True)
class _SimSpeculativeRound:
    """A speculative round, started before it was requested."""

    request: BeginSpeculation
    applied_buckets: dict[int, list[int]] = field(default_factory=dict[int, list[int]])
    """Values of the result buckets applied so far, by bucket index."""

    is_committed: bool = False
    pending_compute: Compute | None = None
    elapsed_us: int = FIXED_US

    def has_applied(self, request: Apply) -> bool:
        """Return whether this round has already computed the requested state."""
        is_complete = len(self.applied_buckets) == BUCKETS
        return (
            request.speculation_ticket == self.request.ticket
            and is_complete
            and not self.is_committed
        )

    def is_prefix_of(self, request: Compute) -> bool:
        """Return whether a share starts with this round's samples, on the same state."""
        return self.is_committed and self.request.is_prefix_of(request)


@dataclass(slots=True)
class _SimSoloTraining:
    """State of solo training. The rounds [first, next) have not been reported yet."""

    state: StateDigest
    first_round: int
    next_round: int
    ticket: int = 0
    elapsed_us: int = 0
    evaluations: list[Evaluation] = field(default_factory=list[Evaluation])

    def train(self, spec: JobSpec, round_us: int) -> None:
        """Train one more round."""
        start, end = spec.batch_range(self.next_round)
        values = gradient(self.state, spec.epoch_of(self.next_round), start, end - start)
        self.state = next_state(self.state, values)
        self.next_round += 1
        self.elapsed_us += round_us
        if spec.is_evaluated_after(self.next_round):
            metric_sums = MetricSums(spec.held_out, spec.held_out * 0.5, spec.held_out // 2)
            self.evaluations.append(Evaluation(self.next_round, metric_sums))


class SimProcess:
    """The worker process of one job. ``current`` is the index of its initial state copy."""

    def __init__(
        self,
        host: ProcessHost,
        spec: JobSpec,
        memory: SimMemory,
        current: int,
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
        self._current = current
        self._report = report
        self._program = program or SimProgram()
        self._faults = ConsecutiveFaultCounter()
        self._is_faulty = False
        """Whether a sample of the current share raised an exception."""

        self._has_computed = False
        self._applied_entry: EntryId | None = None
        self._speculative: _SimSpeculativeRound | None = None
        self._solo: _SimSoloTraining | None = None
        self._inbox: deque[Request] = deque()
        self._is_asleep = True
        self._coroutine = self._serve()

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
                self._report(_computed(index, ballot, metric_sums, elapsed_us))
            case Apply():
                yield from self._apply(request)
            case Flip(entry_id):
                self._flip(entry_id)
            case Adopt():
                self._speculative = None
                self._current, self._applied_entry = 1 - self._current, None
            case DigestState():
                self._speculative = None
                self._report(StateDigested(self._memory.states[self._current].digest))
            case BeginSpeculation():
                yield from self._speculate(request)
            case TrainSegment():
                yield from self._train_segment(request)
            case BucketArrived() | CancelComputation() | FinishSegment():
                pass  # the computation that the request refers to has already ended

    def _apply(self, request: Apply) -> ProcessCoroutine:
        self._applied_entry = None
        if request.is_state:
            self._speculative = None
            self._memory.states[1 - self._current] = HALF_WRITTEN
            yield self._host.apply_us
            self._copy_state(self._memory.results[request.result])
        elif self._speculative is None or not self._speculative.has_applied(request):
            self._speculative = None
            self._memory.states[1 - self._current] = HALF_WRITTEN
            yield self._host.apply_us
            self._write_state(self._memory.results[request.result])
        self._report_applied(request)

    def _report_applied(self, request: Apply) -> None:
        self._applied_entry = request.entry_id
        state = self._memory.states[1 - self._current]
        if state.is_corrupted:
            self._memory.record_divergence(self._current)
        self._report(Applied(request.entry_id, state.digest))

    def _write_state(self, result: list[int]) -> None:
        """Apply a result and write the new state into the spare copy."""
        memory = self._memory
        state = memory.states[self._current]
        after = next_state(state.value, tuple(result))
        is_corrupted = state.is_corrupted or memory.corrupts_next_state
        memory.states[1 - self._current] = SimState(after, is_corrupted)

    def _copy_state(self, result: list[int]) -> None:
        """Write a result that is itself a state into the spare copy."""
        memory = self._memory
        is_corrupted = memory.states[self._current].is_corrupted or memory.corrupts_next_state
        memory.states[1 - self._current] = SimState(state_of(result), is_corrupted)

    def _flip(self, entry_id: EntryId) -> None:
        assert entry_id == self._applied_entry, "a worker flips to a state that it has not computed"
        self._current, self._applied_entry = 1 - self._current, None
        if self._speculative is not None:
            self._speculative.is_committed = True

    # -- shares -----------------------------------------------------------------------------------

    def _compute(self, request: Compute) -> ProcessCoroutine:
        speculative = (
            self._speculative
            if self._speculative is not None and self._speculative.is_prefix_of(request)
            else None
        )
        self._speculative = None
        units = 0 if speculative is None else speculative.request.samples.units
        elapsed_us = FIXED_US if speculative is None else speculative.elapsed_us
        if speculative is None:
            self._is_faulty = False
            yield FIXED_US
            if not request.extends:
                self._memory.sums[request.own_vector][:] = garbage()
        share = self._memory.share
        if share is not None and (request.blocks is None or request.blocks.ticket != share.ticket):
            share = None  # abandoned before it started, so no peer can steal from it
        if share is not None:
            share.skip(units)
        runs = deque(
            request.ranges if speculative is None else speculative.request.remainder_of(request)
        )
        accumulate = request.extends or speculative is not None
        is_complete = share is None and not runs
        while not is_complete:
            run = runs.popleft() if share is None else share.next_run()
            is_complete = not runs if share is None else share.is_closed
            if run is None:
                if not is_complete:
                    yield None  # peers may still grant more units
                continue
            failure_mode = self._program.failure_for(run)
            if failure_mode is not None:
                yield from self._simulate_failure(failure_mode, request.round_number)
            for count in _step_sizes(run.units):
                step_us = count * self._host.unit_us
                elapsed_us += step_us
                yield step_us
                if step_us >= PROGRESS_REPORT_US and CancelComputation() in self._inbox:
                    self._report(Computed(request.index, request.ballot, 0, math.nan, 0, 0))
                    return
                if step_us >= PROGRESS_REPORT_US:
                    self._report(StageReached(Stage.COMPUTING))
            self._add(request, run, accumulate=accumulate)
            units, accumulate = units + run.units, True
        if not accumulate:
            self._add(request, UnitRun(0, 0), accumulate=False)
        yield from self._finish(request, units, elapsed_us)

    def _add(self, request: Compute, run: UnitRun, *, accumulate: bool) -> None:
        """Write the gradient of a run of samples, or add it to the partial sum."""
        own, other = (
            self._memory.sums[request.own_vector],
            self._memory.sums[1 - request.own_vector],
        )
        values = self._gradient(self._current, request.round_number, run)
        if accumulate:
            other[:] = values
            own[:] = [one + more for one, more in zip(own, values, strict=True)]
        else:
            own[:] = values

    def _gradient(self, copy: int, round_number: int, run: UnitRun) -> Sums:
        state = self._memory.states[copy].value
        return gradient(state, self._spec.epoch_of(round_number), run.start, run.units)

    def _finish(self, request: Compute, units: int, elapsed_us: int) -> ProcessCoroutine:
        """Report each bucket, then the share's metrics."""
        position = request.index, request.ballot
        faulty_rounds = self._program.faulty_rounds
        if self._is_faulty:
            faulty_rounds.add(request.round_number)
            self._memory.sums[request.own_vector][:] = garbage()
        elif not request.extends:
            faulty_rounds.discard(request.round_number)
        for bucket in range(BUCKETS):
            self._report(BucketReady(*position, bucket))
            if not bucket:
                yield BUCKET_US
        self._has_computed = True
        is_finite = self._host.is_finite_at(self._host.node_id, request.round_number)
        loss_sum = units * 0.5 if is_finite else math.inf
        fault = f"sample {units}: {SAMPLE_ERROR}" if request.round_number in faulty_rounds else ""
        metric_sums = MetricSums(units, loss_sum, units // 2, fault=fault)
        metric_sums = self._program.report_metrics(request.round_number, metric_sums)
        self._report(_computed(*position, metric_sums, elapsed_us))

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
                    host.kill_worker(job, "worker failed: a sample cannot be read")
                    yield None

    # -- solo training ----------------------------------------------------------------------------

    def _train_segment(self, request: TrainSegment) -> ProcessCoroutine:
        """Train until the segment is complete, a request arrives or a round is not finite."""
        self._speculative = None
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
            state = memory.states[self._current].value
            solo = _SimSoloTraining(state, request.round_number, request.round_number)
        solo.ticket, self._solo = request.ticket, solo
        memory.sums[0][:] = memory.sums[1][:] = garbage()
        while solo.next_round < spec.rounds and (
            solo.next_round == solo.first_round
            or (solo.elapsed_us < min_duration_us and len(solo.evaluations) < EVALUATIONS_MAX)
        ):
            start, end = spec.batch_range(solo.next_round)
            failure_mode = self._program.failure_for(UnitRun(start, end - start))
            if failure_mode is not None:
                yield from self._simulate_failure(failure_mode, solo.next_round)
            if self._is_faulty or not self._host.is_finite_at(self._host.node_id, solo.next_round):
                self._is_faulty = False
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
            solo.train(spec, round_us)
            self._report(StageReached(Stage.READY))
        yield from self._deliver(request, solo)

    def _deliver(self, request: TrainSegment, solo: "_SimSoloTraining") -> ProcessCoroutine:
        """Deliver the segment's state, and start the next segment from it."""
        rounds, units = (
            solo.next_round - solo.first_round,
            self._spec.samples_between(solo.first_round, solo.next_round),
        )
        result, elapsed_us = NO_CONTENT, solo.elapsed_us
        metric_sums = MetricSums(units, units * 0.5 if rounds else math.nan, units // 2)
        if rounds:
            region = self._memory.results[request.result]
            region[:] = garbage()
            yield self._host.apply_us
            region[:] = state_values(solo.state)
            result = digest_of(tuple(region))
        solo.first_round, solo.elapsed_us = solo.next_round, 0
        evaluations, solo.evaluations = tuple(solo.evaluations), []
        self._has_computed = True
        self._report(SegmentTrained(rounds, metric_sums, result, elapsed_us, 0, evaluations))

    # -- speculative rounds -----------------------------------------------------------------------

    def _speculate(self, request: BeginSpeculation) -> ProcessCoroutine:
        assert self._applied_entry is None, "the spare copy still holds an applied state"
        speculative = self._speculative = _SimSpeculativeRound(request)
        self._memory.states[1 - self._current] = HALF_WRITTEN
        self._memory.sums[request.own_vector][:] = garbage()
        for bucket in request.arrived:
            self._apply_bucket(speculative, bucket)
        while len(speculative.applied_buckets) < BUCKETS:
            if not self._inbox:
                yield None
            elif not self._handle_while_speculating(speculative):
                return
        copy = 1 - self._current
        self._is_faulty = False
        failure_mode = self._program.failure_for(request.samples)
        if failure_mode is not None:
            yield from self._simulate_failure(failure_mode, request.round_number + 1)
        for count in _step_sizes(request.samples.units):
            speculative.elapsed_us += count * self._host.unit_us
            yield count * self._host.unit_us
            while speculative.pending_compute is None and self._inbox:
                if not self._handle_while_speculating(speculative):
                    return
        self._memory.sums[request.own_vector][:] = self._gradient(
            copy, request.round_number + 1, request.samples
        )
        if speculative.pending_compute is not None:
            yield from self._compute(speculative.pending_compute)

    def _apply_bucket(self, speculative: _SimSpeculativeRound, bucket: int) -> None:
        """Apply a bucket of the result, with the values that are currently in memory."""
        span = slice(bucket * BUCKET_VALUES, (bucket + 1) * BUCKET_VALUES)
        speculative.applied_buckets[bucket] = self._memory.results[speculative.request.result][span]
        if len(speculative.applied_buckets) == BUCKETS:
            self._write_state(
                [
                    value
                    for number in range(BUCKETS)
                    for value in speculative.applied_buckets[number]
                ]
            )

    def _handle_while_speculating(self, speculative: _SimSpeculativeRound) -> bool:
        """Handle the next request during a speculative round.

        Return False if the request cancels the round; it is then put back in the queue.
        """
        request = self._inbox.popleft()
        match request:
            case BucketArrived(ticket, bucket):
                if ticket == speculative.request.ticket:
                    self._apply_bucket(speculative, bucket)
            case Apply() if speculative.has_applied(request):
                self._report_applied(request)
            case Flip(entry_id):
                self._flip(entry_id)
            case Compute() if speculative.is_prefix_of(request):
                speculative.pending_compute = request
            case _:
                self._inbox.appendleft(request)
                self._speculative = None
                return False
        return True


def _computed(
    index: EntryIndex, ballot: Ballot, metric_sums: MetricSums, elapsed_us: int
) -> Computed:
    sums, rest = (
        (metric_sums.samples, metric_sums.loss_sum, metric_sums.correct),
        (metric_sums.weight, metric_sums.skipped),
    )
    return Computed(index, ballot, *sums, elapsed_us, 0, 0, *rest, metric_sums.fault)


def _step_sizes(units: int) -> Iterator[int]:
    """Yield the number of samples in each step of a computation."""
    size = max(1, units // STEPS)
    for done in range(0, units, size):
        yield min(size, units - done)
