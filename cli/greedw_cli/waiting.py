"""Print the reason for a long wait on standard error, which keeps standard output parsable."""

import math
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from importlib.metadata import version
from typing import Any, Final

from greedw_cli.console import print_stderr
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call
from greedw_daemon.control.client import ControlClient
from greedw_daemon.upgrading.installation import RESTART_HINT
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.node.status import Activity, JobStage

REPORT_AFTER_S: Final = 3.0
REPORT_INTERVAL_S: Final = 10.0
"""Interval between checks for a changed reason."""

START_TIMEOUT_S: Final = 300.0
"""Timeout for the daemon's first start. Compiling kernels takes minutes on a small, busy machine.
"""

_POLL_TIMEOUT_S: Final = 3.0
_POLL_S: Final = 0.2

_STARTING: Final = "greedwd is starting"
_COMPILING: Final = "greedwd is starting and compiling its kernels (first start only)"
_TRANSFERRING: Final = "the other machines are still receiving the result of the latest job"


def version_mismatch_text(daemon_version: str) -> str:
    """Return a message that the daemon and this command have different versions."""
    return (
        f"greedwd runs greedw {daemon_version}, but this command is version {version('greedw-p2p')}"
    )


@contextmanager
def reporting_wait(reason: Callable[[], str]) -> Generator[None]:
    """Print the reason for a wait once it gets long, and whenever the reason changes.

    An empty reason is not printed.
    """
    is_done = threading.Event()

    def report() -> None:
        reported, wait_s = "", REPORT_AFTER_S
        while not is_done.wait(wait_s):
            if (current := reason()) not in {"", reported}:
                print_stderr(f"Waiting: {current} ...")
            reported, wait_s = current, REPORT_INTERVAL_S

    # A daemon thread, so that a blocked ``reason`` call cannot delay the command's exit.
    reporter = threading.Thread(target=report, name="wait reporter", daemon=True)
    reporter.start()
    try:
        yield
    finally:
        is_done.set()


class WaitingClient(ControlClient):
    """A control client that waits for a starting daemon and explains slow calls."""

    _is_ready = False
    _is_submitting = False
    _is_daemon_outdated = False
    """Whether the daemon is too old to report which build it runs."""

    _wait_reason = _STARTING
    _progress_s = -math.inf
    """The last time at which a submission transferred data, installed packages or moved up."""

    _preparing: frozenset[object] | None = None

    def is_running(self) -> bool:
        """Return whether a daemon serves the directory; wait for one that is starting."""
        with reporting_wait(lambda: _STARTING):
            return super().is_running()

    def _exchange(self, call: type[Call[Any]], arguments: dict[str, Any]) -> dict[str, Any]:
        with reporting_wait(self._reason):
            if not self._is_ready and call is not calls.ShutDown:
                self._wait_until_ready()
            self._is_ready, self._wait_reason = True, call.WAIT_REASON
            self._is_submitting = call.SUBMITS_JOB
            if self._is_daemon_outdated and call.SUBMITS_JOB:
                daemon_version = self.send(calls.GetStatus()).version
                raise DaemonError(
                    version_mismatch_text(daemon_version),
                    hint=RESTART_HINT,
                    exit_code=Exit.INCOMPATIBLE,
                )
            return super()._exchange(call, arguments)

    def _reason(self) -> str:
        """Return the reason for the wait, with the progress of transfers or installations."""
        if not self._is_submitting:
            return self._wait_reason
        try:
            jobs = ControlClient(self._state_dir, _POLL_TIMEOUT_S).send(calls.GetJobs()).jobs
        except DaemonError:
            return self._wait_reason
        if any(job.handing_over for job in jobs):
            return _TRANSFERRING
        preparing = frozenset(job.id for job in jobs if job.state is JobStage.PREPARING)
        if self._preparing not in {None, preparing}:  # a daemon prepares one job at a time
            self._progress_s = time.monotonic()
        self._preparing = preparing
        active = [job for job in jobs if job.state is JobStage.PREPARING and job.activities]
        for job in active:
            if set(job.activities) != {Activity.LOADING}:  # a loading worker may hang
                self._progress_s = time.monotonic()
                return job.reason
        return active[0].reason if active else self._wait_reason

    def _keeps_waiting(self) -> bool:
        """Return whether a submission has made progress; transfers and installations time out."""
        return time.monotonic() - self._progress_s < self._timeout_s

    def _wait_until_ready(self) -> None:
        """Wait until the daemon has started and compiled its kernels.

        Raises:
            DaemonError: no daemon is running, or it is not ready within ``START_TIMEOUT_S``.
        """
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while activity := self._startup_activity():
            self._wait_reason = activity
            if time.monotonic() > deadline_s:
                raise DaemonError(
                    f"greedwd is still not ready after {START_TIMEOUT_S:.0f} s: {activity}",
                    hint="try again later; greedw logs has the details",
                    exit_code=Exit.UNREACHABLE,
                )
            time.sleep(_POLL_S)

    def _startup_activity(self) -> str:
        """Return a starting daemon's activity; empty if it is ready or does not respond."""
        poller = ControlClient(self._state_dir, _POLL_TIMEOUT_S)
        try:
            return poller.send(calls.GetStartupProgress()).text
        except DaemonError as error:
            if error.exit_code == Exit.NOT_RUNNING:
                raise
            if error.exit_code != Exit.INCOMPATIBLE:
                return ""  # the caller's own call reports the error
        self._is_daemon_outdated = True
        # An older daemon lacks the "starting" call. It is ready once it has recorded an event.
        return "" if poller.send(calls.GetEvents(last=1)).newest else _COMPILING
