"""Start, monitor and clean up a group of local daemon processes.

Each daemon has its own state directory under a common parent and listens on an ephemeral loopback
port. A daemon exits when the process that started it exits for any reason, so none is orphaned.
"""

import contextlib
import os
import signal
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any, Final, Self, TypeVar

from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.status import DaemonStatus
from greedw_daemon.harness.network import DaemonNetwork
from greedw_daemon.harness.process import (
    CALL_TIMEOUT_S,
    EXIT_TIMEOUT_S,
    LOG_LINES,
    TAG_VARIABLE,
    DaemonExitedError,
    DaemonProcess,
    Popen,
)
from greedw_daemon.system import proc_files
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError, Exit

START_TIMEOUT_S: Final = 120.0
"""Timeout from process start to the first response on the control socket.

On a busy machine, the first start of several daemons took 20 s, because each compiles the planner's
kernels. A daemon that exits is detected immediately.
"""

GRACEFUL_STOP_S: Final = 3.0
"""Time allowed for the daemons to leave gracefully, one by one, before a second SIGTERM."""

STOP_TIMEOUT_S: Final = 8.0
"""Shutdown timeout, after which the remaining daemons are killed."""

POLL_S: Final = 0.05
POLL_MAX_S: Final = 0.25
POLL_FRACTION: Final = 0.05
"""Polling interval as a fraction of the time waited so far, clamped to the bounds above.

The backoff matters because each poll is a control-socket call, and answering such calls is most of
an idle daemon's work.
"""


ResultT = TypeVar("ResultT")
SignalShield = Callable[[], contextlib.AbstractContextManager[object]]
"""Factory for a context manager that defers exceptions from signal handlers in a short block."""


