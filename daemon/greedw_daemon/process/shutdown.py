"""Daemon shutdown, whether requested by a signal or a command or forced by a failure."""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from greedw_daemon.process.reloading import has_terminal
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.notify import Notifier

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

LEAVE_TIMEOUT_S: Final = 10.0
"""How long a signal-triggered shutdown waits, after the current round, for the commit of the config
change that removes this node."""

LEAVE_TIMEOUT_MAX_S: Final = 600.0
STOP_TIMEOUT_S: Final = 40
"""Stop timeout requested from the service manager; renewed while the shutdown makes progress."""

log = get_logger()


class Shutdown:
    """Shutdown state of this process: whether it is requested, how urgently, and why."""

    def __init__(self) -> None:
        self.requested = asyncio.Event()
        """Set to stop after the current round."""

        self.forced = asyncio.Event()
        """Set to stop immediately, without waiting for this node's removal to be committed."""

        self.failure: str | None = None
        """The failure that forced the shutdown, or None if the shutdown was requested."""

        self.restarts = False
        """Whether the process restarts afterward, with the version that is installed by then."""

        self._runs_rounds = True

    @property
    def is_requested(self) -> bool:
        """Whether a shutdown has been requested."""
        return self.requested.is_set()

    def fail(self, reason: str) -> None:
        """Shut down because of a fatal error."""
        self.failure = reason
        self.requested.set()

    def restart(self) -> None:
        """Shut down and restart."""
        self.restarts = True
        self.requested.set()

    async def leave_gracefully(self, runtime: "NodeRuntime | None", notifier: Notifier) -> None:
        """Have this node removed from the config, unless that times out or the stop is forced.

        The state directory keeps its cluster record, so the node rejoins at its next start.
        """
        if runtime is None or runtime.ended.done():
            return
        leaving = asyncio.ensure_future(
            runtime.leave(
                LEAVE_TIMEOUT_S,
                LEAVE_TIMEOUT_MAX_S,
                lambda: notifier.extend_timeout(STOP_TIMEOUT_S),
            )
        )
        forced = asyncio.ensure_future(self.forced.wait())
        try:
            await asyncio.wait((leaving, forced), return_when=asyncio.FIRST_COMPLETED)
        finally:
            leaving.cancel()
            forced.cancel()
        if not runtime.ended.done():
            log.warning("stopped without the others' agreement to the leave")
        elif runtime.ended.result().failed and self.failure is None:
            self.fail(runtime.ended.result().reason)

    def watch_signals(self, reload: Callable[[], None], *, runs_rounds: bool = True) -> None:
        """Stop on SIGTERM and SIGINT. On SIGHUP, stop if on a terminal, else call ``reload``."""
        self._runs_rounds = runs_rounds
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._handle_signal, number)
        if not has_terminal():
            loop.add_signal_handler(signal.SIGHUP, reload)
            if runs_rounds:  # a secondary node starts with the signal blocked
                signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
        elif signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # nohup ignores it
            loop.add_signal_handler(signal.SIGHUP, self._handle_signal, signal.SIGHUP)

    def _handle_signal(self, number: signal.Signals) -> None:
        if self.restarts:
            log.info("stopping instead of beginning anew", signal=number.name)
            self.restarts = False
        elif self.is_requested:
            log.warning("second signal: stopping at once", signal=number.name)
            self.forced.set()
        else:
            event = "stopping after the round in progress" if self._runs_rounds else "stopping"
            log.info(event, signal=number.name)
            self.requested.set()


async def wait_extending_timeout(work: Awaitable[None], notifier: Notifier, limit_s: float) -> None:
    """Wait for a shutdown step; for up to ``limit_s``, keep the service manager from killing it."""
    loop, step = asyncio.get_running_loop(), asyncio.ensure_future(work)
    until_s = loop.time() + limit_s
    while not step.done() and loop.time() < until_s:
        notifier.extend_timeout(STOP_TIMEOUT_S)
        notifier.feed_watchdog()
        await asyncio.wait((step,), timeout=1)
    await step
