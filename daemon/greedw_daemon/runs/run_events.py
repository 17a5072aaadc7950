"""The events of a run, and the pure function that derives its record from them.

Only the record is stored. An event may wait in memory for the next write, and a reader in another
thread may then apply it to a record that includes it, so a repeated event must change nothing.

``own_job`` tells a restart how to continue. With None, the script follows ``job``. With "", it
computes its own steps. With an id, it first asks whether the members have started that pending job.
"""

from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from greedw_daemon.runs.record import RunRecord
from greedw_p2p.cluster.log.history import OwnSteps, RankStatus
from greedw_p2p.limits import TEXT_CHARS_MAX


class JobContents(Struct, frozen=True):
    """A job's packed ``RecipeSummary``, and the digest of its files; empty before their upload."""

    summary: bytes
    program: str


# -- the script's process --------------------------------------------------------------------------


class ScriptLaunched(Struct, frozen=True):
    """A supervisor starts the script. In a restart, the script follows ``job``."""

    job: str
    interpreter: bytes


class HostingRenewed(Struct, frozen=True):
    """A further attempt continues a hosted script. A first start would now have ``fresh``."""

    fresh: RunRecord


class TrainingCalled(Struct, frozen=True):
    """The script or module ``entry`` has made a training call."""

    seed: int
    entry: bytes


class LaterTrainingBegan(Struct, frozen=True):
    """The script has made a second training call, which has no resume points."""


class VariablesRead(Struct, frozen=True):
    """The script has used these environment variables. Credentials have only their names."""

    values: dict[bytes, bytes]
    credentials: tuple[str, ...]


class WaitReported(Struct, frozen=True):
    """The script waits for something. An empty text ends the wait."""

    text: str


class RanksReported(Struct, frozen=True):
    """The daemon has reported the status of the run's ranks."""

    status: RankStatus


class ScriptExited(Struct, frozen=True):
    """The script has ended. A script that ``has_failed`` can be resumed."""

    code: int
    has_failed: bool


class ScriptStopped(Struct, frozen=True):
    """A user has stopped the run, and the daemon gives up the results after ``lost_after``."""

    job: str
    lost_after: int | None


# -- a job for which the script waits --------------------------------------------------------------


class ResultsNumbered(Struct, frozen=True):
    """A job has been given the result numbers from ``offset`` on."""

    offset: int
    steps: int


class SubmissionSent(Struct, frozen=True):
    """The script submits a job. Only the run's first job has ``contents``."""

    request: bytes
    contents: JobContents | None


class SubmissionRejected(Struct, frozen=True):
    """The daemon has started no job, so the run's earlier submission stays the newest."""

    earlier_request: bytes


class SubmissionAccepted(Struct, frozen=True):
    """The daemon has started or queued the job."""

    job: str


class SubmissionFollowed(Struct, frozen=True):
    """The script follows its submitted job. A restart needs the job with ``restart_contents``."""

    job: str
    restart_contents: JobContents
    is_restartable: bool


class SubmissionWithdrawn(Struct, frozen=True):
    """The script computes its own steps instead of waiting for a submitted job."""


# -- the script's own steps and its pending job ----------------------------------------------------


class BeganWithoutJob(Struct, frozen=True):
    """The script takes the run's first step before it offers any job."""

    summary: bytes


class FirstJobOffered(Struct, frozen=True):
    """The members may load the run's first job, and start it after ``first_step``."""

    job: str
    summary: bytes
    first_step: int


class ProgramUploaded(Struct, frozen=True):
    """The daemon has stored a pending job's files."""

    job: str
    program: str


class SummaryRevised(Struct, frozen=True):
    """An examination or a restart has completed the summary of the recorded job."""

    summary: bytes


class OwnStepsBegan(Struct, frozen=True):
    """The script no longer waits, and computes its own steps."""

    steps: OwnSteps


