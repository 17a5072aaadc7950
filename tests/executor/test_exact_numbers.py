"""The executor with a simulated worker and memory: results are exact in any event order."""

from collections import deque
from collections.abc import Callable

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from greedw_p2p.executor import events as ev
from greedw_p2p.executor.attempt_executor import SPECULATION_US_MIN
from greedw_p2p.executor.job_executor import JobExecutor, WorkerState
from greedw_p2p.executor.requests import Request
from greedw_p2p.ids import ContentDigest, EntryIndex, NodeId, StateDigest
from greedw_p2p.node.effects import FetchResult, FlipState
from greedw_p2p.node.events import ResultFetched
from greedw_p2p.testing.arithmetic import (
    BUCKET_VALUES,
    BUCKETS,
    Sums,
    digest_of,
    gradient,
    next_state,
)
from greedw_p2p.testing.memory import HALF_WRITTEN, SimMemory, SimState
from greedw_p2p.testing.process import SimProcess

from .conftest import FIRST_STATE, ME, OTHER, SPEC, apply, attempt_started, entry, finished

RESULTS = 3


class Host:
    """A fake host that queues actions until the test runs them."""

    apply_us = 1
    unit_us = SPECULATION_US_MIN
    node_id = ME.node

    def __init__(self) -> None:
        self.pending: deque[Callable[[], None]] = deque()

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None:
        self.pending.append(action)

    def is_finite_at(self, node: NodeId, round_number: int) -> bool:
        return True


