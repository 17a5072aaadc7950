"""The real driver and state directory, with a disk whose writes end when the test allows it."""

import asyncio
import contextlib
import queue
import random
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import pytest

from greedw_daemon.cluster.state_dir import CONSENSUS_STATE, StateDir
from greedw_daemon.node_driver import EVENTS_PER_TURN, INBOX_EVENTS_MAX, NodeDriver
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.node import effects as fx
from greedw_p2p.cluster.node import events
from greedw_p2p.errors import StateDirError

from .conftest import LINEAGE, WAIT_S, message, until

SEEDS = 20
STEPS = 120


def persist(number):
    return fx.Persist(DurableState(LINEAGE, number, None))


def send(number):
    return fx.Send(None, message(number))


def begin_attempt(number):
    return fx.BeginAttempt(LINEAGE, number, *[None] * 9)


class Host:
    """A driver's node, disk and runtime. Each posted event is the list of its own effects.

    A ``Reply`` posts an event while it is performed, as many of the daemon's effects do. A
    ``Stopped`` raises an exception.
    """

    def __init__(self, directory):
        self.directory = directory
        self.posted, self.handled, self.ticks, self.ends, self.violations = [], [], [], [], []
        self.unfinished = deque()
        """The effects that the node has returned and that have not ended, in order."""

        self.writes = []
        """A queue for each write in progress. It takes the write's error, or None."""

        self.written = None
        self.is_halted = self.is_paused = False
        self.driver = NodeDriver(self, self, self, self._perform, self._end, durable=None)

    def post(self, *effects):
        self.posted.append(effects)
        self.driver.post(effects)

    def halt(self):
        self.is_halted = True
        self.driver.halt()

    async def end_write(self, error=None):
        """End the write in progress. The driver learns of it in a later loop iteration."""
        await until(lambda: self.writes)
        outcome = self.writes[0]
        outcome.put(error)
        outcome.join()

    async def end_writes_until(self, condition):
        while not condition():
            assert self.violations == []
            await (self.end_write() if self.writes else asyncio.sleep(0))

    async def close(self):
        self.halt()
        await self.driver.close()
        self._check(not self.writes, "close returned during a write")

    def handle(self, event, _now_us):
        self._check(not self.unfinished, "an event was handled before the earlier effects ended")
        self._check(not self.is_halted, "an event was handled after the halt")
        if isinstance(event, events.Ticked):
            self.ticks.append(event)
            return []
        self.handled.append(event)
        self.unfinished.extend(event)
        return list(event)

    def write_consensus_state(self, durable):
        self._check(not self.writes, "two writes overlapped")
        if threading.current_thread() is threading.main_thread():
            self._store(durable)
            return
        self.writes.append(outcome := queue.Queue())
        error = outcome.get(timeout=WAIT_S)
        try:
            if error is not None:
                raise error
            self._store(durable)
            self._finish(fx.Persist(durable))
        finally:
            self.writes.remove(outcome)
            outcome.task_done()

    def pause_reading(self):
        self.is_paused = True

    def resume_reading(self):
        self.is_paused = False

    def _store(self, durable):
        self.directory.write_consensus_state(durable)
        self.written = durable

    def _perform(self, effect):
        self._check(not self.is_halted, "an effect was performed after the halt")
        self._finish(effect)
        if isinstance(effect, fx.Reply):
            self.post(send(effect.request))
        if isinstance(effect, fx.Stopped):
            raise OSError(effect.reason)

    def _finish(self, effect):
        self._check(self.unfinished[0] == effect, f"{effect} overtook {self.unfinished[0]}")
        self.unfinished.remove(effect)

    def _end(self, stopped):
        self.is_halted = True
        self.ends.append(stopped)

    def _check(self, holds, violation):
        if not holds:
            self.violations.append(violation)


@pytest.fixture
def start(tmp_path):
    @contextlib.asynccontextmanager
    async def started():
        host = Host(directory)
        try:
            yield host
            await host.end_writes_until(asyncio.ensure_future(host.close()).done)
            assert host.violations == []
        finally:
            for outcome in tuple(host.writes):
                outcome.put(StateDirError("the test has failed"))

    with StateDir.open(tmp_path / "state") as directory:
        yield started


