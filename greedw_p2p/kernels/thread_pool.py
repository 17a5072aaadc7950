"""Thread pool that parallelizes one computation without changing its result.

A computation consists of phases, and a phase of numbered tasks that write disjoint elements.
Threads claim tasks dynamically, so a thread on a busy core runs fewer of them. Compiled kernels and
numpy release the GIL, so tasks run in parallel.

Idle threads sleep. OpenMP threads spin instead, which takes CPU time from other processes.
"""

import os
import threading
from collections.abc import Callable
from itertools import pairwise
from queue import Empty, SimpleQueue
from typing import Final

from greedw_p2p.kernels.arrays import ALIGNED_FLOATS

Task = Callable[[int, int], object]
"""Callable that takes a thread index (to select per-thread scratch memory) and a task index."""

DoneCallback = Callable[[int], object]
"""Callback that takes the index of a completed task."""

Clock = Callable[[], int]
"""Callable that returns a time in nanoseconds for the thread that created it."""

MULTIPLY_ADDS_MIN: Final = 8_000_000
"""Minimum number of fused multiply-adds per thread, about 350 us of work. Waking a thread takes 5
to 20 us on an idle core and much longer on a busy one. With a quarter of this value, steps of
Mnist-2NN became slower on a loaded machine."""

BYTES_MIN: Final = 4 << 20
"""Minimum number of bytes per thread, for memory-bound loops."""


class ThreadPool:
    """Pool of the threads that one computation may use, including the calling thread.

    - ``run`` returns or raises only after all tasks have stopped, so no thread accesses their
      memory afterwards.
    - Only one thread may call ``run``. A nested call, from a task or from a completion callback
      while other threads are working, runs sequentially.
    """

    def __init__(
        self, threads: int = 1, make_wait_clock: Callable[[], Clock] | None = None
    ) -> None:
        """Create a pool of ``threads`` threads, which start on first use.

        Each background thread calls ``make_wait_clock`` once to create a clock of its run-queue
        wait.
        """
        assert threads >= 1
        self.threads: Final = threads
        self.run_queue_ns: Final = [0] * threads
        """Run-queue wait of each thread while it ran tasks. Index 0, the calling thread, stays 0.
        """

        self._make_wait_clock = make_wait_clock or (lambda: lambda: 0)
        self._pid = 0
        self._requests: SimpleQueue[_Phase] = SimpleQueue()
        self._is_busy = False

    def run(
        self,
        count: int,
        task: Task,
        on_done: DoneCallback | None = None,
        threads_max: int | None = None,
    ) -> None:
        """Run the tasks 0 to ``count`` - 1 in any order; an exception cancels the remaining ones.

        The calling thread invokes ``on_done`` for each completed task, in index order, and may do
        so while later tasks are still running. At most ``threads_max`` threads take part.
        """
        threads = min(count, self.threads, threads_max or count)
        if threads <= 1 or self._is_busy:
            for number in range(count):
                task(0, number)
                if on_done is not None:
                    on_done(number)
            return
        if self._pid != os.getpid():  # a forked process does not inherit the threads
            self._start()
        phase, requested = _Phase(count, task, on_done), threads - 1
        for _ in range(requested):
            self._requests.put(phase)
        self._is_busy = True
        phase.run_in_caller()
        phase.wait_for(requested - self._cancel_requests())
        self._is_busy = False
        phase.finish()

    def _cancel_requests(self) -> int:
        """Remove the requests that no thread has picked up, and return their number."""
        canceled_count = 0
        while True:
            try:
                self._requests.get_nowait()
            except Empty:
                return canceled_count
            canceled_count += 1

    def _start(self) -> None:
        self._pid, self._requests = os.getpid(), SimpleQueue()
        for thread_index in range(1, self.threads):
            arguments = thread_index, self._requests, self._make_wait_clock, self.run_queue_ns
            threading.Thread(
                target=_serve, args=arguments, name=f"pool-{thread_index}", daemon=True
            ).start()


