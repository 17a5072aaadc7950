"""Every message that nodes exchange. The wire protocol page lists them with their bytes.

Three kinds of connection carry them. A *control* connection joins each pair of nodes; after the
handshake each message travels in an envelope with the sender's lineage, and both ends are exact
lives (node and incarnation) fixed by the handshake. A *bulk* connection follows a tree edge and
carries partial sums up and results down. A *join* connection redeems an invitation.
"""

import re
from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.config import Config, Member
from greedw_p2p.ids import (
    Ballot,
    ClusterIdField,
    ContentDigestField,
    Counter,
    EntryIdField,
    EntryIndexField,
    JobIdField,
    LineageIdField,
    MemberId,
    NodeIdField,
    StateDigestField,
)
from greedw_p2p.jobs.spec import JobSpec, Text
from greedw_p2p.limits import (
    EVICTED_MAX,
    MEMBERS_MAX,
    MESSAGE_ITEMS_MAX,
    NAME_CHARS_MAX,
    STRIPES_MAX,
)
from greedw_p2p.links.blame import Blame
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.probe import ELAPSED_US_MAX, Trust
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.durable import Ancestors, Durable, Succession
from greedw_p2p.log.entry import CONTRIBUTIONS_MAX, Entry, EntryKind
from greedw_p2p.membership.heartbeat import Heartbeat as Heartbeat
from greedw_p2p.membership.rumour import Rumour as Rumour
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import Contribution, Tally
from greedw_p2p.view import RoundReport, View

PROTOCOL_VERSION = 12

ATTEMPTS_KEPT = 7
"""Attempts at one entry whose shares are kept for the next one."""

assert (ATTEMPTS_KEPT + 1) * MEMBERS_MAX <= CONTRIBUTIONS_MAX, "every plan's spans fit an entry"


class Channel(StrEnum):
    """What a connection is for."""

    CONTROL = "control"
    BULK = "bulk"
    JOIN = "join"


# -- handshake, on every connection, before anything else ------------------------------------


ProcessId = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
"""Drawn at random by each process: tells a restarted node from a second one with a copied id."""


class Hello(Record, frozen=True):
    """First frame of whoever dialled. ``member`` says who, in which life, and where to dial back.

    ``stripe`` is the one that a bulk connection serves; 0 elsewhere. ``process`` is random and
    stays as long as the process: two that speak at a time in one node's name are a copy.
    """

    version: Annotated[int, msgspec.Meta(ge=0, lt=65536)]
    channel: Channel
    cluster: ClusterIdField
    member: Member
    stripe: Annotated[int, msgspec.Meta(ge=0, lt=STRIPES_MAX)]
    process: ProcessId


class Welcome(Record, frozen=True):
    """Answer to a Hello that is taken; the connection is open."""

    member: Member
    process: ProcessId


class RefusalCode(StrEnum):
    """Why a Hello or a join was refused."""

    VERSION = "version"
    CLUSTER = "cluster"
    IDENTITY = "identity"
    USER = "user"
    SELF = "self"
    EVICTED = "evicted"
    TOKEN = "token"  # noqa: S105 - the word for an invitation, no secret
    BUSY = "busy"


class Refused(Record, frozen=True):
    """Answer to a Hello or a JoinRequest that is not taken; the connection closes."""

    code: RefusalCode
    reason: Text


# -- joining ----------------------------------------------------------------------------------


Nonce = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
"""Drawn at random for one join, by either end."""

Pem = Annotated[bytes, msgspec.Meta(max_length=4096)]


class JoinChallenge(Record, frozen=True):
    """Answer to a newcomer's Hello that is taken: what its proof must contain."""

    nonce: Nonce


class JoinRequest(Record, frozen=True):
    """Redeems an invitation. ``proof`` shows that the sender knows its secret, without telling it.

    It is an HMAC over both nonces, both nodes and the cluster, so that it is worth nothing on
    another connection. ``public_key`` is the point on P-256 for which a certificate is wanted.
    """

    token_id: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    public_key: Annotated[bytes, msgspec.Meta(min_length=33, max_length=33)]
    nonce: Nonce
    proof: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Credentials(Record, frozen=True):
    """What makes a node a member to others: its certificate, and the cluster's authority (PEM).

    The authority's key comes along, because every member may invite.
    """

    certificate: Pem
    authority: Pem
    authority_key: Pem

    def __repr__(self) -> str:
        """Tell nothing, wherever this is printed."""
        return "Credentials(...)"


