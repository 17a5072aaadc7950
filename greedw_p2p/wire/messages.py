"""All messages that nodes exchange; docs/protocol.md lists their encodings.

There are three kinds of connection:

- A *control* connection links each pair of nodes. The handshake fixes the node id and incarnation
  of both ends; after it, each message carries the sender's lineage.
- A *bulk* connection follows a tree edge and carries partial sums up and results down.
- A *join* connection redeems an invitation.
"""

from enum import StrEnum
from typing import Annotated

import msgspec

from greedw_p2p.cluster.log.checkpoint import Checkpoint
from greedw_p2p.cluster.log.durable import Ancestors, DurableState, Succession
from greedw_p2p.cluster.log.entry import CONTRIBUTIONS_MAX, Entry, EntryKind, Losses, StepRows
from greedw_p2p.cluster.log.history import JOB_HISTORY_MAX, RunSummaries
from greedw_p2p.cluster.log.job_queue import JobQueue, QueuedJob
from greedw_p2p.cluster.membership.gossip_update import GossipUpdate as GossipUpdate
from greedw_p2p.cluster.membership.heartbeat import Heartbeat as Heartbeat
from greedw_p2p.cluster.ranks.records import LaunchId, RankContent
from greedw_p2p.cluster.ranks.sums import LANES
from greedw_p2p.cluster.whole_runs.records import WholeRunMessage
from greedw_p2p.config import Config, Member
from greedw_p2p.description.program_settings import ProgramOptions
from greedw_p2p.description.progress import JobState
from greedw_p2p.description.spec import Text
from greedw_p2p.diagnosis import NO_DIAGNOSIS, Diagnosis
from greedw_p2p.ids import (
    NO_CONTENT,
    NO_STATE,
    Ballot,
    ClusterIdField,
    ContentDigestField,
    Counter,
    EntryIdField,
    EntryIndex,
    EntryIndexField,
    JobIdField,
    LineageIdField,
    MemberId,
    NodeIdField,
    StateDigestField,
)
from greedw_p2p.limits import (
    EVICTED_MAX,
    MEMBERS_MAX,
    MESSAGE_ITEMS_MAX,
    NAME_CHARS_MAX,
    STRIPES_MAX,
)
from greedw_p2p.links.cell import COST_CODE_MAX, LinkCell
from greedw_p2p.links.probe import ELAPSED_US_MAX, ProbeConfidence
from greedw_p2p.plan.mode_records import ChosenMode, StepTime
from greedw_p2p.plan.view import RoundReport, View
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import Contribution, FaultText, MetricSums
from greedw_p2p.wire.pending_messages import JobPending, PendingJobLoaded

PROTOCOL_VERSION = 20

ATTEMPTS_KEPT = 7
"""Maximum number of earlier attempts at an entry whose shares the next attempt reuses."""

assert (ATTEMPTS_KEPT + 1) * MEMBERS_MAX <= CONTRIBUTIONS_MAX, (
    "the spans of every plan must fit in an entry"
)


class Channel(StrEnum):
    """The purpose of a connection."""

    CONTROL = "control"
    BULK = "bulk"
    JOIN = "join"


# -- handshake, on every connection, before anything else ------------------------------------


ProcessId = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
"""A random per-process id that distinguishes a restarted node from a clone with the same node id.
"""


class Hello(Record, frozen=True):
    """The first frame from the dialing node; ``member`` holds its identity and listening address.

    ``stripe`` is the stripe that a bulk connection serves, and 0 on other connections. ``process``
    is random and fixed for the lifetime of the process: two concurrent processes with one node id
    indicate a cloned node.

    The stripes of ranks are numbered from ``STRIPES_MAX``, and each lane has a data plane.

    A bulk ``Hello`` on a control connection asks the peer to dial that bulk connection.
    """

    version: Annotated[int, msgspec.Meta(ge=0, lt=65536)]
    channel: Channel
    cluster: ClusterIdField
    member: Member
    stripe: Annotated[int, msgspec.Meta(ge=0, le=(1 + LANES) * STRIPES_MAX - 1)]
    process: ProcessId


