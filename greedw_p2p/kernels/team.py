"""Several threads that carry out one computation: each writes other elements, so nothing changes.

A computation is cut into phases, and a phase into numbered tasks. Who carries out which is left to
chance: a thread whose core is busy with something else just takes fewer. Compiled kernels and numpy
let go of the interpreter, and so tasks run at the same time.

Threads sleep while there is nothing to do: those of OpenMP spin, which takes cores from others.
"""

import os
import threading
from collections.abc import Callable
from itertools import pairwise
from queue import Empty, SimpleQueue
from typing import Final

from greedw_p2p.kernels.arrays import ALIGNED_FLOATS

Task = Callable[[int, int], object]
"""Takes the number of the thread, which may have memory of its own, and that of the task."""

Told = Callable[[int], object]
"""Takes the number of a task that is done."""

Clock = Callable[[], int]
"""Returns nanoseconds of the thread that has made it."""

PRODUCTS_MIN: Final = 8_000_000
"""Fused operations that are worth a thread: some 350 us. To wake one takes 5 to 20 where its core
is idle, and much longer where it is not: with a quarter of this, steps of Mnist-2NN became slower
beside other work."""

BYTES_MIN: Final = 4 << 20
"""The same of loops that only go through memory."""


class Team:
    """The threads that one computation may use, the caller's among them: rules.

    - ``each`` returns, or raises, when no task runs any more: memory is nobody's then.
    - One thread calls it. What it does within a task, or told of one, it does alone.
    """

    def __init__(self, threads: int = 1, waits: Callable[[], Clock] | None = None) -> None:
        """Take so many; they start when they are needed first.

        Each of the others calls ``waits`` once: that makes a clock of how long it was kept from a
        core.
        """
        assert threads >= 1
        self.threads: Final = threads
        self.waited_ns: Final = [0] * threads
        """How long each was while it had tasks. That of the caller's thread is not counted."""

        self._waits = waits or (lambda: lambda: 0)
        self._process = 0
        self._orders: SimpleQueue[_Phase] = SimpleQueue()
        self._is_busy = False

    def each(
        self, count: int, task: Task, told: Told | None = None, most: int | None = None
    ) -> None:
        """Carry out the tasks 0 to ``count`` - 1 in any order; what one raises ends all.

        ``told`` is called with each that is done, in order, by the caller's own thread: with the
        first ones while others go on. No more than ``most`` threads take part.
        """
        threads = min(count, self.threads, most or count)
        if threads <= 1 or self._is_busy:
            for number in range(count):
                task(0, number)
                if told is not None:
                    told(number)
            return
        if self._process != os.getpid():  # a copy of a process has none of its other threads
            self._start()
        phase, wanted = _Phase(count, task, told), threads - 1
        for _ in range(wanted):
            self._orders.put(phase)
        self._is_busy = True
        phase.lead()
        phase.wait_for(wanted - self._taken_back())
        self._is_busy = False
        phase.end()

    def _taken_back(self) -> int:
        """Return for how many orders no thread has had the time: there is nothing left to do."""
        taken = 0
        while True:
            try:
                self._orders.get_nowait()
            except Empty:
                return taken
            taken += 1

    def _start(self) -> None:
        self._process, self._orders = os.getpid(), SimpleQueue()
        for who in range(1, self.threads):
            arguments = who, self._orders, self._waits, self.waited_ns
            threading.Thread(target=_serve, args=arguments, name=f"team-{who}", daemon=True).start()


class _Phase:
    """Tasks that are carried out together."""

    def __init__(self, count: int, task: Task, told: Told | None) -> None:
        self._task = task
        self._told = told
        self._left = iter(range(count))  # taking the next one is a single step of the interpreter
        self._done = [False] * count
        self._next_told = 0
        self._ended: SimpleQueue[BaseException | None] = SimpleQueue()
        self._error: BaseException | None = None

    def help(self, who: int, clock: Clock, waited_ns: list[int]) -> None:
        """Take tasks until none is left, as one of the others."""
        error: BaseException | None = None
        before_ns = clock()
        try:
            for number in self._left:
                self._task(who, number)
                self._done[number] = True
        except BaseException as raised:  # noqa: BLE001 - the caller raises it, when all have ended
            error = raised
            self._leave_the_rest()
        waited_ns[who] += clock() - before_ns
        self._ended.put(error)

    def lead(self) -> None:
        """Do so as the caller, and tell what is done."""
        try:
            for number in self._left:
                self._task(0, number)
                self._done[number] = True
                # Not all that are done: without others at work, the caller has the whole team.
                if self._done[self._next_told]:
                    self._tell()
        except BaseException as raised:  # noqa: BLE001 - as above
            self._error = raised
            self._leave_the_rest()

    def wait_for(self, others: int) -> None:
        """Wait until so many others have ended."""
        while others:
            try:
                error = self._ended.get()
            except KeyboardInterrupt as interrupt:  # they still write
                self._error = interrupt
                continue
            others -= 1
            self._error = self._error or error

    def end(self) -> None:
        """Raise what was raised, or tell the rest."""
        if self._error is not None:
            raise self._error
        while self._next_told < len(self._done):
            self._tell()

    def _tell(self) -> None:
        """Tell of the next one."""
        self._next_told += 1
        if self._told is not None:
            self._told(self._next_told - 1)

    def _leave_the_rest(self) -> None:
        for _ in self._left:
            pass


def _serve(
    who: int, orders: "SimpleQueue[_Phase]", waits: Callable[[], Clock], waited_ns: list[int]
) -> None:
    clock = waits()
    while True:
        orders.get().help(who, clock, waited_ns)


class _Here:
    """What the computations of this process use."""

    def __init__(self) -> None:
        self.team = Team()


HERE: Final = _Here()
"""Models, optimizers and jobs take its team when they are made. One thread, until told otherwise.
"""


def cut(count: int, parts: int, unit: int = 1) -> list[slice]:
    """Cut a range into slices of equal length, so many at most, each of whole units."""
    units = -(-count // unit)
    parts = max(min(parts, units), 1)
    ends = [min(count, unit * (units * part // parts)) for part in range(parts + 1)]
    return [slice(first, stop) for first, stop in pairwise(ends)]


def cut_tapering(count: int, threads: int, longest: int, shortest: int = 1) -> list[slice]:
    """Cut a range into tasks that become shorter towards its end, so that threads end together.

    Source: C. D. Polychronopoulos, D. J. Kuck, "Guided Self-Scheduling", IEEE ToC 36 (1987).
    """
    ends = [0]
    while (left := count - ends[-1]) > 0:
        length = longest if threads == 1 else max(left // (2 * threads), shortest)
        ends.append(ends[-1] + min(length, longest, left))
    return [slice(first, stop) for first, stop in pairwise(ends)]


def cut_elements(team: Team, elements: int, element_bytes: int) -> list[slice]:
    """Cut a vector into a slice for each thread that has enough to do, at cache lines."""
    parts = min(team.threads, elements * element_bytes // BYTES_MIN)
    return cut(elements, parts, ALIGNED_FLOATS)


def worth(team: Team, products: int) -> int:
    """Return how many threads are worth waking for so many fused operations: 1 or more."""
    return max(min(team.threads, products // PRODUCTS_MIN), 1)
