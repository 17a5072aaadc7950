"""Unexpected exceptions are reported once and do not stop the rest of the daemon."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from greedw_daemon.data_plane.sampler import SAMPLE_INTERVAL_S, TrafficSampler
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.monitoring.lazy_endpoint import Metrics
from greedw_daemon.process.tick_loop import TickLoop
from greedw_daemon.system import log_setup
from greedw_daemon.system.failures import (
    KINDS_MAX,
    WARNING_LIFETIME_S,
    FailureTracker,
    run_isolated,
)
from greedw_daemon.system.notify import Notifier
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.system.throttle import CpuThrottle

WAIT_S = 30.0


def run(test: Callable[[FailureTracker], Coroutine[Any, Any, None]]) -> FailureTracker:
    """Run a test in an event loop whose failures are tracked, as in a daemon."""
    failures = FailureTracker()

    async def tracked() -> None:
        asyncio.get_running_loop().set_exception_handler(failures.handle)
        await asyncio.wait_for(test(failures), WAIT_S)

    uvloop.run(tracked())
    return failures


class BrokenThrottleSettings:
    """Throttle settings that raise when read, and set an event on the third read."""

    share, share_hours = 100, None

    def __init__(self):
        self.calls = 0
        self.thrice = asyncio.Event()

    @property
    def pause_load(self) -> int | None:
        self.calls += 1
        if self.calls == 3:
            self.thrice.set()
        raise RuntimeError("no such setting")


def test_tick_loop_continues_after_a_step_raises_and_logs_the_error_once(
    capsys: pytest.CaptureFixture[str],
):
    log_setup.configure(node="a", log_format="text", level="info")
    periodic_runs = []

    async def test(_: FailureTracker):
        broken = BrokenThrottleSettings()
        metrics = Metrics(EventFeed())
        parts = {"failing": lambda: 1 // 0, "working": lambda: periodic_runs.append(1)}
        tick_loop = TickLoop(lambda: None, CpuThrottle(broken), Notifier({}), metrics, parts)
        tick_loop.start()
        await broken.thrice.wait()
        tick_loop.close()

    warnings = run(test).health_warnings()
    assert periodic_runs == [1]
    assert [warning.subject for warning in warnings] == ["internal"] * 2
    assert "checking the load: RuntimeError('no such setting') (3 times)" in warnings[0].text
    assert "failing: ZeroDivisionError" in warnings[1].text
    log = capsys.readouterr().err
    assert log.count('event="internal error"') == 2
    assert log.count("Traceback") == 2


def test_sampling_continues_after_a_failed_sample():
    calls = 0
    again = asyncio.Event()

    def flows() -> list[Any]:
        nonlocal calls
        calls += 1
        if calls == 3:
            again.set()
        raise RuntimeError("a connection has no socket")

    async def test(_: FailureTracker):
        sampler = TrafficSampler(flows, lambda _: None)
        sampler.start()
        await again.wait()
        sampler.finish()
        sampler.close()
        await asyncio.sleep(2 * SAMPLE_INTERVAL_S)

    (warning,) = run(test).health_warnings()
    assert "sampling traffic" in warning.text
    assert calls == 3


def test_task_and_callback_errors_warn_but_future_errors_are_only_logged():
    async def fail() -> None:
        raise ValueError("of a task")

    async def test(_: FailureTracker):
        loop = asyncio.get_running_loop()
        tasks = TaskSet()
        await asyncio.wait((tasks.start(fail(), "count beans"),))
        loop.call_soon(lambda: {}[1])
        unretrieved = loop.create_future()
        unretrieved.set_exception(OSError("of a connection"))
        del unretrieved
        await asyncio.sleep(0)
        await asyncio.sleep(0)

    first, second = run(test).health_warnings()
    assert "task 'count beans': ValueError('of a task')" in first.text
    assert "KeyError" in second.text


def test_health_warnings_are_bounded_and_expire():
    now_s = 0.0
    failures = FailureTracker(lambda: now_s)
    for number in range(2 * KINDS_MAX):
        exec_error = type(f"Error{number}", (Exception,), {})()
        failures.record("trying", exec_error)
    assert len(failures.health_warnings()) == KINDS_MAX
    now_s = WARNING_LIFETIME_S + 1
    assert failures.health_warnings() == ()


def test_run_isolated_catches_errors_but_propagates_cancellation():
    async def test(_: FailureTracker):
        def cancelled() -> None:
            raise asyncio.CancelledError

        run_isolated("trying", lambda: 1 // 0)
        with pytest.raises(asyncio.CancelledError):
            run_isolated("trying", cancelled)

    assert len(run(test).health_warnings()) == 1
