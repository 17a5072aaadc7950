"""Select and load the checkpoint that ``export`` and ``predict`` use."""

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from pathlib import Path
from typing import Final

from greedw_cli.console import print_stderr
from greedw_cli.models.own_trainings import (
    OwnTraining,
    named_training,
    newest_training,
    open_weights,
    own_trainings,
)
from greedw_daemon.checkpoints.own_weights import OwnWeightFiles
from greedw_daemon.checkpoints.store import READ_ATTEMPTS, STATE, CheckpointStore, StoredCheckpoint
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.history.job_history import stored_status_entries
from greedw_daemon.jobs.resumption import ResumeRequest, choose_checkpoint
from greedw_daemon.runs.directory import RunDirectory
from greedw_daemon.runs.script_files import ScriptFiles
from greedw_daemon.store.entries import ALL_STEPS
from greedw_p2p.description.kinds import is_benchmark, training_kinds
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import CheckpointError, DaemonError
from greedw_p2p.jobs.model_labels import ModelLabels
from greedw_p2p.log.history import RunState
from greedw_p2p.node.status import JobStage, JobStatus
from greedw_p2p.snapshot import Snapshot

_CALL_TIMEOUT_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class LoadedCheckpoint:
    """A checkpoint in memory; a running job may remove its directory at any time.

    ``model_labels`` holds a built-in model's labels and vocabulary; it is None for other jobs and
    for older checkpoints. ``snapshot`` is the open state file if the job's program defines
    ``optimizer()``, because ``state`` lacks that optimizer's state.

    A script's own weights have no ``stored`` checkpoint, and are all in ``snapshot``.
    """

    stored: StoredCheckpoint | None
    job: JobState
    state: bytearray
    model_labels: ModelLabels | None
    snapshot: Snapshot | None = None


def load_checkpoint(directory: Path, job: str | None) -> LoadedCheckpoint:
    """Load the newest intact checkpoint of ``job``, or of any job if ``job`` is None.

    For a run whose script has computed the last steps, load the weights that it has stored.

    Raises:
        DaemonError: there is no checkpoint, or the job id is ambiguous.
        CheckpointError: the checkpoint cannot be read.
    """
    damaged: dict[str, str] = {}
    store, known = CheckpointStore(directory), _known_jobs(directory)
    trainings = own_trainings(directory)
    checkpoints = list(store.list_checkpoints(on_damaged=lambda _path, _error: None))
    saved = [state for one in checkpoints if (state := one.checkpoint.entry.job)]
    if job:
        runs: dict[str, str] = {one.spec.id: one.spec.run or one.spec.id for one in saved}
        training = named_training(trainings, job, runs)
    else:
        training = newest_training(trainings, checkpoints)
    if training is None:
        chosen = job and _resolve(job, known, store.jobs())
    else:
        chosen = _substitute_for(training, saved)
    if training is not None and chosen is None:
        return _load_own_weights(directory, training, known, is_named=bool(job))
    loaded = _load_newest(store, ResumeRequest(job=chosen or ""), damaged)
    for reason in damaged.values():
        print_stderr(f"warning: skipped a damaged checkpoint: {reason}")
    state = loaded.job
    OwnWeightFiles(directory, state.spec.run or state.spec.id).require_usable_states()
    # A job can be finished on its solo trainer before this machine has any checkpoint of it.
    for running in () if job else running_jobs(directory):
        if running != state.spec.id:
            print_stderr(
                f"warning: using the older job {state.spec.id}: {running} is still running and "
                f"has no checkpoint here yet; to wait for it: greedw jobs {running}"
            )
    warnings = list(outdated_warnings(state, known, is_named=bool(job)))
    if (own := trainings.get(state.spec.run or "")) and not _has_overtaken(state, own):
        remedy = own.absence or f"to use them, name the run {own.run}"
        warnings.append(
            f"these weights are from step {state.spec.steps_before(state.next_round):,}, but the "
            f"script has reached step {own.step:,} and has newer ones; {remedy}"
        )
    for warning in warnings or uncommitted_warnings(directory, state):
        print_stderr(f"warning: {warning}")
    return loaded


def _substitute_for(training: OwnTraining, saved: Sequence[JobState]) -> str | None:
    """Return the job of the same run whose checkpoint is the best that this machine has, if any."""
    job = next((one for one in saved if one.spec.run == training.run), None)
    if job is not None and (training.absence or _has_overtaken(job, training)):
        return job.spec.id
    return None


def _has_overtaken(job: JobState, training: OwnTraining) -> bool:
    """Return whether the members have continued a training beyond its script's last step."""
    is_continued = job.spec.id == training.pending_job and training.state is not RunState.FINISHED
    return is_continued and job.spec.steps_before(job.next_round) > training.step


def _load_own_weights(
    directory: Path, training: OwnTraining, known: Sequence[JobStatus], *, is_named: bool
) -> LoadedCheckpoint:
    run, weights = training.run, training.weights
    OwnWeightFiles(directory, run).require_usable_states()
    if weights is None or weights.error:
        raise DaemonError(
            f"the weights of {run} are not here: {training.absence}",
            hint="use the files that the script has saved, or name another job; greedw jobs "
            "lists them",
        )
    snapshot = open_weights(directory, run)
    if weights.job.phase is JobPhase.STOPPED and training.state is not RunState.FINISHED:
        print_stderr(
            f"warning: the script of {run} has left its training after step {training.step:,}. If "
            "it was interrupted, these weights may include a part of the next step"
        )
    for later in () if is_named else known[-1:]:
        is_other = later.id not in weights.earlier_jobs and later.run != run
        if is_other and (later.round or later.state.is_busy) and not is_benchmark(later.kind):
            print_stderr(f"warning: using the older run {run}: {later.id} has no checkpoint here")
    return LoadedCheckpoint(None, weights.job, bytearray(), None, snapshot)


