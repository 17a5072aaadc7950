"""An event loop whose timers do not depend on the host's load."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

ResultT = TypeVar("ResultT")


class _Selector(selectors.DefaultSelector):
    now_s = 1000.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not (events := super().select(timeout)):
            self.now_s += timeout or 0.0
        return events


class IdleClockLoop(asyncio.SelectorEventLoop):
    """A loop whose clock advances only when it has waited for a timer without any I/O event.

    Computation and waits for a core take no time. All parties of a test must run in this loop.
    """

    def __init__(self) -> None:
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s

    def stall(self, seconds: float) -> None:
        """Advance the clock without running timers, as if the process were descheduled."""
        self._clock.now_s += seconds


def run_on_idle_clock(main: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Like ``asyncio.run``, in an ``IdleClockLoop``."""
    with asyncio.Runner(loop_factory=IdleClockLoop) as runner:
        return runner.run(main)


def loop_time_ns() -> int:
    """Return the running loop's time, as a replacement for ``time.monotonic_ns``."""
    return round(asyncio.get_running_loop().time() * 1e9)
