"""Stops the jobs that a script or ``greedw stop`` could not stop, for lack of a daemon or quorum.

The request is an empty file in the run's directory. It needs no free block, and outlasts the script
and the daemon. A job's id is never used again, so the file stays.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_daemon.runs.directory import DIRECTORY, RunDirectory
from greedw_p2p.cluster.log.ledger import Ledger
from greedw_p2p.errors import DaemonError

UNUSED_JOB: Final = "the script no longer uses this job"
_PREFIX: Final = "abandoned-"

StopJob = Callable[[str, str], Awaitable[None]]
"""Stops a job, given its id and the reason; raises DaemonError."""


def abandon_job(run: RunDirectory, job: str) -> None:
    """Ask this machine's daemon to stop a run's job as soon as it can."""
    with suppress(OSError):  # the job then runs to its end
        (run.path / f"{_PREFIX}{job}").touch()


def is_job_abandoned(run: RunDirectory, job: str) -> bool:
    """Return whether ``abandon_job`` has been called."""
    return (run.path / f"{_PREFIX}{job}").exists()


async def stop_abandoned_jobs(state_dir: Path, ledger: Ledger, stop: StopJob) -> None:
    """Try once to stop the abandoned jobs that are running or queued."""
    jobs = (job.spec for job in (ledger.running_job, *ledger.entry.queue) if job is not None)
    if active := {spec.id for spec in jobs if spec.run is not None}:
        for job in sorted(active & await asyncio.to_thread(_abandoned_jobs, state_dir)):
            with suppress(DaemonError):
                await stop(job, UNUSED_JOB)


def _abandoned_jobs(state_dir: Path) -> set[str]:
    try:
        paths = (state_dir / DIRECTORY).glob(f"*/{_PREFIX}*")
        return {path.name.removeprefix(_PREFIX) for path in paths}
    except OSError:  # a run is being deleted
        return set()
