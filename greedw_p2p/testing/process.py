"""A simulated worker process: it carries requests out in order, and each takes virtual time.

It does what ``greedw_daemon.worker`` does, with numbers in place of tensors: it begins a round
early on a result that is coming in, serves requests that go on with just that, and drops it for any
other. It may become slow, stand still, raise or die between any two units.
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
"""What a computation costs before its first sample."""

BUCKET_US = 50
"""From the first bucket of a gradient to the last one."""

SIGN_OF_LIFE_US: Final = 1_000_000
"""A process that takes longer for a step says so after each, as with local steps."""

START_US: Final = 20_000
"""Until there is another process in the place of one that has crashed."""

STEPS: Final = 64
"""In so many steps a large share is computed; between two of them its host may become slower."""

Course = Iterator[int | None]
"""What a process does: each item is a time that it takes, or None until somebody wakes it."""


class ProcessHost(Protocol):
    """What a process needs of the host that it runs on."""

    apply_us: int

    @property
    def node_id(self) -> NodeId:
        """Which node it is."""
        ...

    @property
    def unit_us(self) -> int:
        """How long a sample takes now."""
        ...

    def when_running(self, delay_us: int, action: Callable[[], None]) -> None:
        """Do something after a delay, in this life, and not while the host is paused."""
        ...

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        """Tell whether a round's gradients are finite where a host computes them."""
        ...

    def lose_worker(self, job: JobId, reason: str, *, back_us: int) -> None:
        """End a job's worker; another one is started."""
        ...

    def kill_worker(self, job: JobId, reason: str) -> None:
        """End a job's worker for good."""
        ...


@dataclass(slots=True)
class _EarlyRound:
    """A round that was begun before it was asked for."""

    request: BeginEarly
    seen: dict[int, list[int]] = field(default_factory=dict[int, list[int]])
    """The buckets of the result that were applied."""

    is_committed: bool = False
    wanted: Compute | None = None
    took_us: int = FIXED_US

    def has_applied(self, request: Apply) -> bool:
        """Tell whether the new state is the one that is asked for."""
        is_whole = len(self.seen) == BUCKETS
        return request.early == self.request.ticket and is_whole and not self.is_committed

    def begins(self, request: Compute) -> bool:
        """Tell whether a share begins with the samples of this round, on the same state."""
        return self.is_committed and self.request.is_begun_of(request)


@dataclass(slots=True)
class _LoneTraining:
    """What this host trains alone: the rounds [first, next) since it last told."""

    state: StateDigest
    first: int
    next: int
    ticket: int = 0
    took_us: int = 0
    evaluations: list[Evaluation] = field(default_factory=list[Evaluation])

    def train(self, spec: JobSpec, round_us: int) -> None:
        """Train one round more."""
        start, end = spec.batch_range(self.next)
        values = gradient(self.state, spec.epoch_of(self.next), start, end - start)
        self.state = next_state(self.state, values)
        self.next += 1
        self.took_us += round_us
        if spec.is_evaluated_after(self.next):
            found = Tally(spec.held_out, spec.held_out * 0.5, spec.held_out // 2)
            self.evaluations.append(Evaluation(self.next, found))


class SimProcess:
    """One process with one job; ``current`` is the copy of the state that it begins with."""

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
        """Whether it will never go on."""

        self._host = host
        self._spec = spec
        self._memory = memory
        self._current = current
        self._report = report
        self._program = program or SimProgram()
        self._faults = FaultsInRow()
        self._is_faulty = False
        """Whether a sample of the share that is computed has raised."""

        self._has_computed = False
        self._applied: EntryId | None = None
        self._early: _EarlyRound | None = None
        self._lone: _LoneTraining | None = None
        self._inbox: deque[Request] = deque()
        self._is_asleep = True
        self._course = self._serve()

    def ask(self, request: Request) -> None:
        """Take a request; it is carried out when all before it are."""
        self._inbox.append(request)
        self.wake()

    def wake(self) -> None:
        """Have it look again at what it waits for."""
        if self._is_asleep:
            self._is_asleep = False
            self._host.when_running(0, self._go_on)

    def stop(self) -> None:
        """Let it do nothing until it may ``go_on``."""
        self.is_stopped = True

    def resume(self) -> None:
        """Let it go on where it was stopped."""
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

    # -- what it does ---------------------------------------------------------------------------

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
                pass  # what was begun has ended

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
        """Write the state after a result into the other copy."""
        memory = self._memory
        state = memory.states[self._current]
        after = next_state(state.value, tuple(result))
        is_spoiled = state.is_spoiled or memory.goes_wrong
        memory.states[1 - self._current] = SimState(after, is_spoiled)

    def _copy_state(self, result: list[int]) -> None:
        """Write the state that a result is into the other copy."""
        memory = self._memory
        is_spoiled = memory.states[self._current].is_spoiled or memory.goes_wrong
        memory.states[1 - self._current] = SimState(state_of(result), is_spoiled)

    def _flip(self, entry_id: EntryId) -> None:
        assert entry_id == self._applied, "a worker flips to a state that it has not computed"
        self._current, self._applied = 1 - self._current, None
        if self._early is not None:
            self._early.is_committed = True

    # -- a share --------------------------------------------------------------------------------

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
            share = None  # of what was given up before it was begun nobody can have any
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
                    yield None  # others may give it some more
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
        """Write the gradient of some samples, or add it to what is there."""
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
        """Report each bucket, and then what the share came to."""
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
        """Do what the program does with samples, which are held out if they belong to no round."""
        job, host = self._spec.id, self._host
        match wrong:
            case Wrong.CRASHES:
                host.lose_worker(job, "worker died: signal 11", back_us=START_US)
                yield None
            case Wrong.HANGS if self._has_computed:
                self.is_stopped = self.hangs = True
                yield None
            case Wrong.HANGS:
                pass  # others wait long for the first samples: nobody knows how long they take
            case Wrong.RAISES:
                self._is_faulty = True
                if round_number is None or self._faults.reach_limit(round_number):
                    host.kill_worker(job, "worker failed: a sample cannot be read")
                    yield None

    # -- rounds that it trains alone --------------------------------------------------------------

    def _train_alone(self, request: TrainAlone) -> Course:
        """Train rounds until it is time, anything else is asked, or one is not finite."""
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
        """Hand the state over, and go on from it."""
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

    # -- a round that begins early ----------------------------------------------------------------

    def _begin_early(self, request: BeginEarly) -> Course:
        assert self._applied is None, "the copy that a round is begun on is still of use"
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
        """Apply a bucket of the result, as it is in memory now."""
        where = slice(bucket * BUCKET_VALUES, (bucket + 1) * BUCKET_VALUES)
        early.seen[bucket] = self._memory.results[early.request.result][where]
        if len(early.seen) == BUCKETS:
            self._write_state([value for number in range(BUCKETS) for value in early.seen[number]])

    def _attend(self, early: _EarlyRound) -> bool:
        """Take the next request; False if it calls the round off, and is still to be done."""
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
    """Yield how many samples each step of a computation takes."""
    size = max(1, units // STEPS)
    for done in range(0, units, size):
        yield min(size, units - done)