class Welcome(Record, frozen=True):
    """Response to an accepted Hello; the connection is open."""

    member: Member
    process: ProcessId


class RefusalCode(StrEnum):
    """The reason why a Hello or a join was refused."""

    VERSION = "version"
    CLUSTER = "cluster"
    IDENTITY = "identity"
    USER = "user"
    SELF = "self"
    EVICTED = "evicted"
    TOKEN = "token"  # noqa: S105 - an enum value, not a secret
    BUSY = "busy"


class Refused(Record, frozen=True):
    """Response to a rejected Hello or JoinRequest; the connection is then closed."""

    code: RefusalCode
    reason: Text


class VersionRefused(Record, frozen=True):
    """Response to a member's Hello of another protocol version, with the sender's ``version``.

    All releases must understand ``Hello``, ``Refused`` and this message, so they never change.
    """

    version: Annotated[int, msgspec.Meta(ge=0, lt=65536)]


# -- joining ----------------------------------------------------------------------------------


Nonce = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
"""A random value that each end generates for one join."""

Pem = Annotated[bytes, msgspec.Meta(max_length=4096)]


class JoinChallenge(Record, frozen=True):
    """Response to a joining node's accepted Hello: the nonce that its proof must cover."""

    nonce: Nonce


class JoinRequest(Record, frozen=True):
    """Request to redeem an invitation; ``proof`` shows knowledge of the secret.

    The proof does not reveal the invitation's secret. It is an HMAC over both nonces, the inviter,
    the public key and the cluster, so it cannot be replayed on another connection. ``public_key``
    is the P-256 point for which a certificate is requested.
    """

    token_id: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    public_key: Annotated[bytes, msgspec.Meta(min_length=33, max_length=33)]
    nonce: Nonce
    proof: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Credentials(Record, frozen=True):
    """A node's TLS certificate and the cluster's certificate authority, in PEM format.

    The authority's private key is included because every member may invite other nodes.
    """

    certificate: Pem
    authority: Pem
    authority_key: Pem

    def __repr__(self) -> str:
        """Omit the fields, so that the key is never printed or logged."""
        return "Credentials(...)"


class JoinAccepted(Record, frozen=True):
    """Response to a valid invitation: the cluster, its lineage and its members.

    ``credentials`` is None if it could be intercepted, that is, over plain TCP between machines.
    """

    cluster: ClusterIdField
    cluster_name: Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]
    lineage: LineageIdField
    members: Annotated[tuple[Member, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    credentials: Credentials | None


class Evicted(Record, frozen=True):
    """The evicted nodes, with which no member communicates.

    Broadcast after each eviction and sent to every peer that connects. The set only grows.
    """

    nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=EVICTED_MAX)]


# -- upgrading --------------------------------------------------------------------------------


class UpgradeCheck(Record, frozen=True):
    """Request to test-start the greedw installed on the peer, alongside the running daemon.

    A repeated request with the same ``number`` starts no new test.
    """

    number: Counter


class UpgradeCheckResult(Record, frozen=True):
    """Response to ``UpgradeCheck``: the build that started, or the error in ``failure``.

    ``running`` and ``installed`` each consist of a version and the digest of its code.
    """

    number: Counter
    running: Text
    installed: Text
    failure: Text


class RestartAfter(Record, frozen=True):
    """Request that a member's daemon restart with the installed version after entry ``index``."""

    index: EntryIndexField


# -- heartbeats, gossip, measurement ----------------------------------------------------------


