"""A node's input events.

The runtime (the daemon or the simulator) derives them from sockets, timers and processes.
"""

import msgspec

from greedw_p2p.cluster.membership.heartbeat import LiveProgress
from greedw_p2p.config import Member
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
from greedw_p2p.links.flows import Window
from greedw_p2p.plan.mode_records import StepTime
from greedw_p2p.plan.view import RoundReport
from greedw_p2p.reduction.parts import Contribution, Evaluation, MetricSums
from greedw_p2p.wire.messages import ControlMessage


class Ticked(msgspec.Struct, frozen=True):
    """A heartbeat interval has passed.

    ``lag_us`` is the delay of the runtime's event loop, including time during which the process was
    stopped or the machine was suspended. ``progress`` increases with every chunk that the running
    attempt transfers, and while the worker computes within its time limit. ``received_from`` lists
    the nodes that delivered bytes since the previous tick, on any connection, including partial
    messages: a congested link is slow, not dead. ``allowed_percent`` is the percentage of the
    host's CPU speed that this node may currently use.
    """

    lag_us: int = 0
    progress: int = 0
    received_from: tuple[NodeId, ...] = ()
    allowed_percent: int = 100
    live: LiveProgress | None = None
    """This node's progress in single-node mode, including uncommitted rounds."""

    rank_runs: tuple[JobId, ...] = ()
    has_ranks: bool = False
    """This node's own runs with ranks, and whether the ranks of any run use its links."""

    has_traffic: bool = False
    """Whether bulk data or content has arrived since the previous tick."""

    pending_jobs: tuple[JobId, ...] = ()
    """The jobs of this machine's scripts that compute their own steps, or wait to."""

    whole_run: JobId | None = None
    """The whole run that has this node's device, or would get it without the running job."""


class PeerConnected(msgspec.Struct, frozen=True):
    """A control connection to ``member`` has completed its handshake."""

    member: Member


class PeerDisconnected(msgspec.Struct, frozen=True):
    """The control connection to ``peer`` closed. ``reason`` is diagnostic only."""

    peer: MemberId
    reason: str


class DialFailed(msgspec.Struct, frozen=True):
    """A connection to ``node`` could not be opened."""

    node: NodeId
    reason: str


class VersionDiffers(msgspec.Struct, frozen=True):
    """A running node of this cluster uses a different protocol version.

    ``name`` is empty if that node has never dialed this one.
    """

    node: NodeId
    version: int
    name: str = ""


class MessageReceived(msgspec.Struct, frozen=True):
    """A message from a peer; ``lineage`` is the lineage id in its envelope."""

    sender: MemberId
    lineage: LineageId
    message: ControlMessage


class AttemptFinished(msgspec.Struct, frozen=True):
    """This node has the attempt's complete result, and its digest matches the root's.

    Only the root receives ``contributions``, ``reports`` and ``links``, which cover all
    participants. For a solo segment, ``rounds`` is the number of rounds, ``losses`` has their
    losses, and ``evaluations`` has the evaluations scheduled within the segment. ``last_loss`` is
    the final loss, unrounded, because it may end the job. ``weights`` has the same meaning as in
    ``Entry``.
    """

    index: EntryIndex
    ballot: Ballot
    digest: ContentDigest
    outcome: MetricSums
    contributions: tuple[Contribution, ...] = ()
    reports: tuple[RoundReport, ...] = ()
    links: tuple[LinkCell, ...] = ()
    rounds: int = 1
    evaluations: tuple[Evaluation, ...] = ()
    losses: bytes = b""
    last_loss: float | None = None
    weights: bytes = b""


class AttemptAborted(msgspec.Struct, frozen=True):
    """The attempt failed: a connection was lost, or a peer sent data that violates the plan.

    ``phase`` describes what the node was doing ("reduce, waiting for chunk 3 of lab-2").
    """

    index: EntryIndex
    ballot: Ballot
    peer: NodeId
    phase: str
    reason: str


class TrafficSeen(msgspec.Struct, frozen=True):
    """Traffic on this node's bulk connections during an attempt, or part of a long one.

    The windows may also span several short attempts, and the pauses between them.
    """

    windows: tuple[Window, ...]