class OneNode(RuleBasedStateMachine):
    """One node with correct peers and a worker that may die."""

    @initialize()
    def load(self) -> None:
        self.host, self.memory = Host(), SimMemory.of(FIRST_STATE, RESULTS)
        self.executor = JobExecutor(SPEC.id, ME.node, restarts_max=1000)
        self.state, self.round, self.ballot, self.entry = FIRST_STATE, 0, 0, 0
        self.joined: ev.JoinAttempt | None = None
        self.is_summed = False
        self.arrived = 0
        self.held: set[ContentDigest] = set()
        self.applied: int | None = None
        self.awaits_state = False
        self.copy_to_open: int | None = None
        self.events: deque[ev.Event] = deque()
        self.process = self.start_process(0)
        self.dispatch(ev.Opened(SPEC, RESULTS, 0, can_speculate=True))
        self.dispatch(ev.Loaded(FIRST_STATE))

    def start_process(self, copy: int) -> SimProcess:
        return SimProcess(self.host, SPEC, self.memory, copy, self.dispatch)

    @property
    def result(self) -> Sums:
        """The round's reduced result, which is independent of the shares."""
        start, stop = SPEC.batch_range(self.round)
        return gradient(self.state, SPEC.epoch_of(self.round), start, stop - start)

    @property
    def knows_state(self) -> bool:
        return self.executor.state == self.state and self.executor.pending_region is None

    def dispatch(self, event: ev.Event) -> None:
        self.events.append(event)
        if len(self.events) == 1:
            while self.events:
                for effect in self.executor.handle(self.events[0]):
                    self.perform(effect)
                self.events.popleft()

    def perform(self, effect: ev.Effect) -> None:
        match effect:
            case ev.JoinAttempt():
                self.joined, self.is_summed, self.arrived = effect, False, 0
                self.memory.results[effect.region][:] = [-2] * len(self.result)
            case ev.AddOwnMetrics(spec, runs) if self.joined and self.joined.attempt is spec:
                epoch = SPEC.epoch_of(self.round)
                parts = [gradient(self.state, epoch, run.start, run.units) for run in runs]
                expected = [sum(column) for column in zip(*parts, strict=True)]
                assert self.memory.sums[self.joined.own_vector] == expected
                self.is_summed = True
            case ev.OwnShareLost(spec) if self.joined and self.joined.attempt is spec:
                self.joined = None
            case ev.FetchInto(spec, region):
                self.memory.results[region][:] = self.result
                self.dispatch(ResultFetched(spec.index, spec.digest))
            case ResultFetched(digest=digest):
                self.held.add(digest)
            case ev.WriteCopy(copy, state):
                self.memory.states[copy] = HALF_WRITTEN
                self.host.pending.append(lambda: self.written(copy, state))
            case ev.Installed(state):
                self.awaits_state = False
            case ev.StartWorker():
                self.copy_to_open = self.executor.copy
            case _:
                if isinstance(effect, Request):
                    self.process.submit(effect)

    def written(self, copy: int, state: StateDigest) -> None:
        self.memory.states[copy] = SimState(state)
        self.dispatch(ev.CopyWritten(state))

    # -- rules -------------------------------------------------------------------------------------

    @rule(steps=st.integers(1, 12))
    def run_pending(self, steps: int) -> None:
        for _ in range(steps):
            if self.host.pending:
                self.host.pending.popleft()()

    @precondition(lambda self: self.executor.worker is WorkerState.READY and not self.awaits_state)
    @rule(first=st.integers(0, 3), units=st.integers(1, 5))
    def begin(self, first: int, units: int) -> None:
        digest = digest_of(self.result)
        self.held &= {digest} if self.applied is not None else set()
        self.ballot += 1
        self.joined = None
        self.dispatch(attempt_started((first, units), ballot=self.ballot, round_number=self.round))

    @precondition(lambda self: self.joined is not None and self.arrived < BUCKETS)
    @rule()
    def deliver_bucket(self) -> None:
        assert self.joined is not None
        where = slice(self.arrived * BUCKET_VALUES, (self.arrived + 1) * BUCKET_VALUES)
        self.memory.results[self.joined.region][where] = self.result[where]
        self.dispatch(ev.ResultBucket(self.arrived))
        self.arrived += 1

    @precondition(lambda self: self.joined and self.is_summed and self.arrived == BUCKETS)
    @rule()
    def finish(self) -> None:
        self.joined = None
        digest = digest_of(self.result)
        self.held.add(digest)
        self.dispatch(finished(digest, ballot=self.ballot))

    @rule()
    def fetch(self) -> None:
        self.dispatch(FetchResult(EntryIndex(1), digest_of(self.result), OTHER.node))

    @precondition(lambda self: self.knows_state and digest_of(self.result) in self.held)
    @rule()
    def accept(self) -> None:
        self.entry += 1
        self.applied = self.entry
        self.dispatch(apply(self.entry, digest_of(self.result), self.round))

    @precondition(lambda self: self.applied is not None)
    @rule()
    def commit(self) -> None:
        assert self.applied is not None
        self.state = next_state(self.state, self.result)
        self.round += 1
        self.joined = None
        self.held.clear()
        committed, self.applied = self.applied, None
        self.dispatch(FlipState(entry(committed)))

    @rule(number=st.integers(0, 255))
    def install_state(self, number: int) -> None:
        """Install another node's state, as after falling behind."""
        self.state = StateDigest(bytes([number]) * 16)
        self.applied = self.joined = None
        self.held.clear()
        self.awaits_state = True
        self.dispatch(ev.StateReceived(self.state))

    @rule()
    def read(self) -> None:
        copy = self.executor.copy
        before = self.memory.states[copy]
        self.dispatch(ev.ReadStarted(copy))

        def done() -> None:
            assert self.memory.states[copy] == before
            self.dispatch(ev.ReadEnded(copy))

        self.host.pending.append(done)

    @precondition(lambda self: self.copy_to_open is None)
    @rule()
    def kill_worker(self) -> None:
        self.process.is_alive = False
        self.dispatch(ev.WorkerExited("it died"))

    @precondition(lambda self: self.copy_to_open is not None)
    @rule()
    def restart_worker(self) -> None:
        assert self.copy_to_open is not None
        copy, self.copy_to_open = self.copy_to_open, None
        self.process = self.start_process(copy)
        self.dispatch(ev.Opened(SPEC, RESULTS, copy))

    @invariant()
    def committed_state_is_correct(self) -> None:
        if self.knows_state:
            assert self.memory.states[self.executor.copy].value == self.state

    @invariant()
    def held_results_are_intact(self) -> None:
        for digest in self.held:
            region = self.executor.region_of(digest)
            assert region is not None
            assert digest_of(tuple(self.memory.results[region])) == digest


TestOneNode = OneNode.TestCase
TestOneNode.settings = settings(max_examples=60, stateful_step_count=50, deadline=None)
