"""Going on from a checkpoint: which one a user means, and the job that follows from it."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Self

import msgspec

from greedw_daemon.checkpoints.store import CheckpointStore, StoredCheckpoint
from greedw_daemon.jobs.local_order import LOCAL_STEPS_MAX
from greedw_daemon.jobs.order import LeftOut
from greedw_p2p.errors import CheckpointError, DaemonError, Exit
from greedw_p2p.ids import JobId
from greedw_p2p.jobs.kinds import PROGRAM, training_kinds
from greedw_p2p.jobs.spec import JobSpec, JobState
from greedw_p2p.limits import TEXT_CHARS_MAX
from greedw_p2p.optim.settings import LEARNING_RATE_MAX

_NAME_CHARS_MAX: Final = 30
"""Of a program's name in the ids of its jobs, which people type."""

_ELSEWHERE: Final = (
    "another member may have one: try there, or copy the directory here; if greedw jobs shows that "
    "the job runs, wait for it; one that ended before its first checkpoint is to be started "
    "again: greedw train"
)


class ResumeOrder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a user wants to go on with.

    ``job`` is an id or its beginning, empty for the job of the newest checkpoint; ``checkpoint`` a
    directory to use instead; ``epochs`` replaces the number of epochs of the whole job, and
    ``learning_rate`` that of the rounds to come; ``local_steps`` how many a round has from then on.
    Members ``without`` which it goes on are added to
    those that it was started without, unless ``all_members`` are taken in again.
    """

    job: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""
    checkpoint: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)] = ""
    epochs: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] | None = None
    learning_rate: Annotated[float, msgspec.Meta(gt=0, le=LEARNING_RATE_MAX)] | None = None
    local_steps: Annotated[int, msgspec.Meta(ge=1, le=LOCAL_STEPS_MAX)] | None = None
    without: LeftOut = ()
    all_members: bool = False

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> Self:
        """Check what a command sent.

        Raises:
            DaemonError: a value is out of range (exit 2).
        """
        try:
            return msgspec.convert(arguments, cls)
        except msgspec.ValidationError as error:
            raise DaemonError(f"resume: {error}", exit_code=Exit.WRONG_USAGE) from error


def choose_checkpoint(
    store: CheckpointStore, order: ResumeOrder, damaged: dict[str, str] | None = None
) -> StoredCheckpoint:
    """Return the checkpoint that a user means, verified. Blocks while it is read.

    Args:
        store: the checkpoints of this node.
        order: what the user wants.
        damaged: filled with the directories that were passed over, and why.

    Raises:
        DaemonError: there is none, it is damaged, or it is not clear which one is meant.
    """
    if order.checkpoint:
        return _given(store, order)
    job = _job_of(store, order.job) if order.job else None
    damaged = {} if damaged is None else damaged
    found = _newest(store, job, damaged)
    if found is not None:
        return found
    if job is None:
        raise DaemonError(f"there is no checkpoint in {store.root}", hint=_ELSEWHERE)
    raise DaemonError(
        f"no checkpoint of the job {job} in {store.root / job} can be read: "
        f"{'; '.join(damaged.values()) or 'there is none'}",
        hint=_ELSEWHERE,
    )


def resumed_spec(stored: StoredCheckpoint, order: ResumeOrder) -> JobSpec:
    """Return the spec of the job that goes on from a checkpoint, under an id of its own.

    Raises:
        DaemonError: nothing is left to do, or fewer epochs are asked for than are done.
    """
    job = stored.checkpoint.entry.job
    if job is None:
        raise DaemonError(f"{stored.path} holds no job", exit_code=Exit.WRONG_USAGE)
    spec = job.spec
    if order.epochs is None and job.has_reached_target:
        target = "target accuracy" if spec.held_out else "tolerance"
        raise DaemonError(
            f"nothing is left to do: the job {spec.id} has reached its {target}",
            hint=f"to go on without one: greedw resume {spec.id} --epochs {spec.epochs}",
            exit_code=Exit.WRONG_USAGE,
        )
    if order.learning_rate is not None and spec.kind not in {*training_kinds(), PROGRAM}:
        raise DaemonError(f"a job of {spec.kind} has no learning rate", exit_code=Exit.WRONG_USAGE)
    epochs = spec.epochs if order.epochs is None else order.epochs
    if epochs * spec.rounds_per_epoch < job.next_round or _is_done(job, epochs):
        done = -(-job.next_round // spec.rounds_per_epoch)
        raise DaemonError(
            f"nothing is left to do: the job {spec.id} stands after round {job.next_round} in "
            f"epoch {done}, and {epochs} epochs are asked for",
            hint=f"to train on: greedw resume {spec.id} --epochs N, with N above {done}",
            exit_code=Exit.WRONG_USAGE,
        )
    program = spec.program
    if program is not None and order.learning_rate is not None:
        factor = program.group_rate_factor * order.learning_rate / spec.learning_rate
        program = msgspec.structs.replace(program, group_rate_factor=factor)
    return msgspec.structs.replace(
        spec,
        program=program,
        id=new_job_id(spec.id.rpartition("-")[0] if spec.kind == PROGRAM else spec.kind),
        epochs=epochs,
        learning_rate=order.learning_rate or spec.learning_rate,
        first_round=job.next_round,
        resumed_from=spec.id,
        target_accuracy=0.0 if job.has_reached_target else spec.target_accuracy,
        target_loss=0.0 if job.has_reached_target else spec.target_loss,
    )


def resumed_answer(
    spec: JobSpec, stored: StoredCheckpoint, warnings: tuple[str, ...]
) -> dict[str, Any]:
    """Return what a command is told of the job that goes on."""
    return {
        "job": spec.id,
        "resumed_from": spec.resumed_from,
        "round": spec.first_round,
        "rounds": spec.rounds,
        "checkpoint": str(stored.path),
        "checkpoint_written": stored.manifest.written_s,
        "warnings": list(warnings),
    }


def warnings_of(
    spec: JobSpec, order: ResumeOrder, damaged: Mapping[str, str], stood_at: int
) -> tuple[str, ...]:
    """Return what a user should know of a job that goes on, and that nobody asked for.

    Args:
        spec: the job that goes on.
        order: what the user wants.
        damaged: the checkpoints that were passed over, and why.
        stood_at: the rounds that the job before is known here to have done.
    """
    told = [f"a damaged checkpoint was passed over: {reason}" for reason in damaged.values()]
    if stood_at > spec.first_round:
        which = "this checkpoint" if order.checkpoint else "the newest sound checkpoint here"
        told.append(
            f"the job stood at round {stood_at:,}; {which} is of round {spec.first_round:,}; "
            "another member may have a newer one: greedw resume there"
        )
    return tuple(told)


def new_job_id(name: str) -> JobId:
    """Return an id that no job has yet, named after its kind or after a user's program."""
    plain = re.sub(r"[^0-9a-z]+", "-", name.lower()).strip("-")[:_NAME_CHARS_MAX].strip("-")
    return JobId(f"{plain or PROGRAM}-{os.urandom(3).hex()}")


