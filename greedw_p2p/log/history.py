"""A node's job history: each job's progress, audit trail and unwitnessed rounds."""

from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import Counter, JobIdField
from greedw_p2p.jobs.spec import JobState, Text
from greedw_p2p.log.audit import AuditTrail
from greedw_p2p.record import Record

TOLD_MAX: Final = 64
"""Maximum number of unwitnessed round ranges per job, which bounds the record's size."""


JOBS_KEPT: Final = 100
"""Maximum number of finished jobs that a node keeps for ``greedw jobs``."""


class Rounds(Record, frozen=True):
    """The rounds [first, stop)."""

    first: Counter
    stop: Counter


class JobRecord(Record, frozen=True):
    """One node's record of a job.

    ``trail`` is None if this node never received the audit trail. ``told`` are the rounds whose
    entries this node did not see itself, because it joined later, was suspended, or started a new
    incarnation.
    """

    state: JobState
    trail: AuditTrail | None
    told: Annotated[tuple[Rounds, ...], msgspec.Meta(max_length=TOLD_MAX)] = ()


class DataFound(Record, frozen=True):
    """Human-readable findings about the data of a job that was submitted at this node."""

    job: JobIdField
    lines: tuple[Text, ...]


class JobHistory(Record, frozen=True):
    """The jobs that a node persists across incarnations, newest last."""

    jobs: Annotated[tuple[JobRecord, ...], msgspec.Meta(max_length=JOBS_KEPT)]
    data: Annotated[tuple[DataFound, ...], msgspec.Meta(max_length=JOBS_KEPT)] = ()


def told_after(
    told: tuple[Rounds, ...], before: JobState | None, job: JobState | None
) -> tuple[Rounds, ...]:
    """Return the unwitnessed rounds of ``job`` after this node skipped ahead in the log.

    ``before`` is the job state before the skip, possibly of the same job, and ``told`` are its
    unwitnessed rounds. More than ``TOLD_MAX`` ranges collapse into one.
    """
    if job is None:
        return ()
    first = job.spec.first_round
    if before is not None and before.spec.id == job.spec.id:
        first = before.next_round
    else:
        told = ()
    if first >= job.next_round:
        return told
    if told and told[-1].stop == first:
        return (*told[:-1], Rounds(told[-1].first, job.next_round))
    told = (*told, Rounds(first, job.next_round))
    return told if len(told) <= TOLD_MAX else (Rounds(told[0].first, told[-1].stop),)
