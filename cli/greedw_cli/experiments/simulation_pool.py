"""Process pool that runs simulations in parallel."""

import concurrent.futures
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from types import TracebackType
from typing import Self, TypeVar

from greedw_daemon.process.kernels import planner_loops
from greedw_p2p.plan.compiled_loops import LOOPS

ArgumentT = TypeVar("ArgumentT")
ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")

IN_FLIGHT_PER_PROCESS = 4
"""Number of items in flight per process, so that no process waits for work."""


class SimulationPool:
    """A pool of ``jobs`` processes. If ``jobs`` is 1, the calling process does the work.

    Processes are spawned, because forking a multithreaded process can deadlock. They exit with the
    parent, even if the parent is killed.
    """

    def __init__(self, jobs: int) -> None:
        LOOPS.provide = planner_loops
        self._jobs = jobs
        self._executor: concurrent.futures.ProcessPoolExecutor | None = None

    def __enter__(self) -> Self:
        if self._jobs > 1:
            self._executor = concurrent.futures.ProcessPoolExecutor(
                self._jobs,
                mp_context=multiprocessing.get_context("spawn"),
                initializer=_initialize_process,
            )
        return self

    def __exit__(
        self,
        _kind: type[BaseException] | None,
        error: BaseException | None,
        _traceback: TracebackType | None,
    ) -> None:
        if self._executor is None:
            return
        self._executor.shutdown(wait=error is None, cancel_futures=True)
        if error is not None:
            # Abandon the running items. The pool's processes are the only children.
            for process in multiprocessing.active_children():
                process.kill()

    def map(
        self,
        work: Callable[[ArgumentT, ItemT], ResultT],
        argument: ArgumentT,
        items: Iterable[ItemT],
    ) -> Iterator[ResultT]:
        """Yield ``work(argument, item)`` for each item, in order of completion."""
        if self._executor is None:
            for item in items:
                yield work(argument, item)
            return
        pending: set[concurrent.futures.Future[ResultT]] = set()
        for item in items:
            pending.add(self._executor.submit(work, argument, item))
            if len(pending) >= self._jobs * IN_FLIGHT_PER_PROCESS:
                yield from _take_finished(pending)
        while pending:
            yield from _take_finished(pending)


def _take_finished(pending: set[concurrent.futures.Future[ResultT]]) -> list[ResultT]:
    """Wait for at least one future, then remove all finished ones and return their results."""
    done, _ = concurrent.futures.wait(pending, return_when=concurrent.futures.FIRST_COMPLETED)
    pending -= done
    return [future.result() for future in done]


def _initialize_process() -> None:
    """Initialize a pool process: leave signals to the parent, and exit when the parent does."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    LOOPS.provide = planner_loops


def _exit_with_parent() -> None:
    parent = multiprocessing.parent_process()
    assert parent is not None, "a pool process must have a parent process"
    parent.join()
    os._exit(0)