class JoinAccepted(Record, frozen=True):
    """The invitation holds: which cluster, which history, and whom to talk to.

    There are no ``credentials`` where others could read them: over plain TCP between machines.
    """

    cluster: ClusterIdField
    cluster_name: Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]
    lineage: LineageIdField
    members: Annotated[tuple[Member, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    credentials: Credentials | None


class Evicted(Record, frozen=True):
    """These nodes were evicted: nobody talks to them any more.

    Sent to all when one is, and to a peer that connects. The set only grows.
    """

    nodes: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=EVICTED_MAX)]


# -- upgrading --------------------------------------------------------------------------------

# Daemons of different protocol versions refuse each other's Hello. So Hello and Refused stay as
# they are in every version, and so does the beginning of the reason, from which either side reads
# what the other one speaks.

_SPEAKS: Final = re.compile(r"it speaks version (\d{1,5}) of the protocol")


class TryInstalled(Record, frozen=True):
    """Asks a peer to try the greedw that is installed on its machine now, beside the one it runs.

    Repeated with the same ``number`` it asks for nothing new.
    """

    number: Counter


class Tried(Record, frozen=True):
    """Answer to TryInstalled: which build starts there, or ``failure`` says why none does.

    ``running`` and ``installed`` are a version and the digest of its code.
    """

    number: Counter
    running: Text
    installed: Text
    failure: Text


class RestartAfter(Record, frozen=True):
    """Has a member end its life after entry ``index``, and its daemon begin anew as installed."""

    index: EntryIndexField


def refusal_of_version(own: int, theirs: int) -> str:
    """Return what a daemon that speaks ``theirs`` is told by one that speaks ``own``."""
    speaks = f"it speaks version {own} of the protocol, you speak {theirs}"
    if theirs < own:
        return f"{speaks}: upgrade greedw on your machine to the version of this one"
    return f"{speaks}: it runs an older greedw, and is to be upgraded"


def version_spoken(reason: str) -> int | None:
    """Return what a daemon speaks that refused another version with these words."""
    found = _SPEAKS.search(reason)
    return None if found is None else int(found[1])


# -- heartbeats, gossip, measuring ------------------------------------------------------------


class Gossip(Record, frozen=True):
    """Rumours and link cells that the receiver may not have. ``answer`` asks for the like back."""

    rumours: Annotated[tuple[Rumour, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    links: Annotated[tuple[LinkCell, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)]
    answer: bool


class ProbeChunk(Record, frozen=True):
    """One of ``count`` equal pieces sent back to back; the receiver times the second half.

    The frame's body is ``size`` bytes of padding.
    """

    probe: Counter
    number: Annotated[int, msgspec.Meta(ge=0, lt=256)]
    count: Annotated[int, msgspec.Meta(ge=2, le=256)]
    size: Annotated[int, msgspec.Meta(ge=1, le=65536)]


class Ping(Record, frozen=True):
    """Asks a peer that has fallen silent to answer at once."""

    nonce: Counter


class Pong(Record, frozen=True):
    """Answers a Ping."""

    nonce: Counter


class PingFor(Record, frozen=True):
    """Asks a third node to ping ``target``, which the sender does not hear."""

    nonce: Counter
    target: MemberId


class PongFor(Record, frozen=True):
    """The third node's answer: ``target`` has spoken to it."""

    nonce: Counter
    target: MemberId


# -- links ------------------------------------------------------------------------------------


ElapsedUs = Annotated[int, msgspec.Meta(ge=1, le=ELAPSED_US_MAX)]
"""Microseconds that bytes took."""


class ProbeTimed(Record, frozen=True):
    """Answer to a whole probe: so many bytes of it, its second half, arrived in this time."""

    probe: Counter
    nbytes: Counter
    elapsed_us: ElapsedUs


class ProbeRated(Record, frozen=True):
    """Answer to ProbeTimed: what the sender makes of its probe, which its kernel has seen, too.

    ``trust`` tells for what it may count.
    """

    probe: Counter
    nbytes: Counter
    elapsed_us: ElapsedUs
    trust: Trust


class ProbeMe(Record, frozen=True):
    """Asks for a probe of the way to the sender, which doubts what it can receive."""


class FlowHeld(Record, frozen=True):
    """The network held back what the sender sent to the receiver in an attempt.

    In a typical window ``nbytes`` went out in ``elapsed_us``, and ``windows`` were like it.
    ``own``: the sender holds what it can send to be the limit; ``alone``: it had no other neighbour
    in the attempt. ``number`` counts the sender's attempts; the answer repeats it.
    """

    number: Counter
    nbytes: Counter
    elapsed_us: ElapsedUs
    windows: Annotated[int, msgspec.Meta(ge=1, lt=65_536)]
    own: bool
    alone: bool


class FlowJudged(Record, frozen=True):
    """Answer to FlowHeld: whose limit it was, as far as the receiver can tell."""

    number: Counter
    blame: Blame


class ExamineMe(Record, frozen=True):
    """Asks a peer to dial the sender's address, for ``greedw doctor``.

    The body is as large as that of the answer: both show whether full packets pass.
    """

    number: Counter


class Examined(Record, frozen=True):
    """Answer to ExamineMe: the peer's clock, in microseconds since 1970, as it answered.

    ``refusal`` says why the sender's address could not be dialled, empty if it could.
    """

    number: Counter
    clock_us: Counter
    refusal: Text


# -- the agreement (see docs/agreement.md) ----------------------------------------------------


class Prepare(Record, frozen=True):
    """Asks for a promise to take part in no lower ballot of the entry after ``previous``."""

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot


class Promise(Record, frozen=True):
    """The promise, with the entry accepted at the highest ballot so far, if any."""

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    accepted_ballot: Ballot | None
    accepted: Entry | None


class NodePair(Record, frozen=True, order=True):
    """Two nodes of which at least one does not hear the other; ``one`` is the smaller id."""

    one: NodeIdField
    other: NodeIdField


Participants = Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)]


