"""Notices about members that load a job after its submission: late joiners, and queued jobs."""

import contextlib
import time
from collections.abc import Callable
from typing import Final

from greedw_cli.console import print_stderr
from greedw_cli.jobs.time_text import machines_text
from greedw_cli.status_details import JobDetails
from greedw_p2p.errors import DaemonError
from greedw_p2p.node.status import Activity

_INTERVAL_S: Final = 3.0

_submission_warnings: Final[set[str]] = set()
"""The warnings that this process has printed before it began to follow a job."""


def print_submission_warning(warning: str) -> None:
    """Print a member's warning about a new job, so that ``MemberNotices`` does not repeat it."""
    _submission_warnings.add(warning)
    print_stderr(f"warning: {warning}")


class MemberNotices:
    """Prints each warning of a job once."""

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._progress = self._mode = ""
        self._next_poll_s = 0.0

    def print_warnings(self, job: JobDetails) -> None:
        """Print the members' warnings that are new since the previous call."""
        known = self._known | _submission_warnings
        self._known = known | set(job.warnings)
        for warning in job.warnings:
            if warning not in known and all(warning != skip.text for skip in job.skips):
                print_stderr(f"warning: {warning}")

    def print_mode(self, job: JobDetails) -> None:
        """Print the job's machines and its mode, at first and after each change."""
        if (text := machines_text(job)) and text != self._mode:
            self._mode = text
            print_stderr(text)

    def poll(self, status: Callable[[], JobDetails | None]) -> None:
        """Print new warnings and the progress of installations, at most once per interval."""
        if time.monotonic() < self._next_poll_s:
            return
        self._next_poll_s = time.monotonic() + _INTERVAL_S
        with contextlib.suppress(DaemonError):  # the caller reports a missing daemon
            if (job := status()) is not None:
                self.print_warnings(job)
                self.print_mode(job)
                if Activity.INSTALLING in job.activities and job.reason != self._progress:
                    print_stderr(f"note: {job.reason}")
                self._progress = job.reason
