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

from greedw_p2p.ids import NO_CONTENT, Ballot, EntryId, EntryIndex, JobId, NodeId, StateDigest
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.log.entry import EVALUATIONS_MAX
from greedw_p2p.reduction.parts import Evaluation, Tally, UnitRun
from greedw_p2p.testing.memory import HALF_WRITTEN, SimMemory, SimState, nonsense
from greedw_p2p.testing.numbers import (
    BUCKET_VALUES,
    BUCKETS,
    Sums,
    digest_of,
    gradient,
    next_state,
    state_of,
    state_values,
)
from greedw_p2p.testing.programs import RAISED, FaultsInRow, SimProgram, Wrong
from greedw_p2p.work.requests import (
    Adopt,
    Applied,
    Apply,
    BeginEarly,
    BucketArrived,
    BucketReady,
    CallOff,
    Compute,
    Computed,
    DigestState,
    Evaluate,
    Flip,
    HandOver,
    Report,
    Request,
    Stage,
    StageReached,
    StateDigested,
    TrainAlone,
    TrainedAlone,
)

FIXED_US = 500
"""Fixed cost of a computation, before its first sample."""

BUCKET_US = 50
"""Time from the first bucket of a gradient to the last."""

SIGN_OF_LIFE_US: Final = 1_000_000
"""Steps that take at least this long are each followed by a progress report, as with local SGD."""

START_US: Final = 20_000
"""Time to start a replacement for a crashed process."""

STEPS: Final = 64
"""Number of steps in which a large share is computed. The host may slow down between steps."""

Course = Iterator[int | None]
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

    def when_running(self, delay_us: int, action: Callable[[], None]) -> None:
        """Run an action after a delay and any pause, unless the daemon ends first."""
        ...

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Return whether a round's gradients are finite on the given host."""
        ...

    def lose_worker(self, job: JobId, reason: str, *, back_us: int) -> None:
        """Crash a job's worker; a replacement is started."""
        ...

    def kill_worker(self, job: JobId, reason: str) -> None:
        """Kill a job's worker permanently."""
        ...


@dataclass(slots=True)
class _EarlyRound:
    """A speculative round, started before it was requested."""

    request: BeginEarly
    seen: dict[int, list[int]] = field(default_factory=dict[int, list[int]])
    """Values of the result buckets applied so far, by bucket index."""

    is_committed: bool = False
    wanted: Compute | None = None
    took_us: int = FIXED_US

    def has_applied(self, request: Apply) -> bool:
        """Return whether this round has already computed the requested state."""
        is_whole = len(self.seen) == BUCKETS
        return request.early == self.request.ticket and is_whole and not self.is_committed

    def begins(self, request: Compute) -> bool:
        """Return whether a share starts with this round's samples, on the same state."""
        return self.is_committed and self.request.is_begun_of(request)


