"""The inputs of a pending job's state machines."""

import msgspec

from greedw_p2p.errors import Cause
from greedw_p2p.ids import Counter, JobId, MemberId, NodeId
from greedw_p2p.record import Record
from greedw_p2p.wire.pending_messages import (
    Analysis,
    JobOffer,
    JobPending,
    LoadedJob,
    PendingJobLoaded,
    ScriptState,
)


class SavedState(msgspec.Struct, frozen=True):
    """A script's own state after ``step`` steps: a file in the directory of its run."""

    step: Counter
    path: bytes
    is_published: bool = False
    """Whether the members get it now. Otherwise they do only if the script dies."""


class ScriptCalled(Record, frozen=True):
    """A script's periodic call. The fields are as in the daemon's ``PendingUpdate``."""

    run: JobId
    excluded: tuple[NodeId, ...] = ()
    offer: JobOffer | None = None
    state: SavedState | None = None
    state_bytes: int = 0
    steps_done: int = 0
    steps_left: int = 0
    step_us: int = 0
    wants_worker: bool = False
    takes_turns: bool = False
    device_bytes: int = 0
    named: tuple[NodeId, ...] = ()
    has_thread: bool = False


class HandOverRequested(Record, frozen=True):
    """The script asks for the job's start from a state, or else from the job's own start."""

    state: SavedState | None


class Withdrawn(Record, frozen=True):
    """The script no longer uses the job, even if the members have started it."""


class PendingTicked(Record, frozen=True):
    """Time has passed, and the facts may have changed."""


class Received(Record, frozen=True):
    """A peer's message has arrived."""

    sender: MemberId
    message: JobPending | PendingJobLoaded


class SetUpFinished(Record, frozen=True):
    """``RunSetUp`` has finished."""


class Probed(Record, frozen=True):
    """``ProbeJob`` has finished, so the worker is admitted."""

    analysis: Analysis


class WorkerOpened(Record, frozen=True):
    """``OpenPendingJob`` or ``TimePendingJob`` has finished."""

    loaded: LoadedJob


class WorkerRefused(Record, frozen=True):
    """A request to the worker has failed, and the worker has exited."""

    reason: str
    cause: Cause = Cause.UNSPECIFIED


class StateStored(Record, frozen=True):
    """``StoreState`` or ``FetchState`` has finished."""

    state: ScriptState


class StateNotStored(Record, frozen=True):
    """The state of a step cannot be stored on this machine."""

    step: int


class FetchInterrupted(Record, frozen=True):
    """``FetchState`` has failed, and may succeed later."""


class StartEnded(Record, frozen=True):
    """``StartJob`` has finished. The facts show whether the log has the job."""


WorkerEvent = SetUpFinished | Probed | WorkerOpened | WorkerRefused

Event = (
    ScriptCalled
    | HandOverRequested
    | Withdrawn
    | PendingTicked
    | Received
    | WorkerEvent
    | StateStored
    | StateNotStored
    | FetchInterrupted
    | StartEnded
)
