"""A node's job history: each job's progress, audit trail and the rounds that the node missed."""

from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import Counter, JobIdField
from greedw_p2p.jobs.spec import JobState, Text
from greedw_p2p.log.audit import AuditTrail
from greedw_p2p.record import Record

UNWITNESSED_RANGES_MAX: Final = 64
"""Maximum number of unwitnessed round ranges per job, which bounds the record's size."""


JOB_HISTORY_MAX: Final = 100
"""Maximum number of finished jobs that a node keeps for ``greedw jobs``."""


class Rounds(Record, frozen=True):
    """The rounds [first, stop)."""

    first: Counter
    stop: Counter


class JobRecord(Record, frozen=True):
    """One node's record of a job.

    ``trail`` is None if this node never received the audit trail. ``unwitnessed`` are the rounds
    whose entries this node did not see itself, because it joined later, was suspended, or started a
    new incarnation.
    """

    state: JobState
    trail: AuditTrail | None
    unwitnessed: Annotated[tuple[Rounds, ...], msgspec.Meta(max_length=UNWITNESSED_RANGES_MAX)] = ()


class DataSummary(Record, frozen=True):
    """Human-readable findings about the data of a job that was submitted at this node."""

    job: JobIdField
    lines: tuple[Text, ...]


class JobHistory(Record, frozen=True):
    """The jobs that a node persists across incarnations, newest last."""

    jobs: Annotated[tuple[JobRecord, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)]
    data: Annotated[tuple[DataSummary, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)] = ()


def unwitnessed_after(
    unwitnessed: tuple[Rounds, ...], before: JobState | None, job: JobState | None
) -> tuple[Rounds, ...]:
    """Return the unwitnessed rounds of ``job`` after this node skipped ahead in the log.

    ``before`` is the job state before the skip, possibly of the same job, and ``unwitnessed`` are
    its unwitnessed rounds. More than ``UNWITNESSED_RANGES_MAX`` ranges collapse into one.
    """
    if job is None:
        return ()
    first = job.spec.first_round
    if before is not None and before.spec.id == job.spec.id:
        first = before.next_round
    else:
        unwitnessed = ()
    if first >= job.next_round:
        return unwitnessed
    if unwitnessed and unwitnessed[-1].stop == first:
        return (*unwitnessed[:-1], Rounds(unwitnessed[-1].first, job.next_round))
    unwitnessed = (*unwitnessed, Rounds(first, job.next_round))
    return (
        unwitnessed
        if len(unwitnessed) <= UNWITNESSED_RANGES_MAX
        else (Rounds(unwitnessed[0].first, unwitnessed[-1].stop),)
    )