async def turns(count=5):
    for _ in range(count):
        await asyncio.sleep(0)


async def interleave(host, rng):
    """Mix events, loop iterations, ends of writes and rewrites."""
    kinds = persist, send, send, fx.Reply, fx.Reply, begin_attempt
    for step in range(rng.randrange(STEPS)):
        choice = rng.random()
        if choice < 0.25:
            host.post(*(rng.choice(kinds)(10 * step + n) for n in range(rng.randrange(5))))
        elif choice < 0.27:
            for _ in range(EVENTS_PER_TURN + rng.randrange(-2, 3)):
                host.post(send(step))
        elif choice < 0.32:
            before = host.written
            host.driver.rewrite_durable_state()
            assert host.written == before
        elif choice < 0.5 and host.unfinished and isinstance(host.unfinished[0], fx.Persist):
            await host.end_write()
        else:
            await asyncio.sleep(0)
        assert host.violations == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("ending", ["drain", "halt", "close", "failed write"])
def test_effects_and_writes_stay_in_order_in_seeded_interleavings(run_scenario, start, ending):
    async def run_seed(rng):
        async with start() as host:
            await interleave(host, rng)
            if ending == "drain":
                await host.end_writes_until(lambda: not (host.unfinished or host.driver.backlog))
                assert host.handled == host.posted
            elif ending == "halt":
                host.halt()
                host.driver.rewrite_durable_state()
                await host.end_writes_until(lambda: not host.writes)
                await turns()
            elif ending == "failed write":
                host.post(persist(10 * STEPS), send(0))
                await host.end_write(rng.choice([StateDirError, OSError])("disk error"))
                await until(lambda: host.ends)
                host.post(send(0))
                await turns()
        failure = fx.Stopped("the consensus state cannot be persisted: disk error", failed=True)
        assert host.ends == ([failure] if ending == "failed write" else [])
        assert host.handled == host.posted[: len(host.handled)]
        assert host.written is None or host.directory.consensus_state() == host.written

    for seed in range(SEEDS):
        try:
            run_scenario(lambda seed=seed: run_seed(random.Random(seed)))  # noqa: S311
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


def test_vote_waits_for_its_write_when_an_earlier_effect_posts_an_event(run_scenario, start):
    async def scenario():
        async with start() as host:
            host.post(fx.Reply(1), persist(2), send(3), persist(4))
            await until(lambda: host.writes)
            await turns()
            assert list(host.unfinished) == [persist(2), send(3), persist(4)]
            await host.end_writes_until(lambda: len(host.handled) == 2)

    run_scenario(scenario)


def test_deleted_state_is_rewritten_after_a_close_during_a_write(run_scenario, start):
    async def scenario():
        async with start() as host:
            host.post(persist(1))
            await until(lambda: host.writes)
            closing = asyncio.ensure_future(host.close())
            await turns()
            assert not closing.done()
            await host.end_writes_until(closing.done)
            (host.directory.path / CONSENSUS_STATE).unlink()
            assert host.driver.rewrite_durable_state()
            assert host.directory.consensus_state() == persist(1).durable

    run_scenario(scenario)


def test_write_starts_while_all_shared_threads_are_busy(run_scenario, start):
    async def scenario():
        loop, released = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        loop.run_in_executor(None, released.wait)
        try:
            async with start() as host:
                host.post(persist(1))
                await host.end_write()
        finally:
            released.set()

    run_scenario(scenario)


def test_failing_effect_stops_the_node_before_the_next_effect(run_scenario, start):
    async def scenario():
        async with start() as host:
            host.post(fx.Reply(1), fx.Stopped("broken"), send(2))
            await until(lambda: host.ends)
            await turns()
            assert host.ends == [fx.Stopped("internal error: OSError('broken')", failed=True)]
            assert list(host.unfinished) == [send(2)]

    run_scenario(scenario)


def test_backlog_behind_a_write_pauses_reading_and_loses_no_event(run_scenario, start):
    async def scenario():
        async with start() as host:
            host.post(persist(1))
            await until(lambda: host.writes)
            for number in range(INBOX_EVENTS_MAX + 1):
                host.post(send(number))
            assert host.is_paused
            await host.end_writes_until(lambda: host.handled == host.posted)
            assert not host.is_paused

    run_scenario(scenario)