class OwnStepsCounted(Struct, frozen=True):
    """The script has reached a step without following a job."""

    steps: OwnSteps


class OwnStateSaved(Struct, frozen=True):
    """The script has saved its own state, and has no pending job."""

    step: int
    path: bytes


class PendingStateSaved(Struct, frozen=True):
    """The script has saved its own state. If that ``is_published``, ``job`` can start from it."""

    step: int
    path: bytes
    job: str
    contents: JobContents
    is_published: bool


class HandedOver(Struct, frozen=True):
    """A pending job has taken over. A training that cannot be restarted has no ``contents``."""

    job: str
    contents: JobContents | None


# -- resume points and restarts --------------------------------------------------------------------


class ResumePointReached(Struct, frozen=True):
    """A restart can continue after a step of the job whose results begin at ``result_offset``."""

    step: int
    path: bytes
    result_offset: int


class FurtherJobBecameResumable(Struct, frozen=True):
    """A further job has its first resume point, so a restart no longer needs the earlier job."""

    step: int
    path: bytes
    contents: JobContents


class ResumePointDiscarded(Struct, frozen=True):
    """The resume point is unusable, so a restart repeats the script from its beginning."""


class ResultsLost(Struct, frozen=True):
    """No member has a job's results after the resume point."""

    job: str
    result_offset: int


class LostResultsSuperseded(Struct, frozen=True):
    """The script follows a later job than the one that has lost its results."""


class RestartedAlone(Struct, frozen=True):
    """The script restarts from its resume point without a job."""


class MembersContinued(Struct, frozen=True):
    """The members have started a pending job after a step, while its script was not running.

    ``path`` is the script's checkpoint of that step. It is empty for the start of the training,
    which the set-up repeats.
    """

    job: str
    step: int
    path: bytes


SavedPoint: TypeAlias = ResumePointReached | OwnStateSaved | PendingStateSaved
RunEvent: TypeAlias = (
    ScriptLaunched
    | HostingRenewed
    | TrainingCalled
    | LaterTrainingBegan
    | VariablesRead
    | WaitReported
    | RanksReported
    | ScriptExited
    | ScriptStopped
    | ResultsNumbered
    | SubmissionSent
    | SubmissionRejected
    | SubmissionAccepted
    | SubmissionFollowed
    | SubmissionWithdrawn
    | BeganWithoutJob
    | FirstJobOffered
    | ProgramUploaded
    | SummaryRevised
    | OwnStepsBegan
    | OwnStepsCounted
    | SavedPoint
    | HandedOver
    | FurtherJobBecameResumable
    | ResumePointDiscarded
    | ResultsLost
    | LostResultsSuperseded
    | RestartedAlone
    | MembersContinued
)


