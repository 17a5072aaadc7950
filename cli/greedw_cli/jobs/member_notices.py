"""Notices about members that load a job after its submission: late joiners, and queued jobs."""

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.jobs.time_text import machines_text
from greedw_cli.status_details import JobDetails
from greedw_daemon.jobs.replies import StepLimit
from greedw_p2p.errors import DaemonError
from greedw_p2p.node.status import Activity, JobStage

_INTERVAL_S: Final = 3.0

_MODE_LINES: Final = 2
_MODE_PERIOD_S: Final = 300.0
"""A job may try several modes, so only this many are printed within this time."""

_UNKNOWN_MACHINES: Final = (
    "note: after the daemon's restart, only greedw status shows changes of this job's machines"
)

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
        self._mode = ""
        self._most_machines = 0
        self._mode_times_s = deque([-math.inf] * _MODE_LINES, maxlen=_MODE_LINES)
        self._is_installing = False
        self.step_limit: StepLimit | None = None
        self.expected: set[str] = set()
        """The machines that are to compute once they have loaded the job."""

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
        if job.timing is None and self._mode and job.state is JobStage.RUNNING:
            self._mode = ""  # a restarted daemon does not time the job, so the last line goes stale
            print_stderr(_UNKNOWN_MACHINES)
        # Until a script's first round, the machines include those that are still loading.
        is_starting = job.run is not None and job.round <= job.first_round
        if job.timing is None or (is_starting and not job.timing.single_node):
            return
        parts = None if self.step_limit is None else self.step_limit.parts
        # A trial round of single-node mode is no change.
        mode = machines_text(replace(job, timing=replace(job.timing, parallel_rounds=0)), parts)
        self._most_machines = max(self._most_machines, len(job.timing.machines))
        if len(job.timing.machines) == 1 < self._most_machines:
            # A line for the last machine's change of mode would delay that for the others' return.
            (mode,) = job.timing.machines
        if mode == self._mode or time.monotonic() - self._mode_times_s[0] < _MODE_PERIOD_S:
            return
        self._mode = mode
        text = machines_text(job, parts)
        self._mode_times_s.append(time.monotonic())
        if late := self._late_machines(job):
            text += f" Not ready yet: {formatting.listing(late)}. A machine joins when it is ready."
        print_stderr(text)

    def _late_machines(self, job: JobDetails) -> list[str]:
        # A machine that is left out has its own warning.
        if job.timing is None or job.state.has_ended or job.warnings or self.step_limit:
            return []
        standby = () if job.mode is None else job.mode.standby
        return sorted(self.expected.difference(job.timing.machines, standby))

    def poll(self, status: Callable[[], JobDetails | None]) -> None:
        """Print new warnings and the start of installations, at most once per interval."""
        if time.monotonic() < self._next_poll_s:
            return
        self._next_poll_s = time.monotonic() + _INTERVAL_S
        with contextlib.suppress(DaemonError):  # the caller reports a missing daemon
            if (job := status()) is not None:
                self.print_warnings(job)
                self.print_mode(job)
                is_installing = Activity.INSTALLING in job.activities
                if is_installing and not self._is_installing:
                    print_stderr(f"note: {job.reason}")
                self._is_installing = is_installing
