"""Measurement of run-queue wait: the time that a runnable thread waits for a core.

Run-queue wait says nothing about compute speed. For a short computation it may be zero, or four
times the computation's duration.
"""

import os
import time
import weakref
from collections.abc import Sequence
from contextlib import suppress

from greedw_daemon.system.measurements import is_clock_fixed, work_ns
from greedw_daemon.system.proc_files import schedstat_path


class RunQueueWait:
    """Run-queue wait of the thread that creates this object.

    With a thread pool, the value is the mean wait of all threads during their work, because the
    other threads take over the work of a thread that waits.
    """

    def __init__(self, pool_waits_ns: Sequence[int] = (0,), *, is_counted: bool = True) -> None:
        """Start counting. If ``is_counted`` is false, the wait is always 0.

        A lab disables counting: it extends each computation to a slower machine's duration, which
        already includes the run-queue wait. ``pool_waits_ns`` holds each pool thread's total wait,
        with 0 for this thread.
        """
        self._pool_waits_ns = pool_waits_ns
        self._schedstat = -1
        self._total_at_begin_ns = 0
        if is_counted:
            with suppress(OSError):
                self._schedstat = os.open(schedstat_path(), os.O_RDONLY | os.O_CLOEXEC)
                # Exit handlers still read the wait.
                weakref.finalize(self, os.close, self._schedstat).atexit = False

    def begin(self) -> int:
        """Mark the start of some work, and return the time from ``work_ns``."""
        # The thread may be preempted between the two reads. Reading the clock first at the start
        # and last at the end ensures that the measured wait lies within the elapsed time.
        started_ns = work_ns()
        self._total_at_begin_ns = self.total_ns()
        return started_ns

    def worked_ns(self, started_ns: int) -> int:
        """Return the time since ``started_ns``, excluding the run-queue wait."""
        run_queue_ns = self.wait_since_begin_ns()
        return work_ns() - started_ns - run_queue_ns

    def wait_since_begin_ns(self) -> int:
        """Return the run-queue wait since the last ``begin``."""
        return self.total_ns() - self._total_at_begin_ns

    def total_ns(self) -> int:
        """Return the thread's total run-queue wait, or 0 if the kernel does not report it."""
        if self._schedstat < 0:
            return 0
        if is_clock_fixed():
            return self._total_at_begin_ns
        # Reusing the open file takes 1 µs per read, compared with 2 ms for a round.
        _, run_queue_ns, _ = os.pread(self._schedstat, 100, 0).split()
        return (int(run_queue_ns) + sum(self._pool_waits_ns)) // len(self._pool_waits_ns)


class ProgramRunQueueWait(RunQueueWait):
    """Omits the wait in each interval in which the thread has slept longer than it has computed.

    Such a program waits for a device or its loaders, which keep working while it lacks a core.
    """

    def __init__(self, pool_waits_ns: Sequence[int] = (0,)) -> None:
        super().__init__(pool_waits_ns)
        self._counted_ns, self._last = 0, self._clocks()
        self.earlier_ns = self._last[2]
        """The thread's wait before this object, which ``total_ns`` omits."""

    def total_ns(self) -> int:
        """Return the total wait that has delayed the program. Each call ends an interval."""
        before, self._last = self._last, self._clocks()
        elapsed_ns, cpu_ns, wait_ns = (a - b for a, b in zip(self._last, before, strict=True))
        if elapsed_ns - cpu_ns - wait_ns <= cpu_ns:
            self._counted_ns += wait_ns
        return self._counted_ns

    @property
    def omitted_ns(self) -> int:
        """The wait that the calls of ``total_ns`` have omitted."""
        return self._last[2] - self.earlier_ns - self._counted_ns

    def _clocks(self) -> tuple[int, int, int]:
        return time.perf_counter_ns(), time.thread_time_ns(), super().total_ns()