def record_after(record: RunRecord, event: RunEvent) -> RunRecord:  # noqa: PLR0911 - one per event
    """Return a run's record after an event."""
    match event:
        case ScriptLaunched(job, interpreter):
            return replace(
                record,
                name=record.id,
                job=job,
                interpreter=interpreter,
                exit_code=None,
                has_failed=False,
                waits_for="",
                lost_after=record.lost_after if job == record.job else None,
            )
        case HostingRenewed(fresh):
            return replace(record, search_paths=fresh.search_paths, hosting=fresh.hosting)
        case TrainingCalled(seed, entry):
            return replace(record, seed=seed, entry=entry)
        case LaterTrainingBegan():
            return replace(
                record, has_trained_again=True, resume_step=0, resume_path=b"", own_points=()
            )
        case VariablesRead(values, credentials):
            return replace(record, environment=values, credentials=credentials)
        case WaitReported(text):
            return replace(record, waits_for=text[:TEXT_CHARS_MAX])
        case RanksReported(status):
            return replace(record, rank_status=status)
        case ScriptExited(code, has_failed):
            return replace(record, exit_code=code, has_failed=has_failed)
        case ScriptStopped(job, lost_after):
            return replace(record, name=record.id, job=job, lost_after=lost_after)

        case ResultsNumbered(offset, steps):
            return replace(record, results_end=offset + steps + 1)
        case SubmissionSent(request, contents):
            return replace(_with_contents(record, contents), request=request)
        case SubmissionRejected(earlier_request):
            return replace(record, request=earlier_request)
        case SubmissionAccepted(job):
            return replace(record, job=job, waits_for="")
        case SubmissionFollowed(job, contents, is_restartable):
            own_job = record.own_job if is_restartable else None
            return replace(
                _with_contents(record, contents), job=job, own_steps=None, own_job=own_job
            )
        case SubmissionWithdrawn():
            return replace(_alone(record), request=b"")

        case BeganWithoutJob(summary):
            return replace(record, job=record.id, own_job="", recipe_summary=summary)
        case FirstJobOffered(job, summary, first_step):
            points = ((first_step, b""),)
            return replace(record, job=job, own_job=job, recipe_summary=summary, own_points=points)
        case ProgramUploaded(job, program):
            return replace(record, program=program) if record.own_job == job else record
        case SummaryRevised(summary):
            return replace(record, recipe_summary=summary)
        case OwnStepsBegan(steps):
            return replace(record, own_steps=steps, waits_for="")
        case OwnStepsCounted(steps):
            return replace(record, own_steps=steps)
        case OwnStateSaved(step, path):
            return _with_own_state(_alone(record), step, path)
        case PendingStateSaved(step, path):
            return _with_own_state(_with_pending_job(record, event), step, path)
        case HandedOver(job, contents):
            return replace(_following(_with_contents(record, contents), job), request=b"")

        case ResumePointReached(step, path, result_offset):
            return _with_resume_point(record, step, path, result_offset)
        case FurtherJobBecameResumable(step, path, contents):
            record = _with_contents(record, contents)
            return replace(record, resume_step=step, resume_path=path, own_job=None, own_points=())
        case ResumePointDiscarded():
            return replace(record, resume_step=0, resume_path=b"")
        case ResultsLost(job, result_offset):
            return replace(record, job=job, lost_after=result_offset + record.resume_step)
        case LostResultsSuperseded():
            return replace(record, lost_after=None)
        case RestartedAlone():
            return _alone(record)
        case MembersContinued(job, step, path):
            return replace(
                _following(record, job), resume_step=step if path else 0, resume_path=path
            )


def _alone(record: RunRecord) -> RunRecord:
    return replace(record, own_job="", own_points=())


def _following(record: RunRecord, job: str) -> RunRecord:
    return replace(record, job=job, own_job=None, own_points=(), own_steps=None)


def _with_contents(record: RunRecord, contents: JobContents | None) -> RunRecord:
    if contents is None:
        return record
    return replace(record, recipe_summary=contents.summary, program=contents.program)


def _with_pending_job(record: RunRecord, saved: PendingStateSaved) -> RunRecord:
    points = record.own_points if record.own_job == saved.job else ()
    point = saved.step, saved.path
    if saved.is_published and point not in points:
        points = *points[-1:], point  # the members may still have only the previous state
    return replace(
        record,
        job=saved.job,
        own_job=saved.job,
        own_points=points,
        recipe_summary=saved.contents.summary,
        program=saved.contents.program or record.program,
    )


def _with_own_state(record: RunRecord, step: int, path: bytes) -> RunRecord:
    if record.own_steps is not None:
        record = replace(record, own_steps=OwnSteps(step, record.own_steps.total))
    return _with_resume_point(record, step, path, 0)


def _with_resume_point(record: RunRecord, step: int, path: bytes, result_offset: int) -> RunRecord:
    lost_after = record.lost_after
    if lost_after is not None and result_offset + step > lost_after:
        lost_after = None  # a member that had the results is back
    return replace(record, resume_step=step, resume_path=path, lost_after=lost_after)
