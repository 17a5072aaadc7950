"""The checkpoint that ``export`` and ``predict`` take, and what a user should know of it."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from greedw_cli.console import explain
from greedw_daemon.checkpoints.store import READ_ATTEMPTS, CheckpointStore, StoredCheckpoint
from greedw_daemon.control.client import ControlClient
from greedw_daemon.jobs.early_results import BUSY_STATES
from greedw_daemon.jobs.resumption import ResumeOrder, choose_checkpoint
from greedw_p2p.errors import CheckpointError, DaemonError
from greedw_p2p.jobs.kinds import training_kinds
from greedw_p2p.jobs.legend import Legend
from greedw_p2p.jobs.spec import JobState

_ASK_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class LoadedCheckpoint:
    """A checkpoint in memory. A running job may remove its directory at any time.

    ``legend`` is that of a built-in model; None for other jobs and for older checkpoints.
    """

    stored: StoredCheckpoint
    job: JobState
    state: bytearray
    legend: Legend | None


def chosen_checkpoint(directory: Path, job: str | None) -> LoadedCheckpoint:
    """Read the newest intact checkpoint of a job, or of any job.

    Raises:
        DaemonError: there is none, or it is not clear which one is meant.
        CheckpointError: it cannot be read.
    """
    damaged: dict[str, str] = {}
    loaded = _load_newest(CheckpointStore(directory), ResumeOrder(job=job or ""), damaged)
    for reason in damaged.values():
        explain(f"warning: a damaged checkpoint was passed over: {reason}")
    state = loaded.job
    # A job may be finished on the machine that has trained it while none of it is here.
    for running in [] if job else _running_jobs(directory):
        if running != state.spec.id:
            explain(
                f"warning: this is the older job {state.spec.id}: {running} still runs, and has "
                f"no checkpoint here yet; to wait for it: greedw jobs {running}"
            )
    return loaded


def _load_newest(
    store: CheckpointStore, order: ResumeOrder, damaged: dict[str, str]
) -> LoadedCheckpoint:
    """Choose and read a checkpoint; choose again if a newer one replaces it in between."""
    for _ in range(READ_ATTEMPTS):
        stored = choose_checkpoint(store, order, damaged)
        job = stored.checkpoint.entry.job
        assert job is not None, "a checkpoint that was chosen has a job"
        try:
            legend = store.legend_of(stored) if job.spec.kind in training_kinds() else None
            return LoadedCheckpoint(stored, job, store.load(stored), legend)
        except CheckpointError:
            if not stored.is_removed:
                raise
    raise DaemonError(
        f"the checkpoints in {store.root} were replaced faster than they could be read",
        hint="try again, or wait until the job has ended",
    )


def _running_jobs(directory: Path) -> list[str]:
    """Return the jobs that have not ended; none where no daemon tells, since none has to run."""
    try:
        jobs = ControlClient(directory, _ASK_S, starting_s=0).call("jobs")["jobs"]
    except DaemonError:
        return []
    return [job["id"] for job in jobs if job["state"] in BUSY_STATES]
