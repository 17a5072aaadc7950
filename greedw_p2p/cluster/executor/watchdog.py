"""The worker watchdog, which distinguishes slow, stalled and hung workers.

Peers wait for a slow worker and continue without a stalled one. A hung worker is killed.

Time is counted in the daemon's ticks, each capped at ``TICK_US_MAX`` (1 s). If the daemon was
suspended, so was its worker, and that time must not count against the worker.
"""

from collections import deque
from typing import Final

from greedw_p2p.cluster.executor.requests import Apply, Compute, Request, SaveSnapshot

HANG_TIMEOUT_US_MIN: Final = 30_000_000
"""Minimum silence in microseconds before a worker counts as hung. It allows for kernel compilation
and swapping."""

TIMEOUT_FACTOR: Final = 8
"""Multiple of a request's typical duration after which a worker counts as stalled or hung. It
allows for slowdowns on a busy host."""

STALL_TIMEOUT_US_MIN: Final = 2_000_000
"""Minimum silence in microseconds before a worker counts as stalled and peers stop waiting for it.
It equals the failure detector's timeout for a machine."""

FIRST_TIMEOUT_US: Final = 600_000_000
"""Timeout in microseconds until a worker has finished its first computation, whose duration is
unknown."""

COMPILATION_US_MAX: Final = FIRST_TIMEOUT_US
"""Time in microseconds that a series of compilations adds to the timeouts. Peers wait for it,
because they would have to compile the same shapes."""

TICK_US_MAX: Final = 1_000_000
"""Maximum time that one tick adds to the worker's silence, in microseconds, so that a suspended
daemon does not cause a timeout."""

EWMA_WEIGHT: Final = 0.3
"""Weight of the latest computation in the EWMA of the time per sample, and of the latest ``Apply``
in the EWMA of its duration."""

SNAPSHOT_TIMEOUT_US: Final = TIMEOUT_FACTOR * TICK_US_MAX
"""Minimum timeout in microseconds while a worker saves or loads a snapshot. The worker reports its
progress about once a second."""