class RoundTripsSeen(msgspec.Struct, frozen=True):
    """The kernel's recent minimum round-trip times to connected peers, in microseconds.

    They are shorter than heartbeat round trips, because they include no process wake-up.
    """

    rtt_us: tuple[tuple[NodeId, int], ...]
    dials_only: bool = False
    """Whether this node is outbound-only, according to the peers that were asked to dial it."""


class DeliveryRateSeen(msgspec.Struct, frozen=True):
    """The kernel's latest delivery rate of queued bytes to a peer; 0 if unknown.

    This event precedes the peer's reply to a probe. The rate does not depend on process scheduling.
    """

    peer: NodeId
    bytes_per_s: int


class ResultFetched(msgspec.Struct, frozen=True):
    """The bytes of a requested result have arrived. Its metrics come with its entry."""

    index: EntryIndex
    digest: ContentDigest


class ResultNotFetched(msgspec.Struct, frozen=True):
    """``holder`` did not deliver the bytes of a requested result."""

    index: EntryIndex
    digest: ContentDigest
    holder: NodeId
    reason: str


class JobLoaded(msgspec.Struct, frozen=True):
    """The worker has the job's data and compiled code, and this node has the initial state.

    ``state`` is the digest of the initial state's bytes. On the submitting node, loading completes
    ``spec`` (data digest, sizes). ``note`` is a remark about this machine for the job's user, shown
    after the machine's name. ``step_time`` is the time of a round on this node alone.
    """

    spec: JobSpec
    state: StateDigest
    note: str = ""
    step_time: StepTime = StepTime()
    rounding_signature: int = 0
    """The signature of the optimizer's rounding on this machine
    (``Replica.rounding_signature``)."""

    device: str = ""
    """The device that the model is on, for the user; empty unless it is a PyTorch model."""


class WorkerTimed(msgspec.Struct, frozen=True):
    """The worker has timed a share outside the rounds, which took ``elapsed_us`` in all."""

    job: JobId
    report: RoundReport
    elapsed_us: int


class JobRefused(msgspec.Struct, frozen=True):
    """This node cannot run the job: missing or different data, failing code, or no memory."""

    job: JobId
    reason: str
    diagnosis: Diagnosis = NO_DIAGNOSIS


class JobStored(msgspec.Struct, frozen=True):
    """An attempt to store a queued job has ended; ``error`` is empty if it succeeded.

    ``is_refusal`` means that another source would not help: for example, the program is not
    permitted or the disk is full.
    """

    job: JobId
    error: str = ""
    is_refusal: bool = False
    diagnosis: Diagnosis = NO_DIAGNOSIS


class JobMayLoad(msgspec.Struct, frozen=True):
    """The reason for refusing a running job is resolved: for example, its program was permitted."""

    job: JobId


class DataMissing(msgspec.Struct, frozen=True):
    """A job's data is missing on this machine or differs at its path; ``reason`` has details.

    ``holder`` is a node that has the data, or this node if none is known. The node responds with
    ``FetchData``.
    """

    job: JobId
    holder: NodeId
    reason: str


class DataProgress(msgspec.Struct, frozen=True):
    """Download progress of a job's data: ``received_bytes`` of ``nbytes`` have arrived."""

    job: JobId
    received_bytes: int
    nbytes: int


class DataNotFetched(msgspec.Struct, frozen=True):
    """``holder`` did not deliver the job's data; if ``is_wrong``, it delivered different data."""

    job: JobId
    holder: NodeId
    reason: str
    is_wrong: bool


class DataWaitEnded(msgspec.Struct, frozen=True):
    """A job has opened the data that was missing, or has stopped needing it."""

    job: JobId


DataEvent = DataMissing | DataProgress | DataNotFetched | DataWaitEnded


class InstallProgress(msgspec.Struct, frozen=True):
    """The daemon is installing a job's packages; the fields are those of ``InstallStatus``."""

    job: JobId
    activity: str
    failure: str = ""
    diagnosis: Diagnosis = NO_DIAGNOSIS
    whole_run: JobId | None = None


class WorkerFailed(msgspec.Struct, frozen=True):
    """The worker failed and will not be restarted; ``reason`` includes its last output."""

    job: JobId
    reason: str
    diagnosis: Diagnosis = NO_DIAGNOSIS


class StateApplied(msgspec.Struct, frozen=True):
    """The state after ``entry_id`` is the committed state, and its digest is ``state``."""

    entry_id: EntryId
    state: StateDigest