class Start(Record, frozen=True):
    """Starts an attempt: compute your part of the plan and sum it up the tree.

    The plan is not sent: it follows from the view and the fields here, and ``plan`` is its digest.
    ``before`` lists the participants of earlier attempts at this entry whose shares are kept, the
    first attempt first, each list a part of the one before it: what a participant has computed
    stays its own, and only the samples of those who dropped out are shared out anew. ``avoid`` are
    the edges that no tree of this attempt may use, sorted. ``star``: everybody sends to the root
    itself, as far as those edges allow.
    """

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    kind: EntryKind
    participants: Participants
    before: Annotated[tuple[Participants, ...], msgspec.Meta(max_length=ATTEMPTS_KEPT)]
    avoid: Annotated[tuple[NodePair, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)]
    star: bool
    view: Annotated[bytes, msgspec.Meta(max_length=16)]
    plan: Annotated[bytes, msgspec.Meta(max_length=16)]


class Accept(Record, frozen=True):
    """Asks to accept the entry at this ballot; ``holder`` has the bytes that it names."""

    ballot: Ballot
    entry: Entry
    holder: NodeIdField


class Ack(Record, frozen=True):
    """The entry ``entry_id`` is accepted, its bytes are held; ``state`` is the digest before it."""

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    entry_id: EntryIdField
    state: StateDigestField


class Nack(Record, frozen=True):
    """Refusal of anything below the promised ballot."""

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    promised: Ballot


class Broken(Record, frozen=True):
    """A participant's word to the ballot's owner: the attempt cannot end here, and why.

    ``peer`` is the other end of the edge that failed, or the sender where it cannot take part.
    """

    index: EntryIndexField
    previous: EntryIdField
    ballot: Ballot
    peer: NodeIdField
    reason: Text


class Commit(Record, frozen=True):
    """The entry is chosen."""

    entry: Entry


class CatchUp(Record, frozen=True):
    """Asks for the entries after ``committed``; ``fresh`` for the newest one and its view alone."""

    committed: EntryIndexField
    fresh: bool


class Entries(Record, frozen=True):
    """Committed entries in order; or, with ``from_view``, only the newest and the view after it.

    The second form is for a node further behind than entries are kept.
    """

    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=64)]
    from_view: View | None


class GetSnapshot(Record, frozen=True):
    """Asks for the newest committed state, for a node that entries alone do not help any more."""


class Snapshot(Record, frozen=True):
    """A committed state: its bytes are kept at the sender for a while, to be fetched by digest."""

    checkpoint: Checkpoint


# -- recovery ---------------------------------------------------------------------------------


class RecoveryPrepare(Record, frozen=True):
    """Asks for a durable promise in the choice of the lineage's successor.

    ``needed`` are lives that must have ended for the choice: such a node gives up its votes by
    becoming a new life, if it is no member, or one of a config that can never choose again.
    """

    ballot: Ballot
    needed: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=2 * MEMBERS_MAX)]