class WorkerWatchdog:
    """A timer that measures how long a worker has been silent while requests are outstanding."""

    def __init__(self) -> None:
        self.progress = 0
        """A counter that grows with each message from the worker. It also grows with each tick
        while a request is outstanding and the worker is not stalled."""

        self.silent_us = 0
        """The time since the worker's last message, counted only while a request is outstanding."""

        self._longest_silence_us = 0
        self._reports_progress = False
        """Whether the worker reports progress during the current request. If so, the timeouts are
        based on ``_longest_silence_us``, the longest gap between messages since the last reply."""

        self._outstanding_units: deque[int] = deque()
        self._outstanding_kinds: deque[type[Request]] = deque()
        self._is_loading = self._is_compiling = False
        self._apply_us: float | None = None
        """The usual silence during an ``Apply``; None until one has finished. An optimizer step of
        a large model can take much longer than a small share."""

        self._unit_us = 0.0
        self._calibration_units = self._calibration_us = 0
        self._newest_units = self._extra_units = 0
        self._awaits_first_computation = True
        """Whether the current worker process has not finished a computation yet."""

    @property
    def hang_timeout_us(self) -> int:
        """The silence permitted for the current request before the worker is killed."""
        is_first = (
            self._awaits_first_computation
            and bool(self._outstanding_units and self._outstanding_units[0])
            and not self._reports_progress
        )
        is_first |= self._apply_us is None and self._current_kind is Apply
        return self._timeout_us(FIRST_TIMEOUT_US if is_first else HANG_TIMEOUT_US_MIN)

    @property
    def is_stalled(self) -> bool:
        """Whether the worker has been silent for much longer than its request usually takes."""
        return bool(self._outstanding_units) and self.silent_us > self._timeout_us(
            STALL_TIMEOUT_US_MIN
        )

    def calibrate(self, units: int, round_us: int) -> None:
        """Record the round time measured at job load, which is the first time estimate.

        The timeouts use this estimate until a computation has finished. In single-node mode that
        can take long: the solo trainer replies only at the end of its first segment, and the other
        members may never compute.
        """
        self._calibration_units, self._calibration_us = units, round_us

    def on_request(self, units: int, kind: type[Request] = Compute) -> None:
        """Record a request of ``units`` samples that expects a reply.

        With 0 samples, the request gets at least the timeouts of the latest computation.
        """
        if not self._outstanding_units:
            self.silent_us = 0
        self._outstanding_units.append(units)
        self._outstanding_kinds.append(kind)

    def on_reply(self, compute_us: int = 0) -> None:
        """Record the reply to the oldest request, and update the EWMA of the time per sample."""
        if self._outstanding_kinds.popleft() is Apply:
            usual_us = self._longest_silence_us if self._apply_us is None else self._apply_us
            self._apply_us = usual_us + EWMA_WEIGHT * (self._longest_silence_us - usual_us)
        self._longest_silence_us, self._reports_progress = 0, False
        units = self._outstanding_units.popleft()
        if units and compute_us:
            unit_us = compute_us / units
            usual_unit_us = self._unit_us or unit_us
            self._unit_us = usual_unit_us + EWMA_WEIGHT * (unit_us - usual_unit_us)
            self._newest_units = units
            self._awaits_first_computation = False

    def reset(self) -> None:
        """Reset the timer for a replacement worker, but keep the time estimates.

        The first computation of the new worker gets ``FIRST_TIMEOUT_US`` as its hang timeout. Its
        stall timeout is still based on the estimates, so that a program that hangs on every start
        does not block the peers for that long each time. Without an estimate, the stall timeout is
        ``FIRST_TIMEOUT_US`` too.
        """
        self.silent_us = self._longest_silence_us = self._extra_units = 0
        self._reports_progress = self._is_loading = self._is_compiling = False
        self._outstanding_units.clear()
        self._outstanding_kinds.clear()
        self._awaits_first_computation = True

    def on_message(
        self, *, reports_progress: bool = False, is_loading: bool = False, extra_units: int = 0
    ) -> None:
        """Record a message from the worker.

        ``reports_progress`` means that the worker sends periodic reports until its next reply.
        ``extra_units`` is the number of samples that it computes before its next message, in
        addition to the requested ones. ``is_loading`` means that it is reading or writing a
        snapshot.
        """
        self._extra_units, self._is_loading = extra_units, is_loading
        if not self._is_compiling:
            self._longest_silence_us = max(self._longest_silence_us, self.silent_us)
        self._is_compiling = False
        self._reports_progress |= reports_progress
        self.silent_us = 0
        self.progress += 1

    def on_compilation(self) -> None:
        """Extend the timeouts until the next message, because the worker has begun to compile.

        This does not end the silence, so a worker that compiles forever is still killed.
        """
        self._is_compiling = True

    def tick(self, elapsed_us: int) -> bool:
        """Advance the timer and return whether the worker is hung."""
        if not self._outstanding_units:
            return False
        self.silent_us += min(elapsed_us, TICK_US_MAX)
        if not self.is_stalled:
            self.progress += 1
        return self.silent_us > self.hang_timeout_us

    @property
    def _current_kind(self) -> type[Request] | None:
        return self._outstanding_kinds[0] if self._outstanding_kinds else None

    def _timeout_us(self, min_us: int) -> int:
        compilation_us = COMPILATION_US_MAX if self._is_compiling else 0
        return self._request_timeout_us(min_us) + compilation_us

    def _request_timeout_us(self, min_us: int) -> int:
        if self._is_loading or self._current_kind is SaveSnapshot:
            min_us = max(min_us, SNAPSHOT_TIMEOUT_US)
        if self._current_kind is Apply:
            # The round that was measured at job load includes an optimizer step.
            apply_us = self._calibration_us if self._apply_us is None else self._apply_us
            min_us = max(min_us, int(TIMEOUT_FACTOR * apply_us))
        if self._reports_progress:  # independent of the request's total duration
            return max(min_us, TIMEOUT_FACTOR * (self._longest_silence_us + TICK_US_MAX))
        units = (self._outstanding_units[0] if self._outstanding_units else 0) or self._newest_units
        units += self._extra_units
        if self._calibration_us and not self._unit_us:
            usual_us = (
                self._calibration_us
                * max(units, self._calibration_units)
                // self._calibration_units
            )
            return max(min_us, HANG_TIMEOUT_US_MIN, TIMEOUT_FACTOR * usual_us)
        if units and not self._unit_us:
            return FIRST_TIMEOUT_US
        return max(min_us, int(TIMEOUT_FACTOR * units * self._unit_us))
