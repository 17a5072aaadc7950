"""The daemon's tick loop: runs per-tick tasks and less frequent periodic tasks.

The next tick is scheduled before any work is done, and each task runs even if another one fails.
Otherwise an exception would end the loop, leaving a daemon that looks healthy but does nothing.
"""

import asyncio
import gc
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from greedw_daemon.monitoring.lazy_endpoint import Metrics
from greedw_daemon.system.clock import boot_time_s
from greedw_daemon.system.failures import run_isolated
from greedw_daemon.system.notify import Notifier, status_line
from greedw_daemon.system.throttle import CpuThrottle
from greedw_p2p.limits import TICK_US

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime


PERIODIC_TICKS: Final = 8
STALLED_BACKLOG: Final = 1024
"""Event backlog at which the node counts as stalled and the service manager's watchdog is not fed.
"""

_COLLECTION_INTERVAL_S: Final = 60.0
_COLLECTION_FACTOR: Final = 10_000
"""Collections take at most a ten-thousandth of the time, because they block the event loop."""


class GarbageCollector:
    """Frees closed TLS connections, whose reference cycles hold about 0.5 MB each.

    Python starts a full collection only after the number of objects has grown, which is rare here.
    """

    def __init__(self, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s: Final = clock_s
        self._due_s = clock_s() + _COLLECTION_INTERVAL_S

    def collect_if_due(self) -> None:
        """Run a full collection if its interval has passed."""
        if self._clock_s() < self._due_s:
            return
        started_s = time.thread_time()
        gc.collect()
        affordable_s = _COLLECTION_FACTOR * (time.thread_time() - started_s)
        self._due_s = self._clock_s() + max(_COLLECTION_INTERVAL_S, affordable_s)


class TickLoop:
    """Runs the tick loop from ``start`` until ``close``."""

    def __init__(
        self,
        runtime: "Callable[[], NodeRuntime | None]",
        throttle: CpuThrottle,
        notifier: Notifier,
        metrics: Metrics,
        periodic_tasks: Mapping[str, Callable[[], None]],
    ) -> None:
        """Set up the tasks. ``runtime`` returns the running node, or None if there is none.

        ``periodic_tasks`` maps human-readable names to tasks that run every ``PERIODIC_TICKS``
        ticks.
        """
        self._runtime = runtime
        self._notifier = notifier
        self._metrics = metrics
        self._tick_tasks: dict[str, Callable[[], None]] = {
            "checking the load": throttle.tick,
            "notifying the service manager": self._feed_watchdog,
        }
        self._periodic_tasks = {
            "reporting the node's status": self._publish_status,
            "collecting garbage": GarbageCollector().collect_if_due,
            **periodic_tasks,
        }
        self._ticks = 0
        self._scheduler: TickScheduler | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Run the first tick immediately and schedule the following ones."""
        self._scheduler = TickScheduler(asyncio.get_running_loop().time(), boot_time_s())
        self._tick()

    def close(self) -> None:
        """Stop the tick loop."""
        if self._timer is not None:
            self._timer.cancel()

    def _tick(self) -> None:
        assert self._scheduler is not None
        loop = asyncio.get_running_loop()
        lag_us = self._scheduler.advance(loop.time(), boot_time_s())
        self._timer = loop.call_at(self._scheduler.next_tick_s, self._tick)
        runtime = self._runtime()
        if runtime is not None:
            run_isolated("running the node's tick", lambda: runtime.tick(lag_us))
        tasks = (
            self._tick_tasks
            if self._ticks % PERIODIC_TICKS
            else self._tick_tasks | self._periodic_tasks
        )
        self._ticks += 1
        for activity, work in tasks.items():
            run_isolated(activity, work)

    def _feed_watchdog(self) -> None:
        runtime = self._runtime()
        if runtime is None or runtime.backlog < STALLED_BACKLOG:
            self._notifier.feed_watchdog()

    def _publish_status(self) -> None:
        """Publish the node's status to the service manager and the metrics."""
        runtime = self._runtime()
        status = None if runtime is None else runtime.status()
        self._metrics.update(status)
        if status is None:
            self._notifier.status("not in a cluster yet: greedw up, or greedw up TOKEN")
        else:
            self._notifier.status(status_line(status))


# The event loop's clock advances while the process is stopped, but not while the machine is
# suspended; the kernel's boot-time clock advances in both cases. The wall clock is not used because
# it can be set.
TICK_S: Final = TICK_US / 1e6


class TickScheduler:
    """Schedules ticks and measures their lag."""

    def __init__(self, now_s: float, boot_s: float) -> None:
        """Schedule the first tick for now. Both clocks are in seconds, with any epoch."""
        self.next_tick_s = now_s
        self._now_s = now_s
        self._boot_s = boot_s

    def advance(self, now_s: float, boot_s: float) -> int:
        """Return this tick's lag in microseconds, and set ``next_tick_s`` for the next tick."""
        late_s = max(0.0, now_s - self.next_tick_s)
        suspended_s = max(0.0, (boot_s - self._boot_s) - (now_s - self._now_s))
        self._now_s, self._boot_s = now_s, boot_s
        # Missed ticks, for example during a suspend, are skipped.
        self.next_tick_s = max(self.next_tick_s, now_s - TICK_S) + TICK_S
        return int((late_s + suspended_s) * 1e6)
