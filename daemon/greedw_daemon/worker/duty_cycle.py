"""A worker's pause points: keepalive reports, abort checks and duty-cycle sleep.

A worker pauses before each share, and between the steps of a local SGD share, which may take
minutes.
"""

import time
from collections.abc import Callable
from typing import Final

from greedw_daemon.worker.messages import Report, Stage, StageReached
from greedw_p2p.limits import PAUSED_PERCENT

FULL_SPEED_PERCENT = 100
"""CPU limit, in percent, that means no throttling."""


class ShareAbortedError(Exception):
    """The daemon has aborted the share that is being computed."""


class WorkerThrottle:
    """Enforces one worker's CPU throttle, and sends its keepalive reports."""

    def __init__(self, report: Callable[[Report], None], is_aborted: Callable[[], bool]) -> None:
        """Initialize with callbacks that report to the daemon and check for an abort."""
        self.slept_ns = 0
        """Time slept during the current share."""

        self._duty_cycle = DutyCycle()
        self._report = report
        self._is_aborted = is_aborted
        self._allowed_percent = FULL_SPEED_PERCENT
        self._work_start_ns = self._last_report_ns = self._recorded_work_ns = 0

    def sleep(self) -> None:
        """Sleep as long as the duty cycle requires, sending periodic keepalive reports."""
        while sleep_us := self._duty_cycle.required_sleep_us(time.perf_counter_ns() // 1000):
            time.sleep(min(sleep_us, KEEPALIVE_US) / 1e6)
            self._send_keepalive(Stage.READY)

    def begin(self, allowed_percent: int) -> None:
        """Start a share under a CPU limit of ``allowed_percent``."""
        self._allowed_percent = allowed_percent
        self._work_start_ns = self._last_report_ns = time.perf_counter_ns()
        self._recorded_work_ns = self.slept_ns = 0

    def step_done(self) -> None:
        """Check for an abort, send a keepalive, and sleep as needed between two steps.

        Raises:
            ShareAbortedError: the share was aborted.
        """
        if self._is_aborted():
            raise ShareAbortedError
        now_ns = time.perf_counter_ns()
        if now_ns - self._last_report_ns >= 1000 * KEEPALIVE_US:
            self._send_keepalive(Stage.COMPUTING)
        if self._allowed_percent < FULL_SPEED_PERCENT:
            worked_ns = now_ns - self._work_start_ns
            self._recorded_work_ns += worked_ns
            self._duty_cycle.record_work(now_ns // 1000, worked_ns // 1000, self._allowed_percent)
            self.sleep()
            self._work_start_ns = time.perf_counter_ns()
            self.slept_ns += self._work_start_ns - now_ns

    def end(self, worked_ns: int) -> None:
        """End a share. ``worked_ns`` includes the time to apply the previous result."""
        now_us, unrecorded_work_us = (
            time.perf_counter_ns() // 1000,
            (worked_ns - self._recorded_work_ns) // 1000,
        )
        self._duty_cycle.record_work(now_us, unrecorded_work_us, self._allowed_percent)

    def _send_keepalive(self, stage: Stage) -> None:
        self._last_report_ns = time.perf_counter_ns()
        self._report(StageReached(stage))


# A host with a CPU limit of 50 % gets half the share that it could compute, and waits for the other
# nodes for the rest of each round. If it is the only node, or all nodes are throttled equally, no
# node waits. The worker then enforces the limit by sleeping before its next computation.
TOLERATED_DEBT_US: Final = 250_000
"""Required sleep time that may accumulate before the worker sleeps. Rounds vary in length, and no
round should wait for a brief sleep of one host."""

SLEEP_US_MAX: Final = 10_000_000
KEEPALIVE_US: Final = 1_000_000
"""Keepalive interval. It is shorter than the time after which a silent worker counts as stalled."""


class DutyCycle:
    """Tracks how long a throttled worker must sleep to stay within its CPU limit."""

    def __init__(self) -> None:
        self._sleep_debt_us = 0
        self._updated_at_us = 0
        self._is_sleeping = False

    def record_work(self, now_us: int, compute_us: int, percent: int) -> None:
        """Record a computation that has just ended, under a CPU limit of ``percent``.

        ``compute_us`` includes the time to apply the previous round's result.
        """
        self._credit_idle_time(now_us - compute_us)
        allowed = max(percent, PAUSED_PERCENT)
        sleep_debt_us = self._sleep_debt_us + compute_us * (100 - allowed) // allowed
        self._sleep_debt_us, self._updated_at_us = min(sleep_debt_us, SLEEP_US_MAX), now_us

    def required_sleep_us(self, now_us: int) -> int:
        """Return the time to sleep before the next computation."""
        self._credit_idle_time(now_us)
        self._is_sleeping = self._sleep_debt_us > (0 if self._is_sleeping else TOLERATED_DEBT_US)
        return self._sleep_debt_us if self._is_sleeping else 0

    def _credit_idle_time(self, now_us: int) -> None:
        self._sleep_debt_us = max(self._sleep_debt_us - max(now_us - self._updated_at_us, 0), 0)
        self._updated_at_us = max(now_us, self._updated_at_us)
