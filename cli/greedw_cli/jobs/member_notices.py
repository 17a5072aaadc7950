"""Notices about members that load a job after its submission: late joiners, and queued jobs."""

import contextlib
import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from greedw_cli import formatting
from greedw_cli.console import print_stderr
from greedw_cli.jobs.job_text import quorum_advice
from greedw_cli.jobs.time_text import machines_text
from greedw_cli.status_details import JobDetails
from greedw_daemon.jobs.replies import StepLimit
from greedw_p2p.cluster.node.status import Activity, JobStage, JobTiming
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.errors import DaemonError

_INTERVAL_S: Final = 3.0

_QUORUM: Final = "quorum"
_QUORUM_COST_S: Final = 10.0

_LASTING_CHANGE_S: Final = 30.0
"""A shorter change of the machines or the mode, such as a drop-out or a trial, is not printed."""

_UNKNOWN_MACHINES: Final = (
    f"note: {script_machine()} has rejoined the cluster, so only greedw status shows further "
    "changes of this job's machines"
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
        self._printed_machines: set[str] = set()
        self._outdated_since_s: float | None = None
        """The time since which the job has differed from the last printed mode."""

        self._is_installing = False
        self._quorum_costs_since_s: float | None = None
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
        """Print the job's machines and its mode, at first and after each lasting change."""
        if job.timing is None and self._mode and job.state is JobStage.RUNNING:
            self._mode = ""  # a new incarnation does not time the job, so the last line goes stale
            print_stderr(_UNKNOWN_MACHINES)
        # Until a script's first round, the machines include those that are still loading.
        is_starting = job.run is not None and job.round <= job.first_round
        if job.timing is None or (is_starting and not job.timing.single_node):
            return
        parts = None if self.step_limit is None else self.step_limit.parts
        # A trial round of single-node mode is no change.
        mode = machines_text(replace(job, timing=replace(job.timing, parallel_rounds=0)), parts)
        if mode == self._mode:
            self._outdated_since_s = None
            return
        if not self._is_change_due(job.timing, has_ended=job.state.has_ended):
            if self._outdated_since_s is None:
                self._outdated_since_s = time.monotonic()
            return
        self._mode = mode
        self._outdated_since_s = None
        self._printed_machines.update(job.timing.machines)
        text = machines_text(job, parts)
        if late := self._late_machines(job):
            text += f" Not ready yet: {formatting.listing(late)}. A machine joins when it is ready."
        if idle := sorted(self._idle_machines(job).difference(late)):
            text += f" Not computing: {formatting.listing(idle)}; greedw status says why."
        print_stderr(text)

    def _is_change_due(self, timing: JobTiming, *, has_ended: bool) -> bool:
        # A machine's first round cannot repeat, so its line needs no delay.
        if not self._mode or not self._printed_machines.issuperset(timing.machines):
            return True
        if self._outdated_since_s is None:
            # The last batch may be too short for all machines, which is no change.
            return has_ended and timing.single_node
        return has_ended or time.monotonic() - self._outdated_since_s >= _LASTING_CHANGE_S

    def print_quorum_advice(self, job: JobDetails) -> None:
        """Print once how to avoid the cost of the quorum, if that cost has lasted."""
        if not (advice := quorum_advice(job)) or _QUORUM in self._known:
            self._quorum_costs_since_s = None
        elif self._quorum_costs_since_s is None:
            self._quorum_costs_since_s = time.monotonic()
        elif time.monotonic() - self._quorum_costs_since_s >= _QUORUM_COST_S:
            self._known.add(_QUORUM)
            print_stderr(f"note: {advice}")

    def _late_machines(self, job: JobDetails) -> list[str]:
        # A machine that is left out has its own warning.
        if job.timing is None or job.state.has_ended or job.warnings or self.step_limit:
            return []
        standby = () if job.mode is None else job.mode.standby
        return sorted(self.expected.difference(job.timing.machines, standby))

    def _idle_machines(self, job: JobDetails) -> set[str]:
        """Return the machines on standby, and those that have computed before but do not now."""
        if job.timing is None or job.state.has_ended:
            return set()
        standby = () if job.mode is None else job.mode.standby
        return self._printed_machines.union(standby).difference(job.timing.machines)

    def poll(self, status: Callable[[], JobDetails | None]) -> None:
        """Print new warnings and the start of installations, at most once per interval."""
        if time.monotonic() < self._next_poll_s:
            return
        self._next_poll_s = time.monotonic() + _INTERVAL_S
        with contextlib.suppress(DaemonError):  # the caller reports a missing daemon
            if (job := status()) is not None:
                self.print_warnings(job)
                self.print_mode(job)
                self.print_quorum_advice(job)
                is_installing = Activity.INSTALLING in job.activities
                if is_installing and not self._is_installing:
                    print_stderr(f"note: {job.reason}")
                self._is_installing = is_installing