@dataclass(slots=True)
class _LoneTraining:
    """State of solo training. The rounds [first, next) have not been reported yet."""

    state: StateDigest
    first: int
    next: int
    ticket: int = 0
    took_us: int = 0
    evaluations: list[Evaluation] = field(default_factory=list[Evaluation])

    def train(self, spec: JobSpec, round_us: int) -> None:
        """Train one more round."""
        start, end = spec.batch_range(self.next)
        values = gradient(self.state, spec.epoch_of(self.next), start, end - start)
        self.state = next_state(self.state, values)
        self.next += 1
        self.took_us += round_us
        if spec.is_evaluated_after(self.next):
            found = Tally(spec.held_out, spec.held_out * 0.5, spec.held_out // 2)
            self.evaluations.append(Evaluation(self.next, found))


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
        self.lives = True
        self.is_stopped = False
        self.hangs = False
        """Whether the process hangs permanently."""

        self._host = host
        self._spec = spec
        self._memory = memory
        self._current = current
        self._report = report
        self._program = program or SimProgram()
        self._faults = FaultsInRow()
        self._is_faulty = False
        """Whether a sample of the current share raised an exception."""

        self._has_computed = False
        self._applied: EntryId | None = None
        self._early: _EarlyRound | None = None
        self._lone: _LoneTraining | None = None
        self._inbox: deque[Request] = deque()
        self._is_asleep = True
        self._course = self._serve()

    def ask(self, request: Request) -> None:
        """Queue a request, to be executed after all earlier ones."""
        self._inbox.append(request)
        self.wake()

    def wake(self) -> None:
        """Wake the process so that it rechecks the condition it is waiting for."""
        if self._is_asleep:
            self._is_asleep = False
            self._host.when_running(0, self._go_on)

    def stop(self) -> None:
        """Suspend the process until ``resume`` is called."""
        self.is_stopped = True

    def resume(self) -> None:
        """Resume a suspended process."""
        self.is_stopped = False
        self.wake()

    def _go_on(self) -> None:
        if self.is_stopped:
            self._is_asleep = True
        elif self.lives:
            takes_us = next(self._course)
            if takes_us is None:
                self._is_asleep = True
            else:
                self._host.when_running(takes_us, self._go_on)

    # -- request handling -------------------------------------------------------------------------

    def _serve(self) -> Course:
        while True:
            if self._inbox:
                yield from self._carry_out(self._inbox.popleft())
            else:
                yield None

    def _carry_out(self, request: Request) -> Course:
        match request:
            case Compute():
                yield from self._compute(request)
            case Evaluate(index, ballot, ranges):
                yield FIXED_US
                if self._program.wrong is not None:
                    yield from self._go_wrong(self._program.wrong)
                units = sum(run.units for run in ranges)
                for count in _steps(units):
                    yield count * self._host.unit_us
                took_us = FIXED_US + units * self._host.unit_us
                tally = self._program.reported(None, Tally(units, units * 0.5, units // 2))
                self._report(_computed(index, ballot, tally, took_us))
            case Apply():
                yield from self._apply(request)
            case Flip(entry_id):
                self._flip(entry_id)
            case Adopt():
                self._early = None
                self._current, self._applied = 1 - self._current, None
            case DigestState():
                self._early = None
                self._report(StateDigested(self._memory.states[self._current].digest))
            case BeginEarly():
                yield from self._begin_early(request)
            case TrainAlone():
                yield from self._train_alone(request)
            case BucketArrived() | CallOff() | HandOver():
                pass  # the computation that the request refers to has already ended

    def _apply(self, request: Apply) -> Course:
        self._applied = None
        if request.is_state:
            self._early = None
            self._memory.states[1 - self._current] = HALF_WRITTEN
            yield self._host.apply_us
            self._copy_state(self._memory.results[request.result])
        elif self._early is None or not self._early.has_applied(request):
            self._early = None
            self._memory.states[1 - self._current] = HALF_WRITTEN
            yield self._host.apply_us
            self._write_state(self._memory.results[request.result])
        self._tell_applied(request)

    def _tell_applied(self, request: Apply) -> None:
        self._applied = request.entry_id
        state = self._memory.states[1 - self._current]
        if state.is_spoiled:
            self._memory.note_difference(self._current)
        self._report(Applied(request.entry_id, state.digest))

    def _write_state(self, result: list[int]) -> None:
        """Apply a result and write the new state into the spare copy."""
        memory = self._memory
        state = memory.states[self._current]
        after = next_state(state.value, tuple(result))
        is_spoiled = state.is_spoiled or memory.goes_wrong
        memory.states[1 - self._current] = SimState(after, is_spoiled)

    def _copy_state(self, result: list[int]) -> None:
        """Write a result that is itself a state into the spare copy."""
        memory = self._memory
        is_spoiled = memory.states[self._current].is_spoiled or memory.goes_wrong
        memory.states[1 - self._current] = SimState(state_of(result), is_spoiled)

    def _flip(self, entry_id: EntryId) -> None:
        assert entry_id == self._applied, "a worker flips to a state that it has not computed"
        self._current, self._applied = 1 - self._current, None
        if self._early is not None:
            self._early.is_committed = True

    # -- shares -----------------------------------------------------------------------------------

    def _compute(self, request: Compute) -> Course:
        early = self._early if self._early is not None and self._early.begins(request) else None
        self._early = None
        units = 0 if early is None else early.request.samples.units
        took_us = FIXED_US if early is None else early.took_us
        if early is None:
            self._is_faulty = False
            yield FIXED_US
            if not request.extends:
                self._memory.sums[request.own][:] = nonsense()
        share = self._memory.share
        if share is not None and (request.cut is None or request.cut.ticket != share.ticket):
            share = None  # abandoned before it started, so no peer can steal from it
        if share is not None:
            share.skip(units)
        runs = deque(request.ranges if early is None else early.request.rest_of(request))
        adds = request.extends or early is not None
        is_whole = share is None and not runs
        while not is_whole:
            run = runs.popleft() if share is None else share.next_run()
            is_whole = not runs if share is None else share.is_closed
            if run is None:
                if not is_whole:
                    yield None  # peers may still grant more units
                continue
            wrong = self._program.does(run)
            if wrong is not None:
                yield from self._go_wrong(wrong, request.round_number)
            for count in _steps(run.units):
                step_us = count * self._host.unit_us
                took_us += step_us
                yield step_us
                if step_us >= SIGN_OF_LIFE_US and CallOff() in self._inbox:
                    self._report(Computed(request.index, request.ballot, 0, math.nan, 0, 0))
                    return
                if step_us >= SIGN_OF_LIFE_US:
                    self._report(StageReached(Stage.COMPUTING))
            self._add(request, run, adds=adds)
            units, adds = units + run.units, True
        if not adds:
            self._add(request, UnitRun(0, 0), adds=False)
        yield from self._finish(request, units, took_us)

    def _add(self, request: Compute, run: UnitRun, *, adds: bool) -> None:
        """Write the gradient of a run of samples, or add it to the partial sum."""
        own, other = self._memory.sums[request.own], self._memory.sums[1 - request.own]
        values = self._gradient(self._current, request.round_number, run)
        if adds:
            other[:] = values
            own[:] = [one + more for one, more in zip(own, values, strict=True)]
        else:
            own[:] = values

    def _gradient(self, copy: int, round_number: int, run: UnitRun) -> Sums:
        state = self._memory.states[copy].value
        return gradient(state, self._spec.epoch_of(round_number), run.start, run.units)

    def _finish(self, request: Compute, units: int, took_us: int) -> Course:
        """Report each bucket, then the share's metrics."""
        where = request.index, request.ballot
        known = self._program.faulty_rounds
        if self._is_faulty:
            known.add(request.round_number)
            self._memory.sums[request.own][:] = nonsense()
        elif not request.extends:
            known.discard(request.round_number)
        for bucket in range(BUCKETS):
            self._report(BucketReady(*where, bucket))
            if not bucket:
                yield BUCKET_US
        self._has_computed = True
        is_finite = self._host.is_finite_at(self._host.node_id, request.round_number)
        loss_sum = units * 0.5 if is_finite else math.inf
        fault = f"sample {units}: {RAISED}" if request.round_number in known else ""
        tally = Tally(units, loss_sum, units // 2, fault=fault)
        tally = self._program.reported(request.round_number, tally)
        self._report(_computed(*where, tally, took_us))

    def _go_wrong(self, wrong: Wrong, round_number: int | None = None) -> Course:
        """Simulate a program failure. ``round_number`` is None for held-out samples."""
        job, host = self._spec.id, self._host
        match wrong:
            case Wrong.CRASHES:
                host.lose_worker(job, "worker died: signal 11", back_us=START_US)
                yield None
            case Wrong.HANGS if self._has_computed:
                self.is_stopped = self.hangs = True
                yield None
            case Wrong.HANGS:
                pass  # the first computation has a long timeout, as its duration is unknown
            case Wrong.RAISES:
                self._is_faulty = True
                if round_number is None or self._faults.reach_limit(round_number):
                    host.kill_worker(job, "worker failed: a sample cannot be read")
                    yield None

    # -- solo training ----------------------------------------------------------------------------

    def _train_alone(self, request: TrainAlone) -> Course:
        """Train until the segment is complete, a request arrives or a round is not finite."""
        self._early = None
        memory, spec = self._memory, self._spec
        lone, follows, least_us = self._lone, request.follows, request.least_us
        if lone is None or follows != lone.ticket or request.round_number != lone.first:
            state = memory.states[self._current].value
            lone = _LoneTraining(state, request.round_number, request.round_number)
        lone.ticket, self._lone = request.ticket, lone
        memory.sums[0][:] = memory.sums[1][:] = nonsense()
        while lone.next < spec.rounds and (
            lone.next == lone.first
            or (lone.took_us < least_us and len(lone.evaluations) < EVALUATIONS_MAX)
        ):
            start, end = spec.batch_range(lone.next)
            wrong = self._program.does(UnitRun(start, end - start))
            if wrong is not None:
                yield from self._go_wrong(wrong, lone.next)
            if self._is_faulty or not self._host.is_finite_at(self._host.node_id, lone.next):
                self._is_faulty = False
                break
            round_us = FIXED_US + (end - start) * self._host.unit_us
            yield round_us
            while HandOver() in self._inbox:
                self._inbox.remove(HandOver())
                least_us = 0
            if self._inbox:
                self._lone = None
                self._report(TrainedAlone(0, Tally(0, 0.0, 0), NO_CONTENT, 0, 0))
                return
            lone.train(spec, round_us)
            self._report(StageReached(Stage.READY))
        yield from self._deliver(request, lone)

    def _deliver(self, request: TrainAlone, lone: "_LoneTraining") -> Course:
        """Deliver the segment's state, and start the next segment from it."""
        rounds, units = lone.next - lone.first, self._spec.samples_between(lone.first, lone.next)
        result, took_us = NO_CONTENT, lone.took_us
        tally = Tally(units, units * 0.5 if rounds else math.nan, units // 2)
        if rounds:
            region = self._memory.results[request.result]
            region[:] = nonsense()
            yield self._host.apply_us
            region[:] = state_values(lone.state)
            result = digest_of(tuple(region))
        lone.first, lone.took_us = lone.next, 0
        evaluations, lone.evaluations = tuple(lone.evaluations), []
        self._has_computed = True
        self._report(TrainedAlone(rounds, tally, result, took_us, 0, evaluations))

    # -- speculative rounds -----------------------------------------------------------------------

    def _begin_early(self, request: BeginEarly) -> Course:
        assert self._applied is None, "the spare copy still holds an applied state"
        early = self._early = _EarlyRound(request)
        self._memory.states[1 - self._current] = HALF_WRITTEN
        self._memory.sums[request.own][:] = nonsense()
        for bucket in request.arrived:
            self._take_bucket(early, bucket)
        while len(early.seen) < BUCKETS:
            if not self._inbox:
                yield None
            elif not self._attend(early):
                return
        copy = 1 - self._current
        self._is_faulty = False
        wrong = self._program.does(request.samples)
        if wrong is not None:
            yield from self._go_wrong(wrong, request.round_number + 1)
        for count in _steps(request.samples.units):
            early.took_us += count * self._host.unit_us
            yield count * self._host.unit_us
            while early.wanted is None and self._inbox:
                if not self._attend(early):
                    return
        self._memory.sums[request.own][:] = self._gradient(
            copy, request.round_number + 1, request.samples
        )
        if early.wanted is not None:
            yield from self._compute(early.wanted)

    def _take_bucket(self, early: _EarlyRound, bucket: int) -> None:
        """Apply a bucket of the result, with the values that are currently in memory."""
        where = slice(bucket * BUCKET_VALUES, (bucket + 1) * BUCKET_VALUES)
        early.seen[bucket] = self._memory.results[early.request.result][where]
        if len(early.seen) == BUCKETS:
            self._write_state([value for number in range(BUCKETS) for value in early.seen[number]])

    def _attend(self, early: _EarlyRound) -> bool:
        """Handle the next request during a speculative round.

        Return False if the request cancels the round; it is then put back in the queue.
        """
        request = self._inbox.popleft()
        match request:
            case BucketArrived(ticket, bucket):
                if ticket == early.request.ticket:
                    self._take_bucket(early, bucket)
            case Apply() if early.has_applied(request):
                self._tell_applied(request)
            case Flip(entry_id):
                self._flip(entry_id)
            case Compute() if early.begins(request):
                early.wanted = request
            case _:
                self._inbox.appendleft(request)
                self._early = None
                return False
        return True


def _computed(index: EntryIndex, ballot: Ballot, tally: Tally, took_us: int) -> Computed:
    sums, rest = (tally.samples, tally.loss_sum, tally.correct), (tally.weight, tally.skipped)
    return Computed(index, ballot, *sums, took_us, 0, 0, *rest, tally.fault)


def _steps(units: int) -> Iterator[int]:
    """Yield the number of samples in each step of a computation."""
    size = max(1, units // STEPS)
    for done in range(0, units, size):
        yield min(size, units - done)
