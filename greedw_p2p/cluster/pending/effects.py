"""The actions that a pending job's state machines request from their host."""

from greedw_p2p.cluster.pending.events import SavedState
from greedw_p2p.description.program_settings import ProgramFindings
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.ids import JobId, MemberId, NodeId
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.record import Record
from greedw_p2p.wire.pending_messages import JobOffer, JobPending, PendingJobLoaded, ScriptState


class SendPending(Record, frozen=True):
    """Send a message. It may be lost, but never overtakes an earlier one."""

    to: MemberId
    message: JobPending | PendingJobLoaded


class KeepImports(Record, frozen=True):
    """Start or keep a local worker that only imports the script's libraries."""


class Assignment(Record, frozen=True):
    """A worker's job. ``origin`` has its files."""

    offer: JobOffer
    origin: NodeId
    is_timed: bool = True
    is_analyst: bool = False
    """Whether the set-up also begins the analysis, as far as that needs no reference."""


class RunSetUp(Record, frozen=True):
    """Run the script's set-up, unless that is done. A complete offer also begins the admission."""

    assignment: Assignment


class ProbeJob(Record, frozen=True):
    """Admit the worker. It then analyzes the job, unless it can adopt ``findings``."""

    assignment: Assignment
    findings: ProgramFindings | None


class OpenPendingJob(Record, frozen=True):
    """Open and time the job with the worker's findings."""


class TimePendingJob(Record, frozen=True):
    """Time a part of a step of the open job, in case a load on this machine has passed."""


class StopWorker(Record, frozen=True):
    """Cancel the worker's request, and stop the worker unless the log has claimed it."""


class StoreState(Record, frozen=True):
    """Put a script's state into the store in place of the earlier ones."""

    run: JobId
    saved: SavedState


class FetchState(Record, frozen=True):
    """Fetch a script's state in place of the earlier ones."""

    run: JobId
    state: ScriptState
    holder: NodeId


class StartJob(Record, frozen=True):
    """Submit the job from a script's file, from a fetched state, or else from its own start.

    Attributes:
        left_out: the members that have refused the job, and may not join it later.
        late_nodes: the members that the start does not wait for.
        script_time: this machine's timing according to the script's steps, if they are measured.
    """

    run: JobId
    spec: JobSpec
    state: SavedState | ScriptState | None
    left_out: tuple[NodeId, ...]
    late_nodes: tuple[NodeId, ...] = ()
    script_time: StepTime | None = None


class StopWithdrawnJob(Record, frozen=True):
    """Ask the leader to stop the job."""


class ReleaseJob(Record, frozen=True):
    """Do as for ``StopWorker``, cancel the job's other actions, and delete its states."""

    run: JobId


WorkerRequest = RunSetUp | ProbeJob | OpenPendingJob | TimePendingJob
JobAction = (
    KeepImports | WorkerRequest | StopWorker | StoreState | FetchState | StartJob | ReleaseJob
)
Effect = SendPending | StopWithdrawnJob | JobAction
