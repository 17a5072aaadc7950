"""The executor with a simulated worker and memory: results are exact in any event order."""

from collections import deque
from collections.abc import Callable

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from greedw_p2p.cluster.executor import events as ev
from greedw_p2p.cluster.executor.job_executor import JobExecutor, WorkerState
from greedw_p2p.cluster.executor.reports import Report, SnapshotSaved
from greedw_p2p.cluster.executor.requests import Adopt, Request
from greedw_p2p.cluster.node.effects import CommitResult, FetchResult
from greedw_p2p.cluster.node.events import ResultFetched, StateApplied, StateLost
from greedw_p2p.ids import NO_STATE, ContentDigest, EntryIndex, NodeId, StateDigest
from greedw_p2p.testing.arithmetic import (
    BUCKET_VALUES,
    BUCKETS,
    Sums,
    digest_of,
    gradient,
    next_state,
    value_of,
)
from greedw_p2p.testing.memory import SimMemory
from greedw_p2p.testing.process import SimProcess

from .conftest import FIRST_STATE, ME, OTHER, SPEC, apply, attempt_started, entry, finished

RESULTS = 3


class Host:
    """A fake host that queues actions until the test runs them."""

    apply_us = snapshot_us = 1
    unit_us = 20_000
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
        self.host, self.memory = Host(), SimMemory.of(RESULTS)
        self.executor = JobExecutor(SPEC.id, ME.node, restarts_max=1000)
        self.state, self.round, self.ballot, self.entry = FIRST_STATE, 0, 0, 0
        self.joined: ev.JoinAttempt | None = None
        self.is_summed = False
        self.arrived = 0
        self.held: set[ContentDigest] = set()
        self.applied: int | None = None
        self.knows_state, self.is_lost, self.is_restarting = True, False, False
        self.snapshots: set[StateDigest] = set()
        self.wanted: set[StateDigest] = set()
        self.events: deque[ev.Event] = deque()
        self.process = self.start_process(FIRST_STATE)
        self.dispatch(ev.Opened(SPEC, RESULTS))
        self.dispatch(ev.Loaded(FIRST_STATE))

    def start_process(self, state: StateDigest) -> SimProcess:
        return SimProcess(self.host, SPEC, self.memory, state, self.on_report)

    def on_report(self, report: Report) -> None:
        if isinstance(report, SnapshotSaved):
            self.snapshots.add(report.state)
        self.dispatch(report)

    @property
    def result(self) -> Sums:
        """The round's reduced result, which is independent of the shares."""
        start, stop = SPEC.batch_range(self.round)
        return gradient(self.state, SPEC.epoch_of(self.round), start, stop - start)

    def dispatch(self, event: ev.Event) -> None:
        self.events.append(event)
        if len(self.events) == 1:
            while self.events:
                for effect in self.executor.handle(self.events[0]):
                    self.perform(effect)
                self.events.popleft()
            self.snapshots &= self.executor.snapshots_in_use

    def perform(self, effect: ev.Effect) -> None:
        match effect:
            case ev.JoinAttempt():
                self.joined, self.is_summed, self.arrived = effect, False, 0
                self.memory.results[effect.region][:] = [-2] * len(self.result)
            case ev.AddOwnMetrics(spec, runs) if self.joined and self.joined.attempt is spec:
                epoch = SPEC.epoch_of(self.round)
                parts = [gradient(self.state, epoch, run.start, run.units) for run in runs]
                expected = [sum(column) for column in zip(*parts, strict=True)]
                assert self.memory.own_sum == expected
                self.is_summed = True
            case ev.OwnShareLost(spec) if self.joined and self.joined.attempt is spec:
                self.joined = None
            case ev.FetchInto(spec, region):
                assert region is not None
                self.memory.results[region][:] = self.result
                self.dispatch(ResultFetched(spec.index, spec.digest))
            case ResultFetched(digest=digest):
                self.held.add(digest)
            case StateApplied(state=state):
                assert state == self.state
                self.knows_state = True
            case StateLost():
                self.knows_state, self.is_lost, self.joined = False, True, None
                self.applied = None
            case ev.SnapshotSettled(state, error):
                assert state in self.snapshots or (error and self.is_restarting)
                self.wanted.discard(state)
            case Adopt(state):
                assert state in self.snapshots
                self.process.submit(effect)
            case _:
                if isinstance(effect, Request):
                    self.process.submit(effect)

    # -- rules -------------------------------------------------------------------------------------

    @rule(steps=st.integers(1, 12))
    def run_pending(self, steps: int) -> None:
        for _ in range(steps):
            if self.host.pending:
                self.host.pending.popleft()()

    @precondition(lambda self: self.executor.worker is WorkerState.READY and not self.is_lost)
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
        self.knows_state = False
        committed, self.applied = self.applied, None
        self.dispatch(CommitResult(entry(committed)))

    @rule(number=st.integers(0, 255))
    def install_state(self, number: int) -> None:
        """Install another node's state, as after falling behind."""
        self.state = value_of(StateDigest(bytes([number]) * 16))
        self.applied = self.joined = None
        self.held.clear()
        self.knows_state, self.is_lost = True, False
        self.snapshots.add(self.state)
        self.dispatch(ev.StateReceived(self.state))

    @precondition(lambda self: self.knows_state)
    @rule()
    def want_snapshot(self) -> None:
        self.wanted.add(self.state)
        self.dispatch(ev.SnapshotWanted())

    @precondition(lambda self: not self.is_restarting)
    @rule()
    def kill_worker(self) -> None:
        self.process.is_alive, self.is_restarting = False, True
        self.dispatch(ev.WorkerExited("it died"))

    @precondition(lambda self: self.is_restarting)
    @rule()
    def restart_worker(self) -> None:
        self.process, self.is_restarting = self.start_process(NO_STATE), False
        self.dispatch(ev.Opened(SPEC, RESULTS))

    @invariant()
    def committed_state_is_correct(self) -> None:
        assert not self.knows_state or self.executor.state == self.state

    @invariant()
    def no_snapshot_is_awaited_from_an_idle_worker(self) -> None:
        assert self.host.pending or not self.wanted

    @invariant()
    def held_results_are_intact(self) -> None:
        for digest in self.held:
            region = self.executor.region_of(digest)
            assert region is not None
            assert digest_of(tuple(self.memory.results[region])) == digest


TestOneNode = OneNode.TestCase
TestOneNode.settings = settings(max_examples=60, stateful_step_count=50, deadline=None)