class Gossip(Record, frozen=True):
    """Gossip updates and link cells that the receiver may lack.

    If ``requests_reply`` is set, the receiver responds with its own.
    """

    updates: Annotated[tuple[GossipUpdate, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    links: Annotated[tuple[LinkCell, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)]
    requests_reply: bool


class ProbeChunk(Record, frozen=True):
    """One of ``count`` equal probe pieces sent back to back; the receiver times the second half.

    The frame's body is ``size`` bytes of padding.
    """

    probe: Counter
    number: Annotated[int, msgspec.Meta(ge=0, lt=256)]
    count: Annotated[int, msgspec.Meta(ge=2, le=256)]
    size: Annotated[int, msgspec.Meta(ge=1, le=65536)]


class Ping(Record, frozen=True):
    """Request that a silent peer respond immediately."""

    nonce: Counter


class Pong(Record, frozen=True):
    """Response to a Ping."""

    nonce: Counter


class IndirectPing(Record, frozen=True):
    """Request that a third node ping ``target``, which is silent toward the sender (SWIM)."""

    nonce: Counter
    target: MemberId


class IndirectPong(Record, frozen=True):
    """Response to ``IndirectPing``: ``target`` responded to the third node."""

    nonce: Counter
    target: MemberId


# -- links ------------------------------------------------------------------------------------


ElapsedUs = Annotated[int, msgspec.Meta(ge=1, le=ELAPSED_US_MAX)]
"""A transfer time in microseconds."""


class ProbeTiming(Record, frozen=True):
    """Response to a complete probe: its second half, ``nbytes``, arrived in ``elapsed_us``."""

    probe: Counter
    nbytes: Counter
    elapsed_us: ElapsedUs


class ProbeResult(Record, frozen=True):
    """Response to ``ProbeTiming``: the measurement, corrected by the prober's kernel statistics.

    ``confidence`` determines what the measurement may be used for.
    """

    probe: Counter
    nbytes: Counter
    elapsed_us: ElapsedUs
    confidence: ProbeConfidence


class ProbeRequest(Record, frozen=True):
    """Request for a probe toward the sender, which checks whether its downlink has slowed down."""


class PathSlow(Record, frozen=True):
    """Notice that a link check has measured ``cost`` on the path to the receiver.

    The sender's uplink is not the cause, so the receiver checks its downlink.
    """

    cost: Annotated[int, msgspec.Meta(ge=0, le=COST_CODE_MAX)]


class DialBackRequest(Record, frozen=True):
    """Request that a peer dial the sender's address, for ``greedw doctor``.

    The request and the response have bodies of equal size, to test that full-size packets pass in
    both directions.
    """

    number: Counter


class DialBackResult(Record, frozen=True):
    """Response to ``DialBackRequest``, with the peer's clock in microseconds since the Unix epoch.

    ``refusal`` is the reason why the sender's address could not be dialed; empty on success.
    """

    number: Counter
    clock_us: Counter
    refusal: Text


# -- consensus (see docs/protocol.md) ---------------------------------------------------------


class Prepare(Record, frozen=True):
    """Paxos phase 1a: request to reject lower ballots for the entry after ``previous``."""

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot


class Promise(Record, frozen=True):
    """Paxos phase 1b: the promise, with the entry accepted at the highest ballot, if any."""

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    accepted_ballot: Ballot | None
    accepted: Entry | None


class NodePair(Record, frozen=True, order=True):
    """Two nodes that cannot reach each other in at least one direction; ``one`` < ``other``."""

    one: NodeIdField
    other: NodeIdField


Participants = Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class Start(Record, frozen=True):
    """Start of an attempt: each participant computes its share and reduces it up the tree.

    The plan is not sent. It is derived from the view and these fields, and ``plan`` is its digest.

    ``earlier_participants`` lists the participants of the earlier attempts at this entry whose
    shares are reused, oldest attempt first; each list is a subset of the previous one. A
    participant keeps the samples that it has computed, and only the samples of participants that
    dropped out are redistributed.

    ``without_samples`` are the participants that lack the memory for this round. They only reduce
    and vote. Their samples are redistributed too, and ``earlier_participants`` omits such members.

    ``avoid`` is the sorted list of edges that no tree of this attempt may use. If ``star`` is set,
    every participant sends directly to the root, as far as ``avoid`` allows.
    """

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    kind: EntryKind
    participants: Participants
    earlier_participants: Annotated[
        tuple[Participants, ...], msgspec.Meta(max_length=ATTEMPTS_KEPT)
    ]
    avoid: Annotated[tuple[NodePair, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)]
    star: bool
    view: Annotated[bytes, msgspec.Meta(max_length=16)]
    plan: Annotated[bytes, msgspec.Meta(max_length=16)]
    without_samples: Participants = ()

    @property
    def computing(self) -> tuple[MemberId, ...]:
        """The participants among which the samples are divided."""
        return tuple(one for one in self.participants if one not in self.without_samples)


class FailedSharesNotice(Record, frozen=True):
    """Notice from a proposer to all members that ``nodes`` have failed on a round's samples.

    Any later proposer gives those nodes no samples of this round. ``fault`` is the program's
    exception, or empty if they lack the memory.
    """

    job: JobIdField
    round_number: Counter
    nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    fault: FaultText = ""


class Accept(Record, frozen=True):
    """Paxos phase 2a: request to accept the entry; ``holder`` has the content that it refers to."""

    ballot: Ballot
    entry: Entry
    holder: NodeIdField


class Ack(Record, frozen=True):
    """Paxos phase 2b: the sender accepted entry ``entry_id`` and holds its content.

    ``state`` is the digest of the sender's state before the entry.
    """

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    entry_id: EntryIdField
    state: StateDigestField


class Nack(Record, frozen=True):
    """Rejection of a message whose ballot is below the promised one."""

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    promised: Ballot


class AttemptFailureReport(Record, frozen=True):
    """A participant's report to the ballot's owner that it cannot complete the attempt.

    ``peer`` is the other end of the failed edge, or the sender itself if it cannot take part.
    """

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    peer: NodeIdField
    reason: Text


class Commit(Record, frozen=True):
    """Notification that the entry is chosen."""

    entry: Entry


class CatchUp(Record, frozen=True):
    """Request for the entries after index ``committed``.

    If ``newest_only`` is set, only the newest entry and its view are requested.
    """

    committed: EntryIndexField
    newest_only: bool


class Entries(Record, frozen=True):
    """Committed entries in order, or only the newest one with the resulting ``from_view``.

    The second form is for a node that is behind the oldest retained entry.
    """

    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=64)]
    from_view: View | None


