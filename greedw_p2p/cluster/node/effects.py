"""Effects: the actions that a node requests from its runtime (the daemon or the simulator).

The runtime executes them in order, each before the next. They are msgspec structs because one is
created for every message, and a struct is several times faster to create than a dataclass.
"""

from enum import IntEnum

import msgspec

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import DurableState
from greedw_p2p.cluster.log.entry import Entry, EntryKind
from greedw_p2p.cluster.log.job_queue import QueuedJob
from greedw_p2p.config import Address
from greedw_p2p.description.passes.costs import Deal
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import (
    Ballot,
    ContentDigest,
    EntryId,
    EntryIndex,
    JobId,
    LineageId,
    MemberId,
    NodeId,
    StateDigest,
)
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.plan.mode_records import ChosenMode
from greedw_p2p.plan.plan import Plan
from greedw_p2p.plan.view import Speed
from greedw_p2p.reduction.parts import HeldOutLoss
from greedw_p2p.wire.messages import ControlMessage, RequestFault


class Send(msgspec.Struct, frozen=True):
    """Send a message on the control connection to ``to``; drop it if there is none."""

    to: MemberId
    message: ControlMessage


class Dial(msgspec.Struct, frozen=True):
    """Open a control connection, unless one is open or being opened."""

    node: NodeId
    address: Address


class GiveUpOn(msgspec.Struct, frozen=True):
    """Abort the fetches from this incarnation, and close its bulk connections.

    An attempt that needs one of the connections fails immediately instead of timing out.
    ``hang_up`` means that the incarnation has certainly ended, so its control connection is closed
    too.
    """

    peer: MemberId
    reason: str
    hang_up: bool


class Persist(msgspec.Struct, frozen=True):
    """Write the durable part of the node's state and sync it, before the next effect."""

    durable: DurableState


class LoadJob(msgspec.Struct, frozen=True):
    """Start a worker, load the job's data and code, and fetch the initial state from ``holder``.

    Answered by JobLoaded or JobRefused, immediately if a worker already has the job. If ``state``
    is empty, no state is fetched: a later InstallState provides it.

    A worker that has the job in another execution mode changes its mode. It keeps the parameters of
    its initial state, whose digest may change.
    """

    spec: JobSpec
    state: StateDigest
    holder: NodeId


class FetchData(msgspec.Struct, frozen=True):
    """Fetch a job's data from ``holder``. If it is None, no node serves the data: see ``reason``.

    Answered by DataNotFetched, or by DataWaitEnded once a worker has opened the data.
    """

    job: JobId
    holder: NodeId | None
    reason: str = ""


class StoreJob(msgspec.Struct, frozen=True):
    """Put a queued job's program, data and initial state on disk, and serve them to peers.

    Files that are not on this machine are fetched from ``source``. If that is this node, the
    initial state comes from the job's worker or from the disk. Answered by JobStored.
    """

    job: QueuedJob
    source: NodeId


class KeepJobs(msgspec.Struct, frozen=True):
    """Protect these queued jobs' files from deletion; cancel and release all other stored jobs.

    Until the first such effect, the jobs in the durable state's queue are protected.
    """

    jobs: tuple[QueuedJob, ...]


class KeepState(msgspec.Struct, frozen=True):
    """Take a snapshot of the committed state, and serve it by digest while peers fetch it.

    The final state of a finished job is served from a local checkpoint.
    """

    state: StateDigest


class InstallState(msgspec.Struct, frozen=True):
    """Fetch a snapshot from ``holder`` or a local checkpoint, and make it the committed state.

    Answered by StateInstalled or StateNotInstalled. A later request replaces an earlier one.
    ``is_last`` means that the job has ended and has no worker: the snapshot is only cached, for the
    WriteCheckpoint that follows.
    """

    spec: JobSpec
    state: StateDigest
    holder: NodeId
    is_last: bool = False


class WriteCheckpoint(msgspec.Struct, frozen=True):
    """Take a snapshot of the committed state, and write it as a checkpoint in the background.

    Answered by CheckpointEnded. The retention of older checkpoints is a local setting.
    """

    checkpoint: Checkpoint


class UnloadJob(msgspec.Struct, frozen=True):
    """Stop the job's worker and release its memory. ``final`` is its last job state, if any."""

    job: JobId
    final: JobState | None


