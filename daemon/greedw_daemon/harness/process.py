"""A daemon subprocess: start it, signal it, call it and read its log."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from signal import Signals
from typing import Any, Final, TypeVar, cast

import msgspec
import psutil

from greedw_daemon.configuration.secondary_role import SINGLE_NODE
from greedw_daemon.configuration.sources import CONFIG_VARIABLE, variable_of
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call, ReplyT
from greedw_daemon.control.client import STARTING_S, ControlClient
from greedw_daemon.system import proc_files
from greedw_daemon.worker.hosting.run_variables import KEEP_ALL
from greedw_p2p.errors import DaemonError, Exit

CALL_TIMEOUT_S: Final = 10.0
EXIT_TIMEOUT_S: Final = 1.0
"""Maximum wait for a process's exit to be visible after a broken connection."""

_KILL_TIMEOUT_S: Final = 60.0
"""A killed process needs CPU time to exit, and may wait seconds for it on a busy host."""

_POLL_S: Final = 0.02

LOG_LINES: Final = 10
"""Number of trailing log lines that an error quotes."""

TAG_VARIABLE: Final = "GREEDW_HARNESS"
"""Environment variable that tags all descendants of a harness, so that orphans can be found."""

_NO_CONFIG_FILE: Final = {CONFIG_VARIABLE: os.devnull}
"""Keeps the harness's daemons from reading this machine's configuration file."""

_ONE_THREAD: Final = {variable_of("threads"): "1"}
"""One thread per worker: the daemons share the cores, and a lab measures one thread's CPU time."""

Popen = Callable[..., subprocess.Popen[bytes]]
"""A function with the signature of ``subprocess.Popen``."""

_WORKER_MODULE: Final = "greedw_daemon.worker.main"

_NOT_INHERITED: Final = frozenset({"NOTIFY_SOCKET", "WATCHDOG_USEC", "GREEDW_STATE_DIR"})


_ResultT = TypeVar("_ResultT")


class RawClient(ControlClient):
    """A client for tests, which spell out names and JSON keys and thereby pin the wire format."""

    def call(self, name: str, /, **arguments: object) -> dict[str, Any]:
        """Make a call by name, and return its reply as JSON values; raises DaemonError."""
        kind = msgspec.defstruct(name, (), bases=(Call,), namespace={"NAME": name})
        return self._exchange(cast("type[Call[Any]]", kind), arguments)


class DaemonExitedError(DaemonError):
    """A daemon exited unexpectedly."""

    def __init__(self, daemon: "DaemonProcess", description: str) -> None:
        super().__init__(
            f"{daemon.name} {_describe_exit(daemon.exit_code)} while waiting for {description}",
            hint=daemon.log_tail(),
        )
        self.daemon = daemon