class GetSnapshot(Record, frozen=True):
    """Request for the newest committed state, from a node that cannot catch up by entries."""


class SnapshotOffer(Record, frozen=True):
    """A committed state; the sender retains its bytes temporarily, to be fetched by digest."""

    checkpoint: Checkpoint


# -- recovery ---------------------------------------------------------------------------------


class RecoveryPrepare(Record, frozen=True):
    """Recovery phase 1a: request a durable promise for choosing the lineage's successor.

    ``needed`` lists incarnations that must end before a successor can be chosen. A listed node
    gives up its votes by starting a new incarnation, provided that it is not a member, or is a
    member of a config that can never choose another entry.
    """

    ballot: Ballot
    needed: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=2 * MEMBERS_MAX)]


class RecoveryPromise(Record, frozen=True):
    """Recovery phase 1b: the promise, with the sender's durable state and best job state.

    ``base`` is the best state that the sender can provide, from memory or from a checkpoint. It is
    also None if the sender has accepted a successor, which is then proposed unchanged.
    """

    ballot: Ballot
    durable: DurableState
    base: Checkpoint | None


class RecoveryAccept(Record, frozen=True):
    """Recovery phase 2a: request to accept this successor durably."""

    ballot: Ballot
    value: Succession


class RecoveryAck(Record, frozen=True):
    """Recovery phase 2b: the successor is accepted and synced to disk."""

    ballot: Ballot


class RecoveryNack(Record, frozen=True):
    """Rejection of a recovery ballot, because a higher one was promised."""

    ballot: Ballot
    promised: Ballot


class NewLineage(Record, frozen=True):
    """Response to any message from an older lineage: lineage ``new`` has replaced it.

    ``config`` is the newest committed config of ``new`` that the sender knows, as of entry
    ``index``. ``ancestors`` lists all lineages that ``new`` replaced, including ``old``.
    ``succession`` is the first entry of the new lineage; it is set only if the sender has committed
    no later entry. ``queue`` is the job queue as of entry ``index``.
    """

    old: LineageIdField
    new: LineageIdField
    index: EntryIndexField
    config: Config
    ancestors: Ancestors
    succession: Succession | None
    queue: JobQueue = ()