class LocalDaemons:
    """A set of local daemons that are shut down together.

    Use it as a context manager. ``close`` is idempotent, and a second call completes an interrupted
    one.
    """

    def __init__(
        self,
        names: Sequence[str],
        *,
        directory: Path | None = None,
        environment: Mapping[str, str] | None = None,
        shield: SignalShield = contextlib.nullcontext,
        network: DaemonNetwork | None = None,
        popen: Popen | None = None,
    ) -> None:
        """Configure the cluster without starting a process or creating a directory.

        A given ``directory`` is kept; otherwise a temporary one is used. A given ``network``
        connects the daemons and is closed at the end. ``popen`` replaces ``subprocess.Popen`` for
        starting them.
        """
        self._shield = shield
        self._network = network
        self._tag = uuid.uuid4().hex
        self._temporary: Path | None = None
        if directory is None:
            # The name is unpredictable, and mkdir fails if it already exists.
            self._temporary = directory = Path(tempfile.gettempdir()) / f"greedw-{self._tag}"
        self.directory = directory
        self.skip_waits = False
        """Whether ``close`` kills the daemons without waiting. A signal handler may set it."""
        self.daemons = {
            name: DaemonProcess(
                name, directory, tag=self._tag, environment=environment, popen=popen
            )
            for name in names
        }

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, DaemonError) and error.hint:
            # A traceback omits the hint, which may quote a log that is about to be removed.
            error.add_note(error.hint)
        self.close()

    @property
    def first(self) -> DaemonProcess:
        """The daemon that creates the cluster by default."""
        return next(iter(self.daemons.values()))

    @property
    def network(self) -> DaemonNetwork:
        """The network passed to the constructor."""
        assert self._network is not None, "this cluster was created without a network"
        return self._network

    def make_directory(self) -> Path:
        """Return the cluster's directory, creating it first if it is temporary and missing."""
        if self._temporary is not None and not self._temporary.exists():
            self._temporary.mkdir(mode=0o700)
        return self.directory

    def start(self, *names: str) -> None:
        """Start or restart the named daemons (default: all) and wait until they respond."""
        self.make_directory()
        chosen = [self.daemons[name] for name in names or self.daemons]
        for daemon in chosen:
            if self._network is not None:
                self._network.before_start(daemon)
            with self._shield():
                daemon.start()
        for daemon in chosen:
            status = self.wait_for(
                partial(_try_status, daemon),
                START_TIMEOUT_S,
                f"{daemon.name} to respond",
                log_source=daemon,
            )
            if self._network is not None:
                self._network.after_start(daemon.name, _address(status.listening))

    def send(
        self,
        daemon: DaemonProcess,
        call: Call[ReplyT],
        description: str,
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> ReplyT:
        """Make a possibly slow control call while watching all daemons for unexpected exits.

        Raises:
            DaemonError: the call failed or a daemon exited. ``description`` names the awaited
                event.
        """
        return self._watch(daemon, partial(daemon.send, call, timeout_s), description, timeout_s)

    def call(
        self,
        daemon: DaemonProcess,
        name: str,
        description: str,
        /,
        *,
        timeout_s: float = CALL_TIMEOUT_S,
        **arguments: object,
    ) -> dict[str, Any]:
        """Like ``send``, but through a ``RawClient``."""
        request = partial(daemon.call, name, timeout_s=timeout_s, **arguments)
        return self._watch(daemon, request, description, timeout_s)

    def _watch(
        self,
        daemon: DaemonProcess,
        request: Callable[[], ResultT],
        description: str,
        timeout_s: float,
    ) -> ResultT:
        response: Future[ResultT] = Future()

        def make_call() -> None:
            try:
                response.set_result(request())
            except DaemonError as error:
                response.set_exception(error)

        # With daemon=True, the thread does not delay the exit if a signal interrupts the wait.
        threading.Thread(target=make_call, name="control call", daemon=True).start()
        return self.wait_for(
            lambda: response.result() if response.done() else None,
            timeout_s + EXIT_TIMEOUT_S,
            description,
            log_source=daemon,
        )

    def wait_for(
        self,
        condition: Callable[[], ResultT | None],
        timeout_s: float,
        description: str,
        *,
        log_source: DaemonProcess | None = None,
    ) -> ResultT:
        """Poll until ``condition`` returns a truthy value, and return that value.

        Raises:
            DaemonError: the wait timed out or a daemon exited unexpectedly. The hint is the log
                tail of the daemon that exited, or of ``log_source`` (default: the first) on a
                timeout.
        """
        start_s = time.monotonic()
        while True:
            try:
                if result := condition():
                    return result
            except DaemonError as error:
                self._raise_if_exited(error, description)
                raise
            self.check_running(description)
            waited_s = time.monotonic() - start_s
            if waited_s > timeout_s:
                raise DaemonError(
                    f"timed out after {timeout_s:.0f} s waiting for {description}",
                    hint=(log_source or self.first).log_tail(),
                    exit_code=Exit.UNREACHABLE,
                )
            self.pause(min(max(POLL_S, POLL_FRACTION * waited_s), POLL_MAX_S))

    def pause(self, seconds: float) -> None:
        """Sleep between polls. A signal received during the sleep takes effect afterwards."""
        with self._shield():
            time.sleep(seconds)

    def log_tails(self, lines: int = LOG_LINES) -> str:
        """Return the last lines of every daemon's log, each headed by the daemon's name."""
        return "\n".join(daemon.log_tail(lines) for daemon in self.daemons.values())

    def close(self) -> None:
        """Stop all daemons, gracefully at first, and remove the temporary directory."""
        start_s = time.monotonic()
        for deadline_s in (start_s + GRACEFUL_STOP_S, start_s + STOP_TIMEOUT_S):
            # The second SIGTERM makes a daemon exit without waiting for consensus.
            for daemon in self.daemons.values():
                daemon.signal(signal.SIGTERM)
                daemon.thaw()  # a stopped process handles SIGTERM only after SIGCONT
            self._wait_until_exited(deadline_s)
        for daemon in self.daemons.values():
            daemon.signal(signal.SIGKILL)
            daemon.wait(STOP_TIMEOUT_S)
        self._kill_strays()
        if self._network is not None:
            self._network.close()
        if self._temporary is not None:
            remove_tree(self._temporary)

    def strays(self) -> list[int]:
        """Return the PIDs of this harness's running processes, including workers."""
        return proc_files.processes_with_variable(TAG_VARIABLE, self._tag)

    def leftovers(self) -> list[str]:
        """Return the processes and directories that ``close`` failed to remove."""
        found = [f"process {pid}" for pid in self.strays()]
        if self._temporary is not None and self._temporary.exists():
            found.append(f"directory {self._temporary}")
        return found

    def _wait_until_exited(self, deadline_s: float) -> None:
        while any(daemon.is_running() for daemon in self.daemons.values()):
            if self.skip_waits or time.monotonic() > deadline_s:
                return
            time.sleep(POLL_S)

    def _kill_strays(self) -> None:
        """Kill workers that outlived a killed daemon. Their parent-death signal can be delayed."""
        deadline_s = time.monotonic() + 1.0
        while (strays := self.strays()) and time.monotonic() < deadline_s and not self.skip_waits:
            time.sleep(POLL_S)
        # A killed process needs CPU time to exit, and may just have started another.
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        while strays:
            for pid in strays:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            if self.skip_waits or time.monotonic() > deadline_s:
                return
            time.sleep(POLL_S)
            strays = self.strays()

    def check_running(self, description: str) -> None:
        """Raise DaemonExitedError if a daemon has exited unexpectedly."""
        for daemon in self.daemons.values():
            if daemon.expected_to_run and not daemon.is_running():
                raise DaemonExitedError(daemon, description)

    def _raise_if_exited(self, error: DaemonError, description: str) -> None:
        """Raise DaemonExitedError, with the log tail, if a daemon's exit caused ``error``."""
        self.check_running(description)
        deadline_s = time.monotonic() + EXIT_TIMEOUT_S
        while error.exit_code == Exit.NOT_RUNNING and time.monotonic() < deadline_s:
            self.pause(POLL_S)
            self.check_running(description)


def _address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return Address(host.strip("[]"), int(port))


def _try_status(daemon: DaemonProcess) -> DaemonStatus | None:
    try:
        return daemon.send(calls.GetStatus())
    except DaemonError:
        # Not listening yet. The caller detects a process that has exited.
        return None