class RecoveryPromise(Record, frozen=True):
    """The promise, with what the sender's disk and memory say.

    ``base`` is the best state that it can give, in memory or as a checkpoint; None also where a
    successor was accepted, which is proposed as it is.
    """

    ballot: Ballot
    durable: Durable
    base: Checkpoint | None


class RecoveryAccept(Record, frozen=True):
    """Asks to accept this successor, durably."""

    ballot: Ballot
    value: Succession


class RecoveryAck(Record, frozen=True):
    """The successor is accepted and on the disk."""

    ballot: Ballot


class RecoveryNack(Record, frozen=True):
    """A higher ballot of the recovery was promised."""

    ballot: Ballot
    promised: Ballot


class NewLineage(Record, frozen=True):
    """Answer to anything of an older lineage: the history ``new`` replaced it.

    ``config`` is its newest committed config, of entry ``index``, as far as the sender knows;
    ``ancestors`` all lineages that it replaced, ``old`` among them. ``succession`` is how it
    begins, from a sender that still stands there.
    """

    old: LineageIdField
    new: LineageIdField
    index: EntryIndexField
    config: Config
    ancestors: Ancestors
    succession: Succession | None


# -- requests on their way to the leader ------------------------------------------------------


class RequestKind(StrEnum):
    """What a node asks the leader to put into the log."""

    START_JOB = "start-job"
    STOP_JOB = "stop-job"
    FAIL_JOB = "fail-job"


class RequestFault(StrEnum):
    """What kind of reason a request was not carried out for."""

    FAILED = "failed"
    USAGE = "usage"
    UNREACHABLE = "unreachable"
    BUSY = "busy"
    UNFIT = "unfit"


class Propose(Record, frozen=True):
    """Asks the leader for a change; repeated until it shows in the log or is refused.

    ``state`` and ``holder`` name the initial state of a job and who has its bytes.
    """

    request: Counter
    kind: RequestKind
    job: JobIdField
    spec: JobSpec | None
    state: StateDigestField
    reason: Text


class Evict(Record, frozen=True):
    """Asks the leader to remove a member that is gone; repeated until the log shows it."""

    member: MemberId


class Declined(Record, frozen=True):
    """The leader will not propose the request, and why."""

    request: Counter
    job: JobIdField
    reason: Text
    fault: RequestFault


