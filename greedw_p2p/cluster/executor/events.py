"""The input events and output effects of a job's executor.

The *caller* is the daemon or the simulator, which performs the effects. The executor also accepts
the node's effects (``ApplyResult``, ``CommitResult``, ``FetchResult``, ``LoadJob``), the worker's
reports and the data plane's completions unchanged. Likewise, its effects include requests for the
worker and events for the node.
"""

import msgspec

from greedw_p2p.cluster.executor.reports import Report, SegmentTrained, ShareTimed
from greedw_p2p.cluster.executor.requests import Request
from greedw_p2p.cluster.executor.shares import Runs, ShareMetrics
from greedw_p2p.cluster.node.effects import (
    ApplyResult,
    BeginAttempt,
    CommitResult,
    EndSegment,
    FetchResult,
    LoadJob,
    TimeWorker,
)
from greedw_p2p.cluster.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
    StateLost,
    WorkerFailed,
    WorkerLost,
)
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import NO_STATE, EntryId, NodeId, StateDigest
from greedw_p2p.plan.shares.stealable_blocks import StealableBlocks

# -- events -------------------------------------------------------------------------------------


class Opened(msgspec.Struct, frozen=True):
    """A worker has opened the job; it is the first worker or a replacement.

    ``results`` is the number of result regions. ``round_us`` is the measured time of a whole round,
    or 0. ``rounding_signature`` is the signature of the optimizer's rounding
    (``Replica.rounding_signature``).
    """

    spec: JobSpec
    results: int
    round_us: int = 0
    rounding_signature: int = 0


class Loaded(msgspec.Struct, frozen=True):
    """The worker holds the job's initial state; an empty digest means that it has none."""

    state: StateDigest


class AttemptStarted(msgspec.Struct, frozen=True):
    """The node joined an attempt. The previous attempt and its work stealing have ended.

    ``fixed_units`` is this node's overhead per computation, expressed in samples.
    ``allowed_percent`` is its CPU limit.
    """

    attempt: BeginAttempt
    fixed_units: int = 0
    allowed_percent: int = 100


class ShareClosed(msgspec.Struct, frozen=True):
    """Work stealing has ended, and the share consists of these samples."""

    runs: Runs


class StateReceived(msgspec.Struct, frozen=True):
    """The caller holds a verified snapshot, which becomes the committed state immediately."""

    state: StateDigest


class SnapshotWanted(msgspec.Struct, frozen=True):
    """A peer or a checkpoint needs a snapshot of the committed state, whose digest is known.

    Answered by SnapshotSettled, unless the caller already holds that snapshot.
    """


class ParametersFetched(msgspec.Struct, frozen=True):
    """The fetch that ``FetchParameters`` requested has ended, successfully or not."""

    entry_id: EntryId


class WorkerExited(msgspec.Struct, frozen=True):
    """The worker exited, or its replacement could not be started.

    ``is_permanent`` means that a replacement would fail too, because the job's code raised an
    exception. ``is_device_lost`` means that the worker exited because its device needs a new
    process, which does not count as a crash. ``saved`` is the digest of a snapshot that the worker
    wrote before it exited, and that the caller now holds.
    """

    reason: str
    is_permanent: bool = False
    is_device_lost: bool = False
    saved: StateDigest = NO_STATE
    diagnosis: Diagnosis = NO_DIAGNOSIS


class TimePassed(msgspec.Struct, frozen=True):
    """The clock advanced by ``elapsed_us``."""

    elapsed_us: int


Event = (
    Opened
    | Loaded
    | AttemptStarted
    | ShareClosed
    | StateReceived
    | SnapshotWanted
    | ParametersFetched
    | WorkerExited
    | TimePassed
    | Report
    | AttemptFinished
    | ResultFetched
    | ResultNotFetched
    | ApplyResult
    | CommitResult
    | FetchResult
    | LoadJob
    | EndSegment
    | TimeWorker
)

# -- effects ------------------------------------------------------------------------------------


class JoinAttempt(msgspec.Struct, frozen=True):
    """Join an attempt's all-reduce, with the partial sum as input and ``region`` as output.

    An evaluation writes no result, so its region is arbitrary.
    """

    attempt: BeginAttempt
    region: int


class OfferShare(msgspec.Struct, frozen=True):
    """Allow other nodes to steal units of the share that starts now (``stealing.py``)."""

    attempt: BeginAttempt
    blocks: StealableBlocks
    ticket: int


class CloseShare(msgspec.Struct, frozen=True):
    """End work stealing for the share; answered by ShareClosed."""


class OwnBucketReady(msgspec.Struct, frozen=True):
    """Release a finished bucket of this node's partial sum to the all-reduce."""

    bucket: int


class AddOwnMetrics(msgspec.Struct, frozen=True):
    """Add this node's metrics to the running attempt; ``runs`` are the samples that they cover."""

    attempt: BeginAttempt
    runs: Runs
    metrics: ShareMetrics


class OwnShareLost(msgspec.Struct, frozen=True):
    """Fail the attempt, because this node cannot deliver its share."""

    attempt: BeginAttempt


class SegmentEnded(msgspec.Struct, frozen=True):
    """Finish the attempt, because this node's solo segment has ended."""

    attempt: BeginAttempt
    report: SegmentTrained


class FetchInto(msgspec.Struct, frozen=True):
    """Fetch a result into a region, and cancel any earlier fetch.

    For a solo segment's result, ``region`` is None: the caller fetches a snapshot and holds it.
    Answered by ResultFetched or ResultNotFetched.
    """

    request: FetchResult
    region: int | None


class FetchParameters(msgspec.Struct, frozen=True):
    """Fetch the parameters that ``holder`` publishes after a round; answered by ParametersFetched.

    If the fetch succeeds, the caller attaches the snapshot to this entry's ``Apply`` request.
    """

    entry_id: EntryId
    holder: NodeId


class ReleaseResults(msgspec.Struct, frozen=True):
    """Free the memory of these result regions."""

    regions: tuple[int, ...]


class SnapshotSettled(msgspec.Struct, frozen=True):
    """The caller holds the requested snapshot, or ``error`` explains why there is none."""

    state: StateDigest
    error: str = ""


class StartWorker(msgspec.Struct, frozen=True):
    """Start a replacement worker, without a state; answered by Opened or WorkerExited."""


class EndWorker(msgspec.Struct, frozen=True):
    """Kill a hung worker; answered by WorkerExited."""

    reason: str


Effect = (
    Request
    | JoinAttempt
    | OfferShare
    | CloseShare
    | OwnBucketReady
    | AddOwnMetrics
    | OwnShareLost
    | SegmentEnded
    | ShareTimed
    | FetchInto
    | FetchParameters
    | ReleaseResults
    | SnapshotSettled
    | StartWorker
    | EndWorker
    | JobLoaded
    | StateApplied
    | StateLost
    | ResultFetched
    | ResultNotFetched
    | WorkerLost
    | WorkerFailed
)
