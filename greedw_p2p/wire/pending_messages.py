"""The messages of a pending job, which members load while its script computes its own steps."""

from enum import StrEnum
from typing import Annotated

import msgspec

from greedw_p2p.description.program_settings import ProgramFindings
from greedw_p2p.description.spec import JobSpec, Text
from greedw_p2p.errors import Cause
from greedw_p2p.ids import ContentDigestField, Counter, JobIdField, NodeIdField
from greedw_p2p.limits import MEMBERS_MAX, TEXT_CHARS_MAX
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.record import Record

PENDING_NOTES_MAX = 16

Notes = Annotated[tuple[Text, ...], msgspec.Meta(max_length=PENDING_NOTES_MAX)]


class ScriptState(Record, frozen=True):
    """The file with a script's own state after ``step`` steps, in the store of its run."""

    step: Counter
    checksum: ContentDigestField


class JobOffer(Record, frozen=True):
    """A script's submission.

    Attributes:
        request: the submission as JSON.
        is_observing: whether the request still lacks the reference for a worker's admission.
        is_repeated: whether the run has had another job. The script then has no resume point at
            this job's own start.
    """

    run: JobIdField
    program: ContentDigestField
    request: Annotated[bytes, msgspec.Meta(max_length=16 * TEXT_CHARS_MAX)]
    is_observing: bool = False
    is_repeated: bool = False


class Analysis(Record, frozen=True):
    """A worker's findings, with its notes and warnings for the user."""

    findings: ProgramFindings
    notes: Notes = ()
    warnings: Notes = ()


class LoadedJob(Record, frozen=True):
    """A job as an admitted worker has opened it. ``warning`` follows the machine's name."""

    spec: JobSpec
    step_time: StepTime = StepTime()
    rounding_signature: Counter = 0
    warning: Text = ""


class WorkerStage(StrEnum):
    """The states of a pending job's worker (``pending/worker.py``)."""

    ABSENT = "absent"
    SETTING_UP = "setting-up"
    WAITING = "waiting"
    ADMITTING = "admitting"
    ADMITTED = "admitted"
    PROBING = "probing"
    OPENING = "opening"
    READY = "ready"
    REFUSED = "refused"


class JobPending(Record, frozen=True):
    """Request to load and time a job. The script's machine sends each change, and repeats it.

    Attributes:
        offer: None withdraws the job.
        state: the state that members fetch, and start the job from if the script ``has_died``.
        oldest_step: members must discard the states before this step.
        refusers: the nodes that have refused the job.
        analyst: the node that is to analyze the job. The others wait for ``analysis``.
        unsuitable: the refusers that have an unsuitable device or have failed admission.
        wants_timings: whether the script stays alone at the members' speeds, which may still rise.
    """

    job: JobIdField
    offer: JobOffer | None = None
    state: ScriptState | None = None
    has_died: bool = False
    oldest_step: Counter = 0
    refusers: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    analyst: NodeIdField | None = None
    analysis: Analysis | None = None
    unsuitable: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    wants_timings: bool = False


class PendingJobLoaded(Record, frozen=True):
    """A member's progress, sent in reply to each ``JobPending`` and after each change.

    The member promises not to start the job from a state before ``oldest_step``.
    """

    job: JobIdField
    stage: WorkerStage = WorkerStage.ABSENT
    refusal: Text = ""
    analysis: Analysis | None = None
    loaded: LoadedJob | None = None
    oldest_step: Counter = 0
    refusal_cause: Cause = Cause.UNSPECIFIED
