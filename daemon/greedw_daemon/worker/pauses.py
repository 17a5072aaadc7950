"""A worker's pause points: keepalive reports, abort checks and duty-cycle sleep.

A worker pauses before each share, and between the steps of a local SGD share (``WalkingJob``),
which may take minutes.
"""

import time
from collections.abc import Callable
from typing import Final

from greedw_daemon.worker.messages import Report, Stage, StageReached

WHOLE_SPEED = 100
"""CPU limit, in percent, that means no throttling."""


class GivenUpError(Exception):
    """The daemon has aborted the share that is being computed."""


class Pauses:
    """Enforces one worker's CPU throttle, and sends its keepalive reports."""

    def __init__(self, report: Callable[[Report], None], is_given_up: Callable[[], bool]) -> None:
        """Initialize with callbacks that report to the daemon and check for an abort."""
        self.rested_ns = 0
        """Time slept during the current share."""

        self._rests = Rests()
        self._report = report
        self._is_given_up = is_given_up
        self._allowed_percent = WHOLE_SPEED
        self._worked_since_ns = self._spoke_ns = self._counted_ns = 0

    def rest(self) -> None:
        """Sleep as long as the duty cycle requires, sending periodic keepalive reports."""
        while rest_us := self._rests.due_us(time.perf_counter_ns() // 1000):
            time.sleep(min(rest_us, SIGN_OF_LIFE_US) / 1e6)
            self._speak(Stage.READY)

    def begin(self, allowed_percent: int) -> None:
        """Start a share under a CPU limit of ``allowed_percent``."""
        self._allowed_percent = allowed_percent
        self._worked_since_ns = self._spoke_ns = time.perf_counter_ns()
        self._counted_ns = self.rested_ns = 0

    def step_done(self) -> None:
        """Check for an abort, send a keepalive, and sleep as needed between two steps.

        Raises:
            GivenUpError: the share was aborted.
        """
        if self._is_given_up():
            raise GivenUpError
        now_ns = time.perf_counter_ns()
        if now_ns - self._spoke_ns >= 1000 * SIGN_OF_LIFE_US:
            self._speak(Stage.COMPUTING)
        if self._allowed_percent < WHOLE_SPEED:
            worked_ns = now_ns - self._worked_since_ns
            self._counted_ns += worked_ns
            self._rests.computed(now_ns // 1000, worked_ns // 1000, self._allowed_percent)
            self.rest()
            self._worked_since_ns = time.perf_counter_ns()
            self.rested_ns += self._worked_since_ns - now_ns

    def end(self, worked_ns: int) -> None:
        """End a share. ``worked_ns`` includes the time to apply the previous result."""
        now_us, rest_us = time.perf_counter_ns() // 1000, (worked_ns - self._counted_ns) // 1000
        self._rests.computed(now_us, rest_us, self._allowed_percent)

    def _speak(self, stage: Stage) -> None:
        self._spoke_ns = time.perf_counter_ns()
        self._report(StageReached(stage))


# A host with a CPU limit of 50 % gets half the share that it could compute, and waits for the
# others for the rest of each round. If it is the only node, or all nodes are throttled equally, no
# node waits. The worker then sleeps before its next computation.
PAUSED_PERCENT: Final = 5
"""Duty cycle if all hosts are paused. Rounds must continue, because only rounds inform the others
that a host is available again."""

TOLERATED_US: Final = 250_000
"""Sleep debt that may be repaid later. Rounds vary in length, and none should wait for a brief
sleep of one host."""

REST_US_MAX: Final = 10_000_000
SIGN_OF_LIFE_US: Final = 1_000_000
"""Keepalive interval. A worker that is silent for longer counts as stalled."""


class Rests:
    """Tracks the sleep time that a throttled host owes for its computations."""

    def __init__(self) -> None:
        self._owed_us = 0
        self._counted_us = 0
        self._is_due = False

    def computed(self, now_us: int, compute_us: int, percent: int) -> None:
        """Record a computation that has just ended, under a CPU limit of ``percent``.

        ``compute_us`` includes the time to apply the previous round's result.
        """
        self._idle_until(now_us - compute_us)
        allowed = max(percent, PAUSED_PERCENT)
        owed_us = self._owed_us + compute_us * (100 - allowed) // allowed
        self._owed_us, self._counted_us = min(owed_us, REST_US_MAX), now_us

    def due_us(self, now_us: int) -> int:
        """Return the time to sleep before the next computation."""
        self._idle_until(now_us)
        self._is_due = self._owed_us > (0 if self._is_due else TOLERATED_US)
        return self._owed_us if self._is_due else 0

    def _idle_until(self, now_us: int) -> None:
        self._owed_us = max(self._owed_us - max(now_us - self._counted_us, 0), 0)
        self._counted_us = max(now_us, self._counted_us)
