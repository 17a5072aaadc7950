"""Select a job by a prefix of its id, or default to the running job."""

from collections.abc import Sequence
from typing import Final

import msgspec

from greedw_cli.daemon import convert, fetch_status
from greedw_cli.status_details import JobDetails
from greedw_daemon.control.client import ControlClient
from greedw_daemon.runs.status import RunStatus
from greedw_p2p.errors import DaemonError, Exit

ENDED: Final = frozenset({"finished", "paused", "stopped", "failed", "interrupted"})
_LIST_HINT: Final = "greedw jobs lists them"


class JobList(msgspec.Struct, frozen=True):
    """The jobs and runs in a daemon's response, newest last."""

    jobs: tuple[JobDetails, ...]
    runs: tuple[RunStatus, ...] = ()
    prepared: bool = True
    """Whether the node is in a cluster."""

    def run_named(self, given: str) -> RunStatus | None:
        """Return the run that an id or a prefix names, also through one of its jobs.

        The result is None unless all matching ids belong to that run.
        """
        owners = {job.id: job.run or job.id for job in self.jobs} | {r.id: r.id for r in self.runs}
        named = {run for name, run in owners.items() if name == given} or {
            run for name, run in owners.items() if given and name.startswith(given)
        }
        return next((run for run in self.runs if named == {run.id}), None)

    def continuation_of(self, given: str) -> JobDetails | None:
        """Return the newest job of a job's run; None if the daemon does not know the given job.

        A daemon that has just restarted may know only earlier jobs of the run.
        """
        job = next((job for job in self.jobs if job.id == given), None)
        run = None if job is None else self.run_named(given)
        return (None if run is None else self.job_of(run)) or job

    def job_of(self, run: RunStatus) -> JobDetails | None:
        """Return a run's newest job."""
        return next((job for job in self.jobs if job.id == run.job), None)


def current_runs(client: ControlClient) -> JobList:
    """Return the jobs and runs, after the daemon has read the local runs again."""
    try:
        client.call("refresh_runs")
    except DaemonError as error:
        if error.exit_code != Exit.INCOMPATIBLE:  # an older daemon, or one without a cluster
            raise
    return convert(fetch_status(client), JobList)


def known_jobs(client: ControlClient) -> tuple[JobDetails, ...]:
    """Return the jobs that the daemon knows, newest last."""
    return convert(fetch_status(client), JobList).jobs


def choose_job(jobs: Sequence[JobDetails], given: str | None) -> JobDetails:
    """Return the job whose id equals or starts with ``given``; by default, the running job.

    If no job is running, the default is the one that is starting, or else the only queued one.

    Raises:
        DaemonError: no job matches, or several do (exit code 2).
    """
    if given is None:
        active = [job for job in jobs if job.state not in ENDED]
        if not active:
            raise DaemonError("no job is running", hint=_LIST_HINT)
        started = [job for job in active if job.state not in {"queued", "preparing"}]
        starting = [job for job in active if job.state == "preparing"]
        return _single_match(started or starting or active, "more than one job is running")
    exact = [job for job in jobs if job.id == given]
    matches = exact or [job for job in jobs if given and job.id.startswith(given)]
    if not matches:
        raise DaemonError(f"there is no job {given!r} here", hint=_LIST_HINT)
    return _single_match(matches, f"{given!r} matches more than one job id")


def _single_match(matches: Sequence[JobDetails], ambiguity: str) -> JobDetails:
    if len(matches) > 1:
        ids = ", ".join(job.id for job in matches)
        raise DaemonError(ambiguity, hint=f"specify one of: {ids}", exit_code=Exit.WRONG_USAGE)
    return matches[0]