class DaemonProcess:
    """One ``greedwd`` process and its state directory."""

    def __init__(
        self,
        name: str,
        directory: Path,
        *,
        tag: str,
        environment: Mapping[str, str] | None = None,
        listen: str = "127.0.0.1:0",
        popen: Popen | None = None,
    ) -> None:
        self.name = name
        self.state_dir = directory / name
        self.log_path = directory / f"{name}.log"
        self.expected_to_run = False
        self.listen = listen
        self.options: list[str] = []
        """Extra arguments. Like ``listen`` and ``environment``, they apply from the next start."""
        self.prefix: list[str] = []
        """Command prefix that enters a namespace or cgroup and then execs the daemon."""
        self.environment = dict(environment or {}) | {TAG_VARIABLE: tag}
        """Extra variables for the next start. A test may change them for one daemon."""
        self.working_directory: Path | None = None
        self._popen = popen
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process, or restart it with the same state directory."""
        assert not self.is_running(), f"{self.name} is already running"
        inherited = {k: v for k, v in os.environ.items() if k not in _NOT_INHERITED}
        command = [*self.prefix, sys.executable, "-P", "-m", "greedw_daemon", "--name", self.name]
        command += ["--state-dir", str(self.state_dir), "--listen", self.listen]
        command += self.options
        with self.log_path.open("ab") as log:
            self._process = (self._popen or subprocess.Popen)(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.working_directory,
                env=inherited
                | _NO_CONFIG_FILE
                | _ONE_THREAD
                | SINGLE_NODE
                | KEEP_ALL
                | self.environment
                | {"GREEDW_DIE_WITH_PARENT": str(os.getpid())},
                # Use a separate process group, so that Ctrl-C reaches only the parent, which then
                # shuts the daemons down in an orderly way.
                process_group=0,
            )
        self.expected_to_run = True

    @property
    def pid(self) -> int:
        """The PID of the most recently started process."""
        assert self._process is not None, f"{self.name} was never started"
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code (negative for a signal), or None if running or never started."""
        return None if self._process is None else self._process.poll()

    def is_running(self) -> bool:
        """Return whether the process was started and has not exited."""
        return self._process is not None and self._process.poll() is None

    def signal(self, number: Signals) -> None:
        """Send a signal if the process is running. A terminating signal makes its exit expected."""
        if number in {signal.SIGTERM, signal.SIGINT, signal.SIGKILL}:
            self.expected_to_run = False
        if self.is_running():
            assert self._process is not None
            self._process.send_signal(number)

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the process to exit and return its exit code, or None on a timeout."""
        if self._process is None:
            return None
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def kill(self) -> float:
        """Send SIGKILL, wait for the exit, and return the wall-clock time of the signal."""
        at_s = time.time()
        self.signal(signal.SIGKILL)
        assert self.wait(_KILL_TIMEOUT_S) is not None, f"{self.name} is still running after SIGKILL"
        return at_s

    def freeze(self, *, daemon: bool = True, worker: bool = False) -> None:
        """Pause the daemon, its workers or both with SIGSTOP, to emulate a suspended machine."""
        self._signal_processes(signal.SIGSTOP, daemon=daemon, worker=worker)

    def thaw(self) -> None:
        """Resume the daemon and its workers with SIGCONT."""
        self._signal_processes(signal.SIGCONT, daemon=True, worker=True)

    def kill_workers(self) -> None:
        """Kill the workers with SIGKILL and leave the daemon running."""
        self._signal_processes(signal.SIGKILL, daemon=False, worker=True)

    def send(self, call: Call[ReplyT], timeout_s: float = CALL_TIMEOUT_S) -> ReplyT:
        """Make a control call, retrying while a started process is not yet listening."""
        client = ControlClient(self.state_dir, timeout_s, starting_s=0)
        return self._once_listening(partial(client.send, call))

    def call(
        self, name: str, /, *, timeout_s: float = CALL_TIMEOUT_S, **arguments: object
    ) -> dict[str, Any]:
        """Like ``send``, but through a ``RawClient``."""
        client = RawClient(self.state_dir, timeout_s, starting_s=0)
        return self._once_listening(partial(client.call, name, **arguments))

    def _once_listening(self, request: Callable[[], _ResultT]) -> _ResultT:
        deadline_s = time.monotonic() + STARTING_S
        while True:
            try:
                return request()
            except DaemonError as error:
                may_be_starting = self.is_running() and time.monotonic() < deadline_s
                if error.exit_code != Exit.NOT_RUNNING or not may_be_starting:
                    raise
            time.sleep(_POLL_S)

    def status(self) -> dict[str, Any]:
        """Return the daemon's status as JSON values."""
        return self.call(calls.GetStatus.NAME)

    def newest_job(self) -> dict[str, Any] | None:
        """Return the daemon's status of the most recently started job, or None."""
        jobs: list[dict[str, Any]] = self.call(calls.GetJobs.NAME)["jobs"]
        return jobs[-1] if jobs else None

    def children(self) -> list[int]:
        """Return the PIDs of the daemon's workers, excluding its other child processes."""
        return [pid for pid in proc_files.children_of(self.pid) if _is_worker(pid)]

    def log(self) -> str:
        """Return the daemon's complete log."""
        try:
            return self.log_path.read_text(encoding="utf-8", errors="replace")
        except FileNotFoundError:
            return ""

    def log_tail(self, lines: int = LOG_LINES) -> str:
        """Return the last lines of the log, excluding debug lines, headed by the daemon's name."""
        shown = [line for line in self.log().splitlines() if " level=debug " not in line]
        tail = shown[-lines:] or ["(nothing)"]
        return "\n".join([f"--- the last lines of {self.name}'s log", *tail])

    def _signal_processes(self, number: Signals, *, daemon: bool, worker: bool) -> None:
        workers: list[int] = []
        if worker and self.is_running():
            with contextlib.suppress(FileNotFoundError):  # the daemon has just exited
                workers = self.children()
        if daemon:
            self.signal(number)
        for pid in workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


def _is_worker(pid: int) -> bool:
    try:
        return _WORKER_MODULE in psutil.Process(pid).cmdline()
    except psutil.Error:  # the process has exited
        return False


def _describe_exit(exit_code: int | None) -> str:
    if exit_code is None or exit_code >= 0:
        return f"exited with code {exit_code}"
    try:
        name = Signals(-exit_code).name
    except ValueError:  # a real-time signal has no name
        name = f"signal {-exit_code}"
    return f"was killed by {name}"
