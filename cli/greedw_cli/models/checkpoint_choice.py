"""Select and load the checkpoint that ``export`` and ``predict`` use.

Without a job's id, they take the newest job or run, and fail if newer weights than those on this
machine may exist. With an id, they take what this machine has, with a warning.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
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
    run_times,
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
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.cluster.node.status import JobStage, JobStatus
from greedw_p2p.compute.jobs.model_labels import ModelLabels
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.data.input_files import open_regular
from greedw_p2p.description.kinds import is_benchmark, training_kinds
from greedw_p2p.description.progress import JobPhase, JobState
from greedw_p2p.errors import Cause, CheckpointError, DaemonError

_CALL_TIMEOUT_S: Final = 2.0
_ELSEWHERE: Final = "run this command on a machine that took part until the end"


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
    """Load the newest intact checkpoint of ``job``, or of the newest job if that is None.

    For a run whose script has computed the last steps, load the weights that it has stored.

    Raises:
        DaemonError: there is no checkpoint, the job id is ambiguous, or an unnamed job's
            weights are outdated.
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
        loaded = _load_own_weights(directory, training)
        outdated, remarks = [], []
    else:
        loaded = _load_newest(store, ResumeRequest(job=chosen or ""), damaged)
        for reason in damaged.values():
            print_stderr(f"warning: skipped a damaged checkpoint: {reason}")
        spec = loaded.job.spec
        OwnWeightFiles(directory, spec.run or spec.id).require_usable_states()
        outdated = list(_newer_weights(directory, loaded.job, known, trainings))
        remarks = list(unfinished_warnings(loaded.job, known))
    if not job:
        newer = _newer_work(directory, loaded, known, trainings)
        _refuse(loaded.job, [*newer, *outdated])
    for warning in outdated or remarks:
        print_stderr(f"warning: {warning}")
    return loaded


def _refuse(saved: JobState, reasons: Sequence[str]) -> None:
    if reasons:
        job = saved.spec.id
        raise DaemonError(
            reasons[0],
            hint=f"to use the weights that this machine has of {job}, name it: greedw export "
            f"{job}, or greedw predict --job {job}",
        )


def _newer_work(
    directory: Path,
    loaded: LoadedCheckpoint,
    known: Sequence[JobStatus],
    trainings: Mapping[str, OwnTraining],
) -> Iterator[str]:
    """Yield a sentence for each job or run that is newer than the loaded weights."""
    spec = loaded.job.spec
    if loaded.stored is None:
        weights = trainings[spec.id].weights
        assert weights is not None, "they have been loaded"
        written_s = weights.written_s
        later = [one for one in known[-1:] if one.id not in weights.earlier_jobs]
    else:
        written_s = loaded.stored.manifest.written_s + 1  # it is rounded down
        later = [*_later_jobs(spec.id, known), *(one for one in known if one.state.is_busy)]
    own = {spec.id, spec.run or spec.id}
    for job in reversed(later):
        if own.isdisjoint((job.id, job.run)) and not is_benchmark(job.kind):
            remedy = _remedy(job)
            yield f"the newer job {job.id} is {job.state}, and has no checkpoint here; {remedy}"
    ordered = {*own, *trainings, *(job.run for job in known)}
    for run, time_s in run_times(directory).items():
        if run not in ordered and time_s > written_s:
            yield f"greedw has no weights of the newer run {run}; use the files that it has saved"


def _newer_weights(
    directory: Path,
    saved: JobState,
    known: Sequence[JobStatus],
    trainings: Mapping[str, OwnTraining],
) -> Iterator[str]:
    """Yield a sentence for each sign that a job's or its run's last weights are elsewhere."""
    yield from outdated_reasons(saved, known)
    for job in known:
        # That machine's command returns before this one learns of the job's end.
        trainer = job.mode.solo_trainer if job.mode and job.id == saved.spec.id else ""
        if trainer and job.state.is_busy and trainer != _machine_name(directory):
            yield f"{trainer} trains {job.id} alone, and has newer weights; {_remedy(job)}"
    if (own := trainings.get(saved.spec.run or "")) and not _has_overtaken(saved, own):
        remedy = own.absence or f"to use them, name the run {own.run}"
        yield (
            f"these weights are from step {saved.spec.steps_before(saved.next_round):,}, but the "
            f"script has reached step {own.step:,} and has newer ones; {remedy}"
        )
    yield from uncommitted_warnings(directory, saved)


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