# -- requests to the leader -------------------------------------------------------------------


class RequestKind(StrEnum):
    """The kind of change that a node asks the leader to append to the log."""

    STOP_JOB = "stop-job"
    FAIL_JOB = "fail-job"
    QUEUE_JOB = "queue-job"


class RequestFault(StrEnum):
    """The category of the reason why a request was not carried out."""

    FAILED = "failed"
    USAGE = "usage"
    UNREACHABLE = "unreachable"
    BUSY = "busy"
    UNFIT = "unfit"


class Propose(Record, frozen=True):
    """Request to the leader for a change; repeated until it is in the log.

    A request to queue a job has that job in ``queued``, and the sender's newest committed entry in
    ``known``.
    """

    kind: RequestKind
    job: JobIdField
    reason: Text
    queued: QueuedJob | None = None
    known: EntryIndexField = EntryIndex(0)
    diagnosis: Diagnosis = NO_DIAGNOSIS


class Evict(Record, frozen=True):
    """Request that the leader remove an absent member; repeated until the removal is committed."""

    member: MemberId


class TieBreakerRequest(Record, frozen=True):
    """Request that the leader give a node the tie-breaking vote; repeated until it is committed.

    ``known`` is the sender's newest committed entry.
    """

    node: NodeIdField
    known: EntryIndexField


class PrepareJob(Record, frozen=True):
    """Request from the leader to load the head of the queue; repeated until that job starts.

    ``holder`` has the files of an immediate job. ``pending_members`` lists the members that have
    not responded yet, and ``refusers`` those that cannot run the job. ``chosen`` is the execution
    mode, once the members have timed the job.
    """

    job: JobIdField
    holder: NodeIdField
    pending_members: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    refusers: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    chosen: ChosenMode | None = None


class JobPrepared(Record, frozen=True):
    """Response to ``PrepareJob``: the member can run the job and holds its initial state.

    If it cannot, ``refusal`` gives the reason. ``note`` is a remark about the member for the user;
    the leader forwards it to the node where the job was submitted. ``step_time`` is the member's
    timing of the job as it is listed. ``chosen`` repeats the request's mode, and ``state`` is the
    digest of the initial state in that mode. ``rounding_signature`` is the member's rounding
    signature.

    A member also sends a refusal if it cannot store a job that is being queued.
    """

    job: JobIdField
    refusal: Text
    note: Text = ""
    step_time: StepTime = StepTime()
    chosen: ChosenMode | None = None
    state: StateDigestField = NO_STATE
    rounding_signature: Counter = 0
    diagnosis: Diagnosis = NO_DIAGNOSIS


ModuleName = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_.]+\Z", max_length=200)]
VariableValue = Annotated[bytes, msgspec.Meta(max_length=1024)]


class ScriptImports(Record, frozen=True):
    """The library modules that a script has imported so far, and its job's variables.

    The limits keep the record within one request to a worker.
    """

    modules: Annotated[tuple[ModuleName, ...], msgspec.Meta(max_length=128)]
    variables: Annotated[tuple[tuple[ModuleName, VariableValue], ...], msgspec.Meta(max_length=16)]


class JobExpected(Record, frozen=True):
    """Announcement of a job that the sender is loading, so that members load it at the same time.

    It is repeated until the job is submitted. ``imports`` is set while the user's process is
    loading a script. ``program`` is the digest of an uploaded program of ``program_bytes`` bytes,
    whose model is built with ``options``. An empty ``kind`` withdraws the announcement.
    """

    job: JobIdField
    kind: Text
    imports: ScriptImports | None = None
    program: ContentDigestField = NO_CONTENT
    program_bytes: Counter = 0
    options: ProgramOptions | None = None


