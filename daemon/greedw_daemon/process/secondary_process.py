"""The daemon process of one secondary node."""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from typing import Final

import msgspec

from greedw_daemon.configuration.secondary_role import SecondaryRole
from greedw_daemon.configuration.sources import ROLE_VARIABLE
from greedw_daemon.system.gpus import GPUS_VARIABLE
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.worker.hosting.process import SERVICE_VARIABLES, ProcessExit

RESTART_DELAY_S_MAX: Final = 60.0
"""The delay before a restart doubles up to this limit, and resets after a run of this length."""

_POLL_S: Final = 0.05

log = get_logger()


class SecondaryProcess:
    """One GPU's process across its restarts. It inherits the primary node's log."""

    def __init__(self, number: int, name: str, gpu: str) -> None:
        self.number: Final = number
        self.name: Final = name
        self.gpu: Final = gpu
        self.failure = ""
        """The reason for the last restart."""

        self._process: subprocess.Popen[bytes] | None = None
        self._started_s = self._next_start_s = self._delay_s = 0.0

    def should_start(self) -> bool:
        """Record an exit, and return whether it is time to start the process."""
        if self._process is not None and (code := self._process.poll()) is not None:
            self._process = None
            if time.monotonic() - self._started_s > RESTART_DELAY_S_MAX:
                self._delay_s = 0.0
            self.back_off(f"its daemon {ProcessExit(code, '')}")
        return self._process is None and time.monotonic() >= self._next_start_s

    def back_off(self, failure: str) -> None:
        """Record a failure, and delay the next start."""
        self.failure = failure
        self._delay_s = min(2 * self._delay_s or 1.0, RESTART_DELAY_S_MAX)
        self._next_start_s = time.monotonic() + self._delay_s
        log.warning("secondary node is down", secondary=self.name, reason=failure)

    def start(self, command: Sequence[str], role: SecondaryRole) -> None:
        """Start the process, which dies with the calling thread; raises OSError."""
        environment = {k: v for k, v in os.environ.items() if k not in SERVICE_VARIABLES}
        environment |= {GPUS_VARIABLE: self.gpu, ROLE_VARIABLE: msgspec.json.encode(role).decode()}
        # The process inherits the mask, so a reload waits until it has a handler.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
        try:
            self._process = subprocess.Popen(  # noqa: S603 - greedwd
                command, stdin=subprocess.DEVNULL, env=environment, start_new_session=True
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self._started_s = time.monotonic()

    def send(self, number: signal.Signals) -> None:
        """Signal the process, if it is running."""
        if self._process is not None:
            self._process.send_signal(number)

    async def wait(self, timeout_s: float, interrupt: asyncio.Event | None = None) -> None:
        """Wait for an expected exit, at most until the timeout or until ``interrupt`` is set."""
        deadline_s = time.monotonic() + timeout_s
        while self._process is not None and self._process.poll() is None:
            if time.monotonic() >= deadline_s or (interrupt is not None and interrupt.is_set()):
                return
            await asyncio.sleep(_POLL_S)
        self._process = None
