"""The checkpoint that ``export`` and ``predict`` take, and what a user should know of it."""

from pathlib import Path
from typing import Final

from greedw_cli.console import explain
from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.early_results import BUSY_STATES
from greedw_daemon.jobs.resumption import ResumeOrder, choose_checkpoint
from greedw_p2p.errors import DaemonError
from greedw_p2p.jobs.spec import JobState

_ASK_S: Final = 2.0


def chosen_checkpoint(directory: Path, job: str | None) -> tuple[StoredCheckpoint, JobState]:
    """Return the newest sound checkpoint of a job, or of any, and how its job stands in it.

    Raises:
        DaemonError: there is none, or it is not clear which one is meant.
    """
    damaged: dict[str, str] = {}
    stored = choose_checkpoint(CheckpointStore(directory), ResumeOrder(job=job or ""), damaged)
    for reason in damaged.values():
        explain(f"warning: a damaged checkpoint was passed over: {reason}")
    state = stored.checkpoint.entry.job
    assert state is not None, "a checkpoint that was chosen has a job"
    # A job may be finished on the machine that has trained it while none of it is here.
    for running in [] if job else _running_jobs(directory):
        if running != state.spec.id:
            explain(
                f"warning: this is the older job {state.spec.id}: {running} still runs, and has "
                f"no checkpoint here yet; to wait for it: greedw jobs {running}"
            )
    return stored, state


def _running_jobs(directory: Path) -> list[str]:
    """Return the jobs that have not ended; none where no daemon tells, since none has to run."""
    try:
        jobs = ControlClient(directory, _ASK_S, starting_s=0).call("jobs")["jobs"]
    except DaemonError:
        return []
    return [job["id"] for job in jobs if job["state"] in BUSY_STATES]
