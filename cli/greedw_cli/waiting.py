"""Print the reason for a long wait on standard error, which keeps standard output parsable."""

import math
import re
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from greedw_cli.console import clear_status, print_stderr, show_status
from greedw_daemon.control import calls
from greedw_daemon.control.call import Call
from greedw_daemon.control.client import ControlClient
from greedw_daemon.system.terminal_text import escape_controls
from greedw_p2p.cluster.node.status import Activity, JobStage
from greedw_p2p.compute.programs.marked_lines import LineKind, write_marked
from greedw_p2p.errors import DaemonError, Exit

REPORT_AFTER_S: Final = 3.0
REPORT_INTERVAL_S: Final = 1.0
"""Interval between checks for a changed reason."""

ROUTINE_S: Final = 60.0
"""Time after which a file or a pipe gets a line for a wait that every run has."""

_LOG_INTERVALS: Final = 10
"""The least number of check intervals between two lines in a file or a pipe."""

_LOG_AGAIN_S: Final = 300.0
"""Time after which such a line is repeated with its new numbers."""

START_TIMEOUT_S: Final = 300.0
"""Timeout for the daemon's first start. Compiling kernels takes minutes on a small, busy machine.
"""

_POLL_TIMEOUT_S: Final = 3.0
_POLL_S: Final = 0.2

_STARTING: Final = "greedwd is starting"
_TRANSFERRING: Final = "the other machines are still receiving the result of the latest job"


class WaitReason(NamedTuple):
    """The reason for a wait, and whether an ordinary run has it."""

    text: str
    is_routine: bool


class WaitLine:
    """Shows waits as one line that updates on a terminal, and elsewhere as a line per reason.

    All routine reasons count as one.
    """

    def __init__(self) -> None:
        self._text = self._logged_text = ""
        self._started_s = 0.0
        self._logged_s = -math.inf
        self._logged: set[str | None] = set()
        """The reasons without their numbers. None stands for the routine ones."""

    def show(self, text: str, *, is_routine: bool = False) -> None:
        """Show the current wait. Call this repeatedly while it lasts."""
        text = escape_controls(" ".join(text.split()))
        if not self._text:
            self._started_s = time.monotonic()
        if text != self._text:
            write_marked(text, LineKind.STATUS)
        self._text = text
        if not show_status(text):
            self._log(None if is_routine else re.sub(r"\b[\d.,]*\d\b", "", text))

    def close(self) -> None:
        """End the current wait."""
        if self._text:
            write_marked("", LineKind.STATUS)
            clear_status()
        self._text = ""
        self._logged &= {None}

    def _log(self, reason: str | None) -> None:
        now_s = time.monotonic()
        if reason is None and now_s - self._started_s < ROUTINE_S:
            return
        if reason in self._logged:
            is_due = self._text != self._logged_text and now_s - self._logged_s > _LOG_AGAIN_S
        else:
            is_due = not self._logged or now_s - self._logged_s > _LOG_INTERVALS * REPORT_INTERVAL_S
        if is_due:
            self._logged.add(reason)
            self._logged_text = self._text
            self._logged_s = now_s
            if not write_marked(self._text, LineKind.LOG):
                print_stderr(self._text)


@contextmanager
def reporting_wait(
    reason: Callable[[], str | WaitReason], *, is_routine: bool = False
) -> Generator[None]:
    """Show the reason for a wait once it gets long. An empty reason is not shown."""
    is_done = threading.Event()
    showing = threading.Lock()
    line = WaitLine()

    def report() -> None:
        wait_s = REPORT_AFTER_S
        while not is_done.wait(wait_s):
            wait_s = REPORT_INTERVAL_S
            if isinstance(current := reason(), str):
                current = WaitReason(current, is_routine)
            with showing:
                if current.text and not is_done.is_set():
                    line.show(f"Waiting: {current.text} ...", is_routine=current.is_routine)

    # A daemon thread, so that a blocked ``reason`` call cannot delay the command's exit.
    reporter = threading.Thread(target=report, name="wait reporter", daemon=True)
    reporter.start()
    try:
        yield
    finally:
        is_done.set()
        with showing:
            line.close()


class WaitingClient(ControlClient):
    """A control client that waits for a starting daemon and explains slow calls."""

    _is_ready = False
    _is_submitting = False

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
            return super()._exchange(call, arguments)

    def _reason(self) -> str | WaitReason:
        """Return the reason for the wait, with the progress of transfers or installations."""
        if not self._is_submitting:
            return self._wait_reason
        try:
            jobs = ControlClient(self._state_dir, _POLL_TIMEOUT_S).send(calls.GetJobs()).jobs
        except DaemonError:
            return WaitReason(self._wait_reason, is_routine=True)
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
        text = active[0].reason if active else self._wait_reason
        if active and len(preparing) > 1:
            text += f", for {active[0].run or active[0].id}"
        return WaitReason(text, is_routine=True)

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
            return ""  # the caller's own call reports the error