class _Phase:
    """One set of tasks that run in parallel."""

    def __init__(self, count: int, task: Task, on_done: DoneCallback | None) -> None:
        self._task = task
        self._on_done = on_done
        self._remaining = iter(range(count))  # next() is atomic under the GIL
        self._done = [False] * count
        self._next_to_report = 0
        self._outcomes: SimpleQueue[BaseException | None] = SimpleQueue()
        self._error: BaseException | None = None

    def run_in_background(self, thread_index: int, clock: Clock, run_queue_ns: list[int]) -> None:
        """Run tasks on a background thread until none is left."""
        error: BaseException | None = None
        before_ns = clock()
        try:
            for number in self._remaining:
                self._task(thread_index, number)
                self._done[number] = True
        except BaseException as raised:  # noqa: BLE001 - re-raised after all threads have stopped
            error = raised
            self._skip_remaining()
        run_queue_ns[thread_index] += clock() - before_ns
        self._outcomes.put(error)

    def run_in_caller(self) -> None:
        """Run tasks on the calling thread, and report completed ones."""
        try:
            for number in self._remaining:
                self._task(0, number)
                self._done[number] = True
                # Report at most one task, because callbacks that run after the phase can use the
                # whole pool.
                if self._done[self._next_to_report]:
                    self._report_next()
        except BaseException as raised:  # noqa: BLE001 - as above
            self._error = raised
            self._skip_remaining()

    def wait_for(self, thread_count: int) -> None:
        """Wait until ``thread_count`` background threads have finished this phase."""
        while thread_count:
            try:
                error = self._outcomes.get()
            except KeyboardInterrupt as interrupt:  # keep waiting: the threads still write
                self._error = interrupt
                continue
            thread_count -= 1
            self._error = self._error or error

    def finish(self) -> None:
        """Raise the recorded exception, if any; otherwise report the remaining completions."""
        if self._error is not None:
            raise self._error
        while self._next_to_report < len(self._done):
            self._report_next()

    def _report_next(self) -> None:
        """Invoke the completion callback for the next task in index order."""
        self._next_to_report += 1
        if self._on_done is not None:
            self._on_done(self._next_to_report - 1)

    def _skip_remaining(self) -> None:
        for _ in self._remaining:
            pass


def _serve(
    thread_index: int,
    requests: "SimpleQueue[_Phase]",
    make_wait_clock: Callable[[], Clock],
    run_queue_ns: list[int],
) -> None:
    clock = make_wait_clock()
    while True:
        requests.get().run_in_background(thread_index, clock, run_queue_ns)


class _ProcessDefaults:
    """Holder of this process's default thread pool."""

    def __init__(self) -> None:
        self.thread_pool = ThreadPool()


PROCESS_DEFAULTS: Final = _ProcessDefaults()
"""Default thread pool, which models, optimizers and jobs read when they are constructed. It has one
thread unless it is replaced."""


def split_range(count: int, parts: int, unit: int = 1) -> list[slice]:
    """Split a range into at most ``parts`` nearly equal slices, at multiples of ``unit``."""
    units = -(-count // unit)
    parts = max(min(parts, units), 1)
    ends = [min(count, unit * (units * part // parts)) for part in range(parts + 1)]
    return [slice(first, stop) for first, stop in pairwise(ends)]


def split_guided(count: int, threads: int, longest: int, shortest: int = 1) -> list[slice]:
    """Split a range into tasks of decreasing length, so that threads finish together.

    Source: C. D. Polychronopoulos, D. J. Kuck, "Guided Self-Scheduling", IEEE ToC 36 (1987).
    """
    ends = [0]
    while (left := count - ends[-1]) > 0:
        length = longest if threads == 1 else max(left // (2 * threads), shortest)
        ends.append(ends[-1] + min(length, longest, left))
    return [slice(first, stop) for first, stop in pairwise(ends)]


def split_elements(pool: ThreadPool, elements: int, element_bytes: int) -> list[slice]:
    """Split a vector at cache lines, one slice per thread, if the slices are large enough."""
    parts = min(pool.threads, elements * element_bytes // BYTES_MIN)
    return split_range(elements, parts, ALIGNED_FLOATS)


def useful_threads(pool: ThreadPool, multiply_adds: int) -> int:
    """Return the number of threads, at least 1, that are worthwhile for this much work."""
    return max(min(pool.threads, multiply_adds // MULTIPLY_ADDS_MIN), 1)