def _given(store: CheckpointStore, order: ResumeOrder) -> StoredCheckpoint:
    """Return the checkpoint in the directory that a user names."""
    try:
        stored = store.read(Path(order.checkpoint))
    except CheckpointError as error:
        raise DaemonError(
            f"the checkpoint cannot be used: {error}",
            hint=f"this node's own are in {store.root}, a directory for each",
        ) from error
    job = stored.checkpoint.entry.job
    if job is None or not job.spec.id.startswith(order.job):
        found = "no job" if job is None else f"the job {job.spec.id}"
        raise DaemonError(
            f"{stored.path} is a checkpoint of {found}, not of {order.job or 'one'}",
            exit_code=Exit.WRONG_USAGE,
        )
    return stored


def _job_of(store: CheckpointStore, given: str) -> JobId:
    """Return the job with a checkpoint here whose id is, or begins with, what a user gave."""
    known = store.jobs()
    if given in known:
        return JobId(given)
    found = [job for job in known if job.startswith(given)]
    if not found:
        raise DaemonError(
            f"there is no checkpoint of a job {given!r} in {store.root}", hint=_ELSEWHERE
        )
    if len(found) > 1:
        raise DaemonError(
            f"{given!r} is the beginning of more than one id",
            hint=f"give one of: {', '.join(found)}",
            exit_code=Exit.WRONG_USAGE,
        )
    return found[0]


def _newest(
    store: CheckpointStore, job: JobId | None, damaged: dict[str, str]
) -> StoredCheckpoint | None:
    """Return the newest checkpoint of the job, or of any job."""

    def note(path: Path, error: CheckpointError) -> None:
        damaged[str(path)] = str(error)

    if job is not None:
        return store.newest(job=job, on_damaged=note)
    for stored in store.listed(on_damaged=note):
        state = stored.checkpoint.entry.job
        if state is not None:
            return store.newest(job=state.spec.id, on_damaged=note)
    return None


def _is_done(job: JobState, epochs: int) -> bool:
    """Tell whether a job has neither a round nor the last look at the accuracy before it."""
    spec = job.spec
    is_scored = spec.held_out == 0 or job.evaluated == job.next_round
    return epochs * spec.rounds_per_epoch == job.next_round and is_scored