def uncommitted_warnings(directory: Path, saved: JobState) -> Iterator[str]:
    """Yield a warning if a script has read a later state than that of its job's checkpoint."""
    if (run := saved.spec.run) is None:
        return
    records = [record for _, record in RunDirectory.all(directory) if record.id == run]
    if any(one.own_steps for one in records):  # ``load_checkpoint`` tells of these steps
        return
    released = ScriptFiles(directory, run).released_step()
    if saved.spec.result_number(saved.spec.rounds) < released < ALL_STEPS:
        return  # the steps are those of a later job, of which ``outdated_warnings`` tells
    released_step = released - saved.spec.result_offset if released < ALL_STEPS else 0
    seen = max([released_step, *(one.resume_step for one in records)])
    if seen > (step := saved.spec.steps_before(saved.next_round)):
        yield f"these weights are from step {step:,}, but the script has reached step {seen:,}"


def _resolve(given: str, known: Sequence[JobStatus], stored: Collection[str]) -> str:
    """Replace the id of a run with that of its newest job among the ``stored`` ones."""
    matches = {job.id: job.run or job.id for job in known if job.id.startswith(given)}
    runs = set(matches.values())
    if len(runs) == 1 and runs <= matches.keys():
        jobs = [job.id for job in known if job.run in runs and job.id in stored]
        return str(jobs[-1]) if jobs else given
    if len(matches) > 1 and given not in matches and not matches.keys() <= set(stored):
        print_stderr(f"warning: {given!r} also matches jobs without a checkpoint on this machine")
    return given


def outdated_warnings(
    saved: JobState, jobs: Sequence[JobStatus], *, is_named: bool
) -> Iterator[str]:
    """Yield the reasons for which a checkpoint may not have the weights that the user expects.

    ``jobs`` are status entries, oldest first. ``is_named`` means that the user chose the job.
    """
    job, rounds = saved.spec.id, saved.next_round
    later = dropwhile(lambda one: one.id != job, jobs)
    known = next(later, None)
    elsewhere = "run this command on a machine that took part until the end"
    if known is None or known.state in {JobStage.INTERRUPTED, JobStage.WAITING}:
        if saved.phase is JobPhase.RUNNING and rounds < saved.spec.rounds:
            yield (
                f"these weights are from round {rounds:,} of {saved.spec.rounds:,}, and this "
                f"machine has not seen the end of {job}; other machines may have newer ones"
            )
    elif known.round > rounds:
        advice = f"to wait for it: greedw jobs {job}" if known.state.is_busy else elsewhere
        yield (
            f"these weights are from round {rounds:,}, but {job} is {known.state} at round "
            f"{known.round:,}; {advice}"
        )
    trained = [one for one in later if one.round and not is_benchmark(one.kind)]
    if same_run := [one for one in trained if one.run and one.run == saved.spec.run]:
        yield f"the run of {job} has continued in the job {same_run[-1].id}, with newer weights"
    elif not is_named and trained and not trained[-1].state.is_busy:
        yield f"using the older job {job}: {trained[-1].id} has no checkpoint here; {elsewhere}"


def _known_jobs(directory: Path) -> Sequence[JobStatus]:
    """Return the daemon's jobs, or without a daemon those of the stored history."""
    try:
        return ControlClient(directory, _CALL_TIMEOUT_S, starting_s=0).send(calls.GetJobs()).jobs
    except DaemonError:
        return stored_status_entries(directory)


def _load_newest(
    store: CheckpointStore, request: ResumeRequest, damaged: dict[str, str]
) -> LoadedCheckpoint:
    """Select and read a checkpoint; retry if a newer one replaces it in between."""
    for _ in range(READ_ATTEMPTS):
        stored = choose_checkpoint(store, request, damaged)
        job = stored.checkpoint.entry.job
        assert job is not None, "a selected checkpoint has a job"
        try:
            model_labels = store.read_labels(stored) if job.spec.kind in training_kinds() else None
            snapshot = _open_snapshot(stored.path / STATE) if job.spec.has_optimizer else None
            return LoadedCheckpoint(stored, job, store.load(stored), model_labels, snapshot)
        except CheckpointError:
            if not stored.is_removed:
                raise
    raise DaemonError(
        f"the checkpoints in {store.root} were replaced faster than they could be read",
        hint="try again, or wait until the job has ended",
    )


def _open_snapshot(path: Path) -> Snapshot:
    try:
        return Snapshot(os.open(path, os.O_RDONLY))
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error


def running_jobs(directory: Path) -> dict[str, str]:
    """Return the active jobs' kinds by id, or an empty dict if no daemon responds."""
    try:
        jobs = ControlClient(directory, _CALL_TIMEOUT_S, starting_s=0).send(calls.GetJobs()).jobs
    except DaemonError:
        return {}
    return {job.id: job.kind for job in jobs if job.state.is_busy}