def _load_own_weights(directory: Path, training: OwnTraining) -> LoadedCheckpoint:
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
    return LoadedCheckpoint(None, weights.job, bytearray(), None, snapshot)


def uncommitted_warnings(directory: Path, saved: JobState) -> Iterator[str]:
    """Yield a warning if a script has read a later state than that of its job's checkpoint."""
    if (run := saved.spec.run) is None:
        return
    records = [record for _, record in RunDirectory.all(directory) if record.id == run]
    if any(one.own_steps for one in records):  # ``_newer_weights`` tells of these steps
        return
    released = ScriptFiles(directory, run).released_step()
    if saved.spec.result_number(saved.spec.rounds) < released < ALL_STEPS:
        return  # the steps are those of a later job, of which ``outdated_reasons`` tells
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


def outdated_reasons(saved: JobState, jobs: Sequence[JobStatus]) -> Iterator[str]:
    """Yield the reasons why a checkpoint is not the result of its job or run.

    ``jobs`` are status entries, oldest first.
    """
    job = saved.spec.id
    for known in (one for one in jobs if one.id == job and one.newest_round > saved.next_round):
        has_ended = known.state.has_ended and known.state is not JobStage.INTERRUPTED
        if has_ended or known.newest_round == known.rounds:
            yield _lag(saved, known)
    continued = (one for one in _later_jobs(job, jobs) if one.run and one.run == saved.spec.run)
    if same_run := [one for one in continued if one.round]:
        yield f"the run of {job} has continued in the job {same_run[-1].id}, with newer weights"


def unfinished_warnings(saved: JobState, jobs: Sequence[JobStatus]) -> Iterator[str]:
    """Yield a warning if a checkpoint is from a job that may still be training."""
    job, rounds = saved.spec.id, saved.next_round
    known = next((one for one in jobs if one.id == job), None)
    if known is None or known.state in {JobStage.INTERRUPTED, JobStage.WAITING}:
        if saved.phase is JobPhase.RUNNING and rounds < saved.spec.rounds:
            yield (
                f"these weights are from round {rounds:,} of {saved.spec.rounds:,}, and this "
                f"machine has not seen the end of {job}; other machines may have newer ones"
            )
    elif known.newest_round > rounds:
        yield _lag(saved, known)


def _lag(saved: JobState, job: JobStatus) -> str:
    return (
        f"these weights are from round {saved.next_round:,}, but {job.id} is {job.state} at round "
        f"{job.newest_round:,}; {_remedy(job)}"
    )


def _remedy(job: JobStatus) -> str:
    if not job.state.has_ended:
        return f"to wait for it: greedw jobs {job.id}"
    if job.state is JobStage.PAUSED and Cause.named(job.cause) is Cause.DEVICE_LOST:
        return (
            "a device has failed, and its copy of the newest weights is lost. If another machine "
            "took part, run this command there"
        )
    return _ELSEWHERE if job.round > job.first_round else "it has computed no round"


def _later_jobs(job: str, jobs: Sequence[JobStatus]) -> list[JobStatus]:
    return list(dropwhile(lambda one: one.id != job, jobs))[1:]


def _machine_name(directory: Path) -> str:
    try:
        return ControlClient(directory, _CALL_TIMEOUT_S, starting_s=0).send(calls.GetStatus()).name
    except DaemonError:
        return ""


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
        return Snapshot(open_regular(path))
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error


def running_jobs(directory: Path) -> dict[str, str]:
    """Return the active jobs' kinds by id, or an empty dict if no daemon responds."""
    try:
        jobs = ControlClient(directory, _CALL_TIMEOUT_S, starting_s=0).send(calls.GetJobs()).jobs
    except DaemonError:
        return {}
    return {job.id: job.kind for job in jobs if job.state.is_busy}