class BeginAttempt(msgspec.Struct, frozen=True):
    """Compute this node's units and take part in the all-reduce of ``plan``.

    Chunks of the entry's lower ballots are discarded from then on.

    Attributes:
        start: the round's first sample in the epoch's permutation, or in the held-out set for an
            evaluation.
        stop: the end of that range, exclusive.
        links: measurements that are sent to the root with this node's report.
        round_us: the duration of the newest round on this node; also sent with the report.
        speeds: the speeds that participants use to detect stragglers; empty if work stealing is
            off.
        min_duration_us: the minimum duration of a solo segment, unless the job pauses earlier.
        evaluation: the job's newest held-out loss, for a scheduler that depends on it.
    """

    lineage: LineageId
    index: EntryIndex
    ballot: Ballot
    kind: EntryKind
    plan: Plan
    spec: JobSpec
    round_number: int
    start: int
    stop: int
    participants: tuple[MemberId, ...]
    links: tuple[LinkCell, ...]
    round_us: int = 0
    speeds: tuple[Speed, ...] = ()
    min_duration_us: int = 0
    evaluation: HeldOutLoss | None = None
    deal: Deal = ()


class CancelAttempt(msgspec.Struct, frozen=True):
    """Abort the attempt if it is in progress. A complete result is kept."""

    index: EntryIndex
    ballot: Ballot


class EndSegment(msgspec.Struct, frozen=True):
    """End the solo segment after the current round, because a request is waiting."""

    job: JobId


class TimeWorker(msgspec.Struct, frozen=True):
    """Time a share of about ``duration_us``; answered by WorkerTimed unless the worker is busy."""

    job: JobId
    duration_us: int


class FetchResult(msgspec.Struct, frozen=True):
    """Fetch a result by digest from ``holder``; ``is_state`` marks a solo segment's state.

    Answered by ResultFetched or ResultNotFetched.
    """

    index: EntryIndex
    digest: ContentDigest
    holder: NodeId
    is_state: bool = False


class ApplyResult(msgspec.Struct, frozen=True):
    """Keep an accepted entry's result, to apply it if ``CommitResult`` commits the entry.

    ``is_state`` means that the result is from a solo segment, and so is the new state itself.
    ``evaluation`` is the job's newest held-out loss. If members round differently, one of them
    ``publishes`` its parameters after the round, and the others take them from ``repair_from``.
    If the round ``defers_repair``, they keep their own.
    """

    entry_id: EntryId
    digest: ContentDigest
    samples: int
    spec: JobSpec
    round_number: int
    is_state: bool = False
    evaluation: HeldOutLoss | None = None
    publishes: bool = False
    repair_from: NodeId | None = None
    defers_repair: bool = False


class CommitResult(msgspec.Struct, frozen=True):
    """Apply the result of ``ApplyResult``, as its entry is chosen; answered by StateApplied."""

    entry_id: EntryId


class Reply(msgspec.Struct, frozen=True):
    """Reply to a user's request.

    An empty ``error`` means success; otherwise ``fault`` classifies the error. ``text`` is the
    human-readable outcome of a successful request, one item per line. ``chosen`` is the leader's
    comparison of the execution modes for a job that has started, or a forecast if it waits.
    """

    request: int
    error: str = ""
    job: JobId | None = None
    fault: RequestFault = RequestFault.FAILED
    text: str = ""
    chosen: ChosenMode | None = None
    diagnosis: Diagnosis = NO_DIAGNOSIS


class Severity(IntEnum):
    """The level of a log event."""

    DEBUG = 10
    INFO = 20
    WARNING = 30
    ERROR = 40


class Note(msgspec.Struct, frozen=True):
    """Log an event: a past-tense phrase with structured fields."""

    severity: Severity
    event: str
    fields: dict[str, str | int | float | None] = msgspec.field(
        default_factory=dict[str, "str | int | float | None"]
    )


class Committed(msgspec.Struct, frozen=True):
    """Announce a committed entry to the runtime's subscribers. No event follows."""

    entry: Entry

    @property
    def index(self) -> EntryIndex:
        """The entry's index."""
        return self.entry.index

    @property
    def kind(self) -> EntryKind:
        """The entry's kind."""
        return self.entry.kind

    @property
    def job(self) -> JobState | None:
        """The newest job after the entry."""
        return self.entry.job


class Stopped(msgspec.Struct, frozen=True):
    """Stop the node, because it has left or cannot continue. ``failed`` marks an error.

    ``reincarnates`` means that this incarnation discards its votes and has written its state to
    disk. The runtime increments the incarnation number on disk and then starts the next
    incarnation. With ``restarts``, the next incarnation starts in a new process, which runs the
    currently installed code.
    """

    reason: str
    failed: bool = False
    reincarnates: bool = False
    restarts: bool = False


Effect = (
    Send
    | Dial
    | GiveUpOn
    | Persist
    | LoadJob
    | UnloadJob
    | FetchData
    | StoreJob
    | KeepJobs
    | KeepState
    | InstallState
    | WriteCheckpoint
    | BeginAttempt
    | CancelAttempt
    | EndSegment
    | TimeWorker
    | FetchResult
    | ApplyResult
    | CommitResult
    | Reply
    | Note
    | Committed
    | Stopped
)