class SoloLosses(Record, frozen=True):
    """A solo trainer's uncommitted losses up to round ``rounds_done``, for the job's script.

    ``step_values`` has the other values of the newest rounds. A segment's entry omits them, because
    a limit on its size would shorten the segments.
    """

    job: JobIdField
    rounds_done: Counter
    losses: Losses
    step_values: StepRows = ()


class StatesReleased(Record, frozen=True):
    """Notification that a script no longer needs the states before the result number ``step``."""

    job: JobIdField
    step: Counter


JobIds = Annotated[tuple[JobIdField, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)]


class GetHistory(Record, frozen=True):
    """Request for missed history, with the ended jobs and the run versions that the sender has."""

    jobs: JobIds
    runs: Annotated[
        tuple[tuple[JobIdField, Counter], ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)
    ]


class HistoryUpdate(Record, frozen=True):
    """Reply to ``GetHistory``, or notification that the sender's runs have changed.

    ``jobs`` have ended. ``order`` lists the sender's jobs, oldest first.
    """

    runs: RunSummaries
    jobs: Annotated[tuple[JobState, ...], msgspec.Meta(max_length=JOB_HISTORY_MAX)] = ()
    order: JobIds = ()


class RankMessage(Record, frozen=True):
    """A message of a run with ranks. A peer forwards it if its ends are not connected."""

    source: NodeIdField
    target: NodeIdField
    launch: LaunchId
    content: RankContent


class StopScript(Record, frozen=True):
    """Request to the machine of a run that it end the run's script."""

    run: JobIdField


RunMessage = GetHistory | HistoryUpdate | StopScript


# -- work stealing ----------------------------------------------------------------------------

# These messages travel on control connections between any two participants and change no agreed
# state. The units that each node computed are reported with the partial sums and verified where the
# sums are combined.


class StragglerNotice(Record, frozen=True):
    """Notification that the sender is a straggler and that the receiver may steal its units.

    The sender expects to finish in ``ends_in_us``, later than planned. It notifies only
    participants that would finish earlier even with some of its units.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    ends_in_us: Counter


class StealRequest(Record, frozen=True):
    """Request to a straggler for work units that it has not started.

    ``number`` is the sender's sequence number within the attempt; each request is answered at most
    once.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    number: Counter


class StealGrant(Record, frozen=True):
    """Response to ``StealRequest``: transfers the units [start, start + units) to the receiver.

    ``units`` is 0 if the sender has already started all its units. ``number`` echoes the request.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    number: Counter
    start: Counter
    units: Counter


StealingMessage = StragglerNotice | StealRequest | StealGrant


# -- content by digest, and traces ------------------------------------------------------------


class GetBytes(Record, frozen=True):
    """Request for a piece of the content identified by ``digest``."""

    digest: Annotated[bytes, msgspec.Meta(max_length=16)]
    offset: Counter
    size: Annotated[int, msgspec.Meta(ge=1, le=65536)]


class Bytes(Record, frozen=True):
    """A piece of content in the frame's body; ``total`` is 0 if the sender does not have it.

    With ``is_pending``, the sender is still writing the content, and the receiver asks again.
    """

    digest: Annotated[bytes, msgspec.Meta(max_length=16)]
    offset: Counter
    total: Counter
    is_pending: bool = False


class DataFetchStatus(Record, frozen=True):
    """Report of whether the sender still lacks a job's data, with the download progress.

    ``received_bytes`` of ``nbytes`` bytes have arrived; ``nbytes`` is 0 while the size is unknown.
    """

    job: JobIdField
    received_bytes: Counter
    nbytes: Counter
    is_missing: bool


class InstallStatus(Record, frozen=True):
    """Report of the sender's installation of a job's packages.

    ``activity`` is the current step, or empty once the installation has ended. ``failure`` is set
    if the sender cannot run the job for lack of packages, or is left out as unsuitable.
    ``whole_run`` has the sender's device, so the job's worker starts only after that run.
    """

    job: JobIdField
    activity: Text
    failure: Text
    diagnosis: Diagnosis = NO_DIAGNOSIS
    whole_run: JobIdField | None = None


class TraceRequest(Record, frozen=True):
    """Request that a peer trace the next ``rounds`` rounds and report its clock.

    Used by ``greedw trace``. If ``rounds`` is 0 or ``number`` is repeated, only the clock is
    requested. ``collect`` stops the trace, which can then be fetched.
    """

    number: Counter
    sent_us: Counter
    rounds: Annotated[int, msgspec.Meta(ge=0, le=1001)]
    collect: bool


class TraceResponse(Record, frozen=True):
    """Response to ``TraceRequest``, sent at ``clock_us`` on the sender's clock (arbitrary origin).

    ``rounds`` is the number of rounds started since tracing began. ``digest`` and ``size`` identify
    the trace if the request stopped it.
    """

    number: Counter
    sent_us: Counter
    clock_us: Counter
    rounds: Counter
    digest: Annotated[bytes, msgspec.Meta(max_length=16)]
    size: Counter


# -- bulk connections ---------------------------------------------------------------------------


class StreamOpen(Record, frozen=True):
    """Opens one direction of a bulk connection for one stripe of an attempt.

    Both ends must have the same ``view`` and ``plan`` digests. ``stripe`` is the stripe number, as
    in all frames on bulk connections.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    view: Annotated[bytes, msgspec.Meta(max_length=16)]
    plan: Annotated[bytes, msgspec.Meta(max_length=16)]