class StateInstalled(msgspec.Struct, frozen=True):
    """The requested snapshot has arrived and is the job's committed state.

    ``elapsed_us`` is the duration of the state transfer, 0 if the bytes were local.
    """

    job: JobId
    state: StateDigest
    elapsed_us: int


class StateNotInstalled(msgspec.Struct, frozen=True):
    """The state transfer failed: the holder is unreachable or has discarded the state."""

    job: JobId
    state: StateDigest
    holder: NodeId
    reason: str


class WorkerLost(msgspec.Struct, frozen=True):
    """The worker died or stalled. ``JobLoaded`` follows when it resumes or is replaced."""

    job: JobId
    reason: str


class StateLost(msgspec.Struct, frozen=True):
    """The job's committed state was lost with its worker, because there is no snapshot of it."""

    job: JobId


class CheckpointEnded(msgspec.Struct, frozen=True):
    """A checkpoint write has finished; ``error`` is empty if it succeeded."""

    index: EntryIndex
    error: str


class StorageReported(msgspec.Struct, frozen=True):
    """This node's disk space for the running job; posted at the job's start and on every tick.

    All kept states fit while the job's ``next_round`` is at most ``rounds_max``; None means no
    limit. The limit may rise and fall, but a round that has already started is still committed.
    It is 0 without room for the final checkpoint. ``missing_bytes`` more would raise the limit.
    """

    job: JobId
    rounds_max: int | None
    missing_bytes: int = 0


class KeptStepPassed(msgspec.Struct, frozen=True):
    """A local script may read the uncommitted state of this solo trainer after ``rounds_done``."""

    job: JobId
    rounds_done: int


class Recover(msgspec.Struct, frozen=True):
    """An operator abandons a permanently lost quorum, or previews the effects of doing so."""

    request: int
    is_confirmed: bool


class Restart(msgspec.Struct, frozen=True):
    """All members must restart after the entry ``after``, to run upgraded code."""

    after: EntryIndex


class SubmitJob(msgspec.Struct, frozen=True):
    """A user submits a job. ``spec`` is complete, because the local worker has loaded it.

    ``step_time``, ``rounding_signature`` and ``device`` are the same as in ``JobLoaded``. Without
    ``may_queue``, a job that would have to wait for other jobs is refused.
    """

    request: int
    spec: JobSpec
    state: StateDigest
    step_time: StepTime = StepTime()
    rounding_signature: int = 0
    device: str = ""
    may_queue: bool = False
    late_nodes: tuple[NodeId, ...] = ()
    """As in ``QueuedJob``."""

    note: str = ""
    """A warning about this machine, as in ``JobLoaded``."""

    unsuitable_nodes: tuple[NodeId, ...] = ()
    """The members that were found unsuitable while the job was pending. They do not load it."""


class StopJob(msgspec.Struct, frozen=True):
    """A request to stop a job after the round in progress, or to remove it from the queue."""

    request: int
    job: JobId
    cause: str = ""
    """The reason for which greedw itself ends the job; empty for a user's request."""


class EvictMember(msgspec.Struct, frozen=True):
    """An operator asks to remove a permanently lost member; ``name_or_id`` is its name or id."""

    request: int
    name_or_id: str


class ChooseTieBreaker(msgspec.Struct, frozen=True):
    """A user gives the tie-breaking vote to the member with this name or id."""

    request: int
    name_or_id: str


class Leave(msgspec.Struct, frozen=True):
    """A user or a signal asks this node to leave after the round in progress.

    The runtime stops the node when the node emits ``Stopped``.
    """

    request: int | None


Event = (
    Ticked
    | PeerConnected
    | PeerDisconnected
    | DialFailed
    | VersionDiffers
    | MessageReceived
    | AttemptFinished
    | ResultFetched
    | AttemptAborted
    | TrafficSeen
    | RoundTripsSeen
    | DeliveryRateSeen
    | ResultNotFetched
    | JobLoaded
    | WorkerTimed
    | JobRefused
    | JobStored
    | JobMayLoad
    | DataEvent
    | InstallProgress
    | WorkerFailed
    | StateApplied
    | StateInstalled
    | StateNotInstalled
    | WorkerLost
    | StateLost
    | CheckpointEnded
    | StorageReported
    | KeptStepPassed
    | Recover
    | Restart
    | SubmitJob
    | StopJob
    | EvictMember
    | ChooseTieBreaker
    | Leave
)
