"""One daemon as a process of its own: started, signalled, asked, and its log read."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from signal import Signals
from typing import Any, Final

from greedw_daemon.configuration.sources import CONFIG_VARIABLE, variable_of
from greedw_daemon.control.client import STARTING_S, ControlClient
from greedw_p2p.errors import DaemonError, Exit

CALL_S: Final = 10.0
END_S: Final = 1.0
"""How long a process is given to be seen as ended, after SIGKILL or a broken connection."""

_LOOK_S: Final = 0.02

LOG_LINES: Final = 10
"""Last lines of a log that an error quotes."""

TAG_VARIABLE: Final = "GREEDW_HARNESS"
"""Marks every process of one harness, grandchildren too, so that strays can be found."""

_NO_FILE: Final = {CONFIG_VARIABLE: os.devnull}
"""What this machine's daemon is told in a file is not meant for ours."""

_ONE_THREAD: Final = {variable_of("threads"): "1"}
"""Daemons share this machine's cores. A lab also counts the processor time of one thread."""

Popen = Callable[..., subprocess.Popen[bytes]]
"""A function that starts a process, as ``subprocess.Popen`` does."""

_WORKER_MODULE: Final = b"greedw_daemon.worker.main"

_INHERITED_BUT_NOT_OURS: Final = frozenset({"NOTIFY_SOCKET", "WATCHDOG_USEC", "GREEDW_STATE_DIR"})


class DaemonEndedError(DaemonError):
    """A daemon ended that nobody had asked to."""

    def __init__(self, daemon: "DaemonProcess", what: str) -> None:
        super().__init__(
            f"{daemon.name} {_manner_of(daemon.exit_code)} while waiting for {what}",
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
        """For the next start, as ``listen`` and ``environment`` are."""
        self.prefix: list[str] = []
        """A command that starts the daemon's in a place of its own, and becomes it."""
        self.environment = dict(environment or {}) | {TAG_VARIABLE: tag}
        """For the next start; a test may change it for one daemon."""
        self.working_directory: Path | None = None
        self._popen = popen
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process; again after it ended, with the same state directory."""
        assert not self.is_running(), f"{self.name} runs already"
        kept = {k: v for k, v in os.environ.items() if k not in _INHERITED_BUT_NOT_OURS}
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
                env=kept
                | _NO_FILE
                | _ONE_THREAD
                | self.environment
                | {"GREEDW_DIE_WITH_PARENT": str(os.getpid())},
                # A group of its own: Ctrl-C reaches the starter, which then ends the daemons in
                # order, instead of all of them at once.
                process_group=0,
            )
        self.expected_to_run = True

    @property
    def pid(self) -> int:
        """The process id of the newest start."""
        assert self._process is not None, f"{self.name} was never started"
        return self._process.pid

    @property
    def exit_code(self) -> int | None:
        """How the process ended (negative: by that signal), None while it runs."""
        return None if self._process is None else self._process.poll()

    def is_running(self) -> bool:
        """Tell whether the process was started and has not ended."""
        return self._process is not None and self._process.poll() is None

    def signal(self, number: Signals) -> None:
        """Send a signal, unless the process has ended; its end is no surprise from now on."""
        if number in {signal.SIGTERM, signal.SIGINT, signal.SIGKILL}:
            self.expected_to_run = False
        if self.is_running():
            assert self._process is not None
            self._process.send_signal(number)

    def wait(self, timeout_s: float) -> int | None:
        """Wait for the end and return the exit code, or None if it did not end in time."""
        if self._process is None:
            return None
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def kill(self) -> float:
        """Kill the process with SIGKILL and wait for its end; return the time of the signal."""
        at_s = time.time()
        self.signal(signal.SIGKILL)
        assert self.wait(END_S) is not None, f"{self.name} outlived SIGKILL"
        return at_s

    def freeze(self, *, daemon: bool = True, worker: bool = False) -> None:
        """Stop the daemon, its workers, or both, as a suspended machine would (SIGSTOP)."""
        self._signal_parts(signal.SIGSTOP, daemon=daemon, worker=worker)

    def thaw(self) -> None:
        """Let everything that was frozen go on (SIGCONT)."""
        self._signal_parts(signal.SIGCONT, daemon=True, worker=True)

    def kill_workers(self) -> None:
        """Kill the workers with SIGKILL; the daemon goes on."""
        self._signal_parts(signal.SIGKILL, daemon=False, worker=True)

    def call(
        self, name: str, /, *, timeout_s: float = CALL_S, **arguments: object
    ) -> dict[str, Any]:
        """Make a call on the daemon's control socket, once a process that was started listens."""
        client = ControlClient(self.state_dir, timeout_s, starting_s=0)
        until_s = time.monotonic() + STARTING_S
        while True:
            try:
                return client.call(name, **arguments)
            except DaemonError as error:
                may_come = self.is_running() and time.monotonic() < until_s
                if error.exit_code != Exit.NOT_RUNNING or not may_come:
                    raise
            time.sleep(_LOOK_S)

    def status(self) -> dict[str, Any]:
        """Return the daemon's own status."""
        return self.call("status")

    def newest_job(self) -> dict[str, Any] | None:
        """Return the job that was started last, as this daemon knows it."""
        jobs: list[dict[str, Any]] = self.call("jobs")["jobs"]
        return jobs[-1] if jobs else None

    def children(self) -> list[int]:
        """Return the process ids of the daemon's workers; other child processes are left out."""
        path = Path(f"/proc/{self.pid}/task/{self.pid}/children")
        found = [int(word) for word in path.read_text(encoding="ascii").split()]
        return [pid for pid in found if _is_worker(pid)]

    def log(self) -> str:
        """Return all that the daemon has written."""
        try:
            return self.log_path.read_text(encoding="utf-8", errors="replace")
        except FileNotFoundError:
            return ""

    def log_tail(self, lines: int = LOG_LINES) -> str:
        """Return the last lines of the log but those of level debug, under the daemon's name."""
        told = [line for line in self.log().splitlines() if " level=debug " not in line]
        tail = told[-lines:] or ["(nothing)"]
        return "\n".join([f"--- the last lines of {self.name}'s log", *tail])

    def _signal_parts(self, number: Signals, *, daemon: bool, worker: bool) -> None:
        workers: list[int] = []
        if worker and self.is_running():
            with contextlib.suppress(FileNotFoundError):  # it has ended just now
                workers = self.children()
        if daemon:
            self.signal(number)
        for pid in workers:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


def _is_worker(pid: int) -> bool:
    try:
        return _WORKER_MODULE in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:  # the process has ended
        return False


def _manner_of(exit_code: int | None) -> str:
    if exit_code is None or exit_code >= 0:
        return f"ended with exit code {exit_code}"
    try:
        name = Signals(-exit_code).name
    except ValueError:  # a real-time signal has no name
        name = f"signal {-exit_code}"
    return f"was ended by {name}"
