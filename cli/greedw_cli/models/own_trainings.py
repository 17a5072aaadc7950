"""Finds the runs whose newest weights are in no checkpoint, because a script has computed them."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from greedw_daemon.checkpoints.own_weights import OwnWeightFiles, OwnWeights, list_own_weights
from greedw_daemon.checkpoints.store import StoredCheckpoint
from greedw_daemon.cluster.state_dir import read_history
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.whole_runs.directories import sent_record_path, sent_run_ids
from greedw_p2p.cluster.log.history import UNCOUNTED_STEPS, OwnSteps, RunState
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.data.input_files import open_regular
from greedw_p2p.errors import CheckpointError, DaemonError, Exit, StateDirError


@dataclass(frozen=True, slots=True)
class OwnTraining:
    """A run whose script had computed ``step`` steps at the Unix time ``time_s``."""

    run: str
    step: int
    time_s: float
    state: RunState | None = None
    machine: str = "this machine"
    pending_job: str | None = None
    weights: OwnWeights | None = None
    is_undistributed: bool = False

    @property
    def absence(self) -> str:
        """Why this machine lacks the weights; empty if it has them."""
        if self.weights is not None:
            return self.weights.error and f"they could not be stored: {self.weights.error}"
        if self.is_undistributed:
            return "greedw stores none for a script that it cannot distribute"
        if self.state is RunState.RUNNING:
            return f"its script stores them on {self.machine} at the end of its training"
        if self.state is RunState.INTERRUPTED:
            return f"its script has died; restart it on {self.machine}: greedw resume {self.run}"
        return f"only {self.machine} can have them, until greedw clean removes them"


def own_trainings(state_dir: Path) -> dict[str, OwnTraining]:
    """Return the trainings of all machines by run. Local files are more recent than the history."""
    found: dict[str, OwnTraining] = {}
    with suppress(StateDirError):
        history = read_history(state_dir)
        for run in () if history is None else history.runs:
            if not run.is_check and (step := _step_of(run.own_steps, run.state)) is not None:
                details = (
                    run.state,
                    run.machine,
                    run.own_job,
                    None,
                    run.own_steps == UNCOUNTED_STEPS,
                )
                found[run.id] = OwnTraining(run.id, step, run.version / 1e3, *details)
    for directory, record in RunDirectory.all(state_dir):
        with suppress(OSError):  # it is being deleted
            state = directory.state()
            time_s = (directory.path / "record").stat().st_mtime
            found.pop(record.id, None)
            if not record.is_check and (step := _step_of(record.own_steps, state)) is not None:
                found[record.id] = OwnTraining(
                    record.id,
                    step,
                    time_s,
                    state,
                    pending_job=record.own_job,
                    is_undistributed=record.own_steps == UNCOUNTED_STEPS,
                )
    for name, weights in list_own_weights(state_dir).items():
        known = found.get(name, OwnTraining(name, 0, 0))
        found[name] = replace(
            known, step=weights.job.next_round, time_s=weights.written_s, weights=weights
        )
    return found


def run_times(state_dir: Path) -> dict[str, float]:
    """Return the Unix time of the last change of each run, whatever its kind."""
    times: dict[str, float] = {}
    with suppress(StateDirError):
        if (history := read_history(state_dir)) is not None:
            times = {run.id: run.version / 1e3 for run in history.runs}
    records = {run: sent_record_path(state_dir, run) for run in sent_run_ids(state_dir)}
    records |= {record.id: one.path / "record" for one, record in RunDirectory.all(state_dir)}
    for run, path in records.items():
        with suppress(OSError):  # it is being deleted
            times[run] = path.stat().st_mtime
    return times


def _step_of(own: OwnSteps | None, state: RunState) -> int | None:
    """Return None also for a script that has failed in its first step."""
    return None if own is None or (state is RunState.FAILED and not own.done) else own.done


def named_training(
    trainings: Mapping[str, OwnTraining], given: str, runs_by_job: Mapping[str, str]
) -> OwnTraining | None:
    """Return the training that an id or a prefix names; raises DaemonError if it is ambiguous."""
    if given in trainings or given in runs_by_job:
        return trainings.get(given)
    if not (own := {run for run in trainings if run.startswith(given)}):
        return None
    matches = own | {run for job, run in runs_by_job.items() if job.startswith(given)}
    if len(matches) > 1:
        raise DaemonError(
            f"{given!r} matches more than one job id",
            hint=f"give one of: {', '.join(sorted(matches))}",
            exit_code=Exit.WRONG_USAGE,
        )
    return trainings[own.pop()]


def newest_training(
    trainings: Mapping[str, OwnTraining], checkpoints: Sequence[StoredCheckpoint]
) -> OwnTraining | None:
    """Return the newest training, unless a job has followed it. ``checkpoints`` is newest first."""
    training = max(trainings.values(), key=lambda one: one.time_s, default=None)
    job = next(filter(None, (one.checkpoint.entry.job for one in checkpoints)), None)
    if training is None or job is None or job.spec.run in trainings:
        return training
    if training.weights is not None and job.spec.id in training.weights.earlier_jobs:
        return training
    copies = (one for one in checkpoints if one.checkpoint.entry.job == job)
    written_s = min(one.manifest.written_s for one in copies)
    return training if written_s < int(training.time_s) else None


def open_weights(state_dir: Path, run: str) -> Snapshot:
    """Return a run's verified state; raises CheckpointError."""
    path = OwnWeightFiles(state_dir, run).state
    try:
        snapshot = Snapshot(open_regular(path))
        snapshot.verify()
    except (OSError, CheckpointError) as error:
        raise CheckpointError(
            f"the weights in {path} cannot be used: {error}",
            hint="use the files that the script has saved",
        ) from error
    return snapshot