class PrepareJob(Record, frozen=True):
    """Asks every member, before the job enters the log, to load its data and its code.

    ``awaited`` members have not answered yet. ``refusers`` cannot run the job: it will be declined
    when the others have answered.
    """

    spec: JobSpec
    state: StateDigestField
    holder: NodeIdField
    awaited: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    refusers: Annotated[tuple[NodeIdField, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()


class JobPrepared(Record, frozen=True):
    """The member can run the job and holds its initial state, or says why not.

    ``note`` is what the job's user should know of that member. The leader passes it on to the node
    where the job was submitted. A round takes the member ``round_us`` by itself, 0 if unknown.
    With ``is_ahead`` it has submitted the job, and trains while the others load it.
    """

    job: JobIdField
    refusal: Text
    note: Text = ""
    round_us: Counter = 0
    is_ahead: bool = False


class JobExpected(Record, frozen=True):
    """Tells members that a user submits a job at the sender, so that they start a worker meanwhile.

    With an empty ``kind``, nothing has come of it.
    """

    job: JobIdField
    kind: Text


# -- stealing ---------------------------------------------------------------------------------

# They travel on control connections, between any two participants, and change nothing that is
# agreed: who has computed which units is told with the sums, and checked where those come together.


class FellBehind(Record, frozen=True):
    """The sender will be done in ``ends_in_us``, later than planned; the receiver may take units.

    Sent to those alone who would be done earlier with a part of them.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    ends_in_us: Counter


class TakeUnits(Record, frozen=True):
    """Asks a node that fell behind for units that it has not begun.

    ``number`` counts the sender's questions in this attempt; none is answered twice.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    number: Counter


class UnitsCeded(Record, frozen=True):
    """Answer to TakeUnits: the units [start, start + units) of the round are the receiver's now.

    None where the sender has begun them all by now. ``number`` is that of the question.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    number: Counter
    start: Counter
    units: Counter


StealingMessage = FellBehind | TakeUnits | UnitsCeded


# -- content by digest, and traces ------------------------------------------------------------


class GetBytes(Record, frozen=True):
    """Asks for a piece of the content named by ``digest``."""

    digest: Annotated[bytes, msgspec.Meta(max_length=16)]
    offset: Counter
    size: Annotated[int, msgspec.Meta(ge=1, le=65536)]


class Bytes(Record, frozen=True):
    """A piece of content in the frame's body; ``total`` 0 says that the sender has none of it."""

    digest: Annotated[bytes, msgspec.Meta(max_length=16)]
    offset: Counter
    total: Counter


class DataLacking(Record, frozen=True):
    """Tells that the sender lacks a job's data, of which ``came`` bytes have come, or no more.

    ``nbytes`` are all of it; 0 where the sender does not know that yet.
    """

    job: JobIdField
    came: Counter
    nbytes: Counter
    lacks: bool


class TraceOrder(Record, frozen=True):
    """Asks a peer to note what it does in the next ``rounds``, for ``greedw trace``, and its clock.

    With no rounds, or repeated with the same ``number``, it only asks for the clock. With ``takes``
    it ends the notes, which can then be fetched.
    """

    number: Counter
    sent_us: Counter
    rounds: Annotated[int, msgspec.Meta(ge=0, le=1001)]
    takes: bool


class TraceAnswer(Record, frozen=True):
    """Answer to TraceOrder at ``clock_us`` by the sender's clock, which counts from anywhere.

    ``rounds`` have begun since; ``digest`` and ``size`` name the notes where they were to be taken.
    """

    number: Counter
    sent_us: Counter
    clock_us: Counter
    rounds: Counter
    digest: Annotated[bytes, msgspec.Meta(max_length=16)]
    size: Counter


# -- bulk connections ---------------------------------------------------------------------------


class StreamOpen(Record, frozen=True):
    """Opens one direction of a connection for a stripe of an attempt; names what both must share.

    ``stripe`` is its number, here and in all frames on bulk connections.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    view: Annotated[bytes, msgspec.Meta(max_length=16)]
    plan: Annotated[bytes, msgspec.Meta(max_length=16)]


class PartChunk(Record, frozen=True):
    """Announces a chunk of a sum on its way up, in the frame's body, by its place in the bucket."""

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    bucket: Counter
    chunk: Counter


class ResultChunk(Record, frozen=True):
    """Announces a chunk of the result on its way down, in the frame's body."""

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    bucket: Counter
    chunk: Counter


class PartSummary(Record, frozen=True):
    """Closes a stripe's way up: who is in the subtree's sum, with which figures.

    Reports and measurements ride along with stripe 0 only.
    """

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    contributions: Annotated[tuple[Contribution, ...], msgspec.Meta(max_length=CONTRIBUTIONS_MAX)]
    outcome: Tally
    reports: Annotated[tuple[RoundReport, ...], msgspec.Meta(max_length=MEMBERS_MAX)]
    links: Annotated[tuple[LinkCell, ...], msgspec.Meta(max_length=MESSAGE_ITEMS_MAX)]


class ResultSummary(Record, frozen=True):
    """Closes a stripe's way down: the digest of its part of the result, and what that came to."""

    lineage: LineageIdField
    index: EntryIndexField
    ballot: Ballot
    stripe: Counter
    digest: ContentDigestField
    outcome: Tally


ControlMessage = (
    Heartbeat
    | Gossip
    | ProbeChunk
    | ProbeTimed
    | ProbeRated
    | ProbeMe
    | FlowHeld
    | FlowJudged
    | Ping
    | Pong
    | PingFor
    | PongFor
    | Prepare
    | Promise
    | Start
    | Accept
    | Ack
    | Nack
    | Broken
    | Commit
    | CatchUp
    | Entries
    | GetSnapshot
    | Snapshot
    | RecoveryPrepare
    | RecoveryPromise
    | RecoveryAccept
    | RecoveryAck
    | RecoveryNack
    | NewLineage
    | Propose
    | Evict
    | Declined
    | PrepareJob
    | JobPrepared
    | DataLacking
)
"""What the node's state machine sends and receives."""

UpgradeMessage = TryInstalled | Tried | RestartAfter
ContentMessage = (
    GetBytes
    | Bytes
    | ExamineMe
    | Examined
    | TraceOrder
    | TraceAnswer
    | StealingMessage
    | Evicted
    | JobExpected
    | UpgradeMessage
)
"""What the shell answers by itself."""

HandshakeMessage = Hello | Welcome | Refused | JoinChallenge | JoinRequest | JoinAccepted
BulkMessage = StreamOpen | PartChunk | ResultChunk | PartSummary | ResultSummary
Message = ControlMessage | ContentMessage | HandshakeMessage | BulkMessage
