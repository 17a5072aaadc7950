"""Daemon subprocesses, for tests that involve only a few daemons."""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from greedw_daemon.harness.process import RawClient
from tests.support.forked_process import ForkedPopen, is_fork_server

WAIT_S = 20.0


class Process:
    """One ``greedwd`` process with its state directory and control calls."""

    def __init__(
        self, directory: Path, *options: str, terminal: int | None = None, **environment: str
    ) -> None:
        """Start the daemon with ``terminal`` as its controlling terminal, or with none."""
        self.directory = directory
        command = [sys.executable, "-P", "-m", "greedw_daemon", "--state-dir", str(directory)]
        command += options if "--listen" in options else ("--listen", "127.0.0.1:0", *options)
        take = None if terminal is None else partial(fcntl.ioctl, terminal, termios.TIOCSCTTY, 0)
        self.process: subprocess.Popen[str] = ForkedPopen(
            command,
            # The daemon exits with the test process, even if that process is killed.
            env=os.environ
            | {"GREEDW_DIE_WITH_PARENT": str(os.getpid()), "GREEDW_THREADS": "1"}
            | environment,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
            preexec_fn=take,
        )

    def call(self, name: str, /, **arguments: object) -> Any:
        return RawClient(self.directory, WAIT_S).call(name, **arguments)

    def started(self) -> "Process":
        wait_for(lambda: self.process.poll() is not None or self._is_running())
        assert self.process.poll() is None, self.process.communicate()
        self.call("status")  # blocks until the daemon is ready
        return self

    def _is_running(self) -> bool:
        return RawClient(self.directory, WAIT_S).is_running()

    def end(self, number: signal.Signals = signal.SIGTERM) -> tuple[int, str]:
        if self.process.poll() is None:
            self.process.send_signal(number)
        _, log = self.process.communicate(timeout=WAIT_S)
        return self.process.returncode, log

    def workers(self) -> list[int]:
        path = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        return [pid for pid in map(int, path.read_text().split()) if not is_fork_server(pid)]

    def members(self) -> list[str]:
        status = self.call("status")
        return sorted(m["name"] for m in status["members"] if m["state"] == "alive")


Start = Callable[..., Process]


@contextlib.contextmanager
def starting() -> Iterator[Start]:
    """Yield a function that starts daemons; kill the remaining ones on exit."""
    started: list[Process] = []

    def make(directory: Path, *options: str, **keywords: Any) -> Process:
        started.append(Process(directory, *options, **keywords))
        return started[-1]

    yield make
    for daemon in started:
        daemon.process.kill()
        daemon.process.communicate(timeout=WAIT_S)


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)  # each poll may be a control call, which slows the daemon's startup
