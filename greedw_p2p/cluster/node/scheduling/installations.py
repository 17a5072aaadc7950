"""Tracks which nodes are installing a job's packages, and which have failed to.

An installing node reports its activity to all members every second. The reports only inform the
user and extend the timeout of a submission; the leader waits for such a node as for any member that
is loading a program. A node whose worker waits for its turn on a GPU reports that as its activity.
If a whole run has the device, the report names it, and a quorum starts without that node.

A node that has an unsuitable device or fails admission reports a failure in the same way. It
repeats the report while the job runs, because the user's machine may have been absent.

The same reports carry a node's ``LoadingStep``. It extends no timeout, because a worker may hang.
"""

from enum import StrEnum
from typing import Final

from greedw_p2p.cluster.node.context import Context
from greedw_p2p.cluster.node.events import InstallProgress
from greedw_p2p.cluster.node.scheduling.job_data import REPORT_TTL_US, join_names
from greedw_p2p.cluster.node.scheduling.queue_storage import REASON_CHARS_MAX
from greedw_p2p.cluster.node.scheduling.refusals import left_out_note
from greedw_p2p.cluster.node.status import Activity
from greedw_p2p.diagnosis import Diagnosis
from greedw_p2p.ids import JobId, MemberId
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX
from greedw_p2p.wire.messages import InstallStatus

INSTALLING: Final = "installing packages"
"""Text that is part of a job's reason while a node installs its packages."""

DEVICE_WAIT: Final = "a script is using the device"
"""The activity of a node whose worker waits for its turn, which is also part of a job's reason."""

UNSUITABLE_REPEAT_US: Final = 5_000_000


class LoadingStep(StrEnum):
    """The activities of a node that is loading a job, other than installations and transfers."""

    STARTING = "starting the worker"
    LOADING = "loading the job"
    IMPORTING = "importing packages and running the set-up"
    CHECKING = "checking the model and the data"
    COMPILING = "compiling kernels and timing a step"
    DOWNLOADING = "downloading the job's state"


_STEPS: Final = tuple(LoadingStep)


def _kind_of(activity: str) -> Activity:
    if activity in _STEPS:
        return Activity.LOADING
    return Activity.DEVICE_WAIT if activity == DEVICE_WAIT else Activity.INSTALLING


class Installations:
    """Sends this node's installation reports, and keeps those of all nodes."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._activities: dict[tuple[JobId, MemberId], tuple[str, int]] = {}
        """The newest activity of each installation, and the time at which it expires."""

        self._whole_runs: dict[tuple[JobId, MemberId], tuple[JobId, int]] = {}
        self._failures: dict[tuple[JobId, MemberId], InstallStatus] = {}
        self._unsuitable: InstallProgress | None = None
        self._repeat_us = 0

    def report(self, event: InstallProgress) -> None:
        """Send the daemon's report to all members, including this node."""
        me, config = self._context.id, self._context.config
        members = () if config is None else config.ids
        texts = event.activity[:TEXT_CHARS_MAX], event.failure[:TEXT_CHARS_MAX]
        if event.activity == DEVICE_WAIT:  # a joining node chooses the source of its state by it
            members = tuple(peer.member.id for peer in self._context.peers.all())
        recipients = members if me in members else (*members, me)
        status = InstallStatus(event.job, *texts, event.diagnosis, event.whole_run)
        self._context.out.send_all(recipients, status)

    def report_unsuitable(self, job: JobId, reason: str, diagnosis: Diagnosis) -> None:
        """Tell all members why this node is left out of a job."""
        # The leader forwards a refusal with this length, and equal warnings are shown once.
        self._unsuitable = InstallProgress(job, "", reason[:REASON_CHARS_MAX], diagnosis)
        self._repeat_us = 0
        self._repeat_unsuitable()

    def _repeat_unsuitable(self) -> None:
        context = self._context
        running = None if context.ledger is None else context.ledger.running_job
        if self._unsuitable is None or running is None or context.now_us < self._repeat_us:
            return
        if running.spec.id == self._unsuitable.job:
            self._repeat_us = context.now_us + UNSUITABLE_REPEAT_US
            self.report(self._unsuitable)

    def on_status(self, sender: MemberId, message: InstallStatus) -> None:
        """Record a node's report."""
        key = message.job, sender
        self._activities.pop(key, None)
        self._whole_runs.pop(key, None)
        if message.whole_run is not None:
            self._whole_runs[key] = message.whole_run, self._context.now_us + REPORT_TTL_US
        if message.activity:
            self._activities[key] = message.activity, self._context.now_us + REPORT_TTL_US
        if message.failure:
            self._failures[key] = message
            if len(self._failures) > MEMBERS_MAX:
                del self._failures[next(iter(self._failures))]

    def tick(self) -> None:
        """Expire the reports of nodes that have stopped sending them, and repeat this node's."""
        self._repeat_unsuitable()
        now_us = self._context.now_us
        self._activities = {k: one for k, one in self._activities.items() if now_us < one[1]}
        self._whole_runs = {k: one for k, one in self._whole_runs.items() if now_us < one[1]}

    def busy_members(self, job: JobId) -> dict[MemberId, JobId]:
        """Return the members that load a job only after a whole run, each with that run."""
        reports = sorted(self._whole_runs.items())
        return {member: run for (of, member), (run, _) in reports if of == job}

    def waiting_members(self, job: JobId) -> list[MemberId]:
        """Return the members whose workers wait until a script has ended its turn."""
        reports = sorted(self._activities.items())
        return [member for (of, member), (text, _) in reports if (of, text) == (job, DEVICE_WAIT)]

    def describe_progress(self, job: JobId) -> str:
        """Describe the installations for a job; empty if there are none."""
        waits = (
            f"the run {run} uses the device of {self._context.name_of(member.node)}"
            for member, run in self.busy_members(job).items()
        )
        activities = (
            f"{DEVICE_WAIT} of {names}; greedw jobs lists the runs"
            if activity == DEVICE_WAIT
            else f"{INSTALLING} on {names}: {activity}"
            for activity, names in self._names_by_activity(job).items()
            if activity not in _STEPS
        )
        return "; ".join((*waits, *activities))

    def describe_steps(self, job: JobId) -> str:
        """Describe the nodes' loading steps for a job; empty if there are none."""
        names = self._names_by_activity(job)
        return "; ".join(f"{step} on {names[step]}" for step in _STEPS if step in names)

    def activities_of(self, job: JobId) -> set[Activity]:
        """Return the kinds of the nodes' reported activities for a job."""
        kinds = set(map(_kind_of, self._names_by_activity(job)))
        return kinds | {Activity.DEVICE_WAIT} if self.busy_members(job) else kinds

    def _names_by_activity(self, job: JobId) -> dict[str, str]:
        names: dict[str, list[str]] = {}
        for (of, member), (activity, _) in sorted(self._activities.items()):
            if of == job:
                names.setdefault(activity, []).append(self._context.name_of(member.node))
        return {activity: join_names(sorted(group)) for activity, group in names.items()}

    def warnings_of(self, job: JobId) -> tuple[str, ...]:
        """Return a warning for each node that lacks a job's packages or is unsuitable."""
        name_of = self._context.name_of
        return tuple(
            left_out_note(name_of(member.node), status.failure, status.diagnosis.cause)
            or f"{name_of(member.node)} cannot run it: {status.failure}"
            for (of, member), status in self._failures.items()
            if of == job
        )