class PartChunk(Record, frozen=True):
    """Header of a partial-sum chunk sent up the tree; ``chunk`` is its index in the bucket."""

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    bucket: Counter
    chunk: Counter


class ResultChunk(Record, frozen=True):
    """Header of a result chunk sent down the tree; the data is in the frame's body."""

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    bucket: Counter
    chunk: Counter


class PartSummary(Record, frozen=True):
    """End of a stripe's reduce phase: the contributions to the subtree's sum, and its metrics.

    Round reports and link cells are piggybacked on stripe 0 only.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    contributions: Annotated[tuple[Contribution, ...], msgspec.Meta(max_length=CONTRIBUTIONS_MAX)]
    outcome: MetricSums
    reports: Annotated[tuple[RoundReport, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    links: Annotated[tuple[LinkCell, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)]


class ResultSummary(Record, frozen=True):
    """End of a stripe's broadcast phase: the digest of its part of the result, and the metrics."""

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    digest: ContentDigestField
    outcome: MetricSums


ControlMessage = (
    Heartbeat
    | Gossip
    | ProbeChunk
    | ProbeTiming
    | ProbeResult
    | ProbeRequest
    | PathSlow
    | Ping
    | Pong
    | IndirectPing
    | IndirectPong
    | Prepare
    | Promise
    | Start
    | Accept
    | Ack
    | Nack
    | AttemptFailureReport
    | FailedSharesNotice
    | Commit
    | CatchUp
    | Entries
    | GetSnapshot
    | SnapshotOffer
    | RecoveryPrepare
    | RecoveryPromise
    | RecoveryAccept
    | RecoveryAck
    | RecoveryNack
    | NewLineage
    | Propose
    | Evict
    | TieBreakerRequest
    | PrepareJob
    | JobPrepared
    | DataFetchStatus
    | InstallStatus
)
"""Messages that the node's state machine sends and receives."""

UpgradeMessage = UpgradeCheck | UpgradeCheckResult | RestartAfter
ContentMessage = (
    GetBytes
    | Bytes
    | DialBackRequest
    | DialBackResult
    | TraceRequest
    | TraceResponse
    | StealingMessage
    | Evicted
    | JobExpected
    | JobPending
    | PendingJobLoaded
    | SoloLosses
    | StatesReleased
    | RunMessage
    | RankMessage
    | UpgradeMessage
    | WholeRunMessage
)
"""Messages that the daemon handles without the node's state machine."""

HandshakeMessage = (
    Hello | Welcome | Refused | VersionRefused | JoinChallenge | JoinRequest | JoinAccepted
)
BulkMessage = StreamOpen | PartChunk | ResultChunk | PartSummary | ResultSummary
Message = ControlMessage | ContentMessage | HandshakeMessage | BulkMessage
