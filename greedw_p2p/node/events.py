"""What can happen to a node. The shell turns sockets, timers and processes into these."""

import msgspec

from greedw_p2p.config import Member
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
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.links.flows import Window
from greedw_p2p.reduction.parts import Contribution, Evaluation, Tally
from greedw_p2p.view import RoundReport
from greedw_p2p.wire.messages import ControlMessage


class Ticked(msgspec.Struct, frozen=True):
    """A heartbeat interval has passed. ``lag_us`` is how late the shell's loop ran.

    That includes time for which the process was stopped or the machine was suspended.
    ``progress`` grows with every chunk that the running attempt moves and while the worker
    computes in the time that it may take. ``heard`` are the nodes from which bytes came in since
    the tick before, on any connection, whole messages or not: a clogged link is slow, not dead.
    ``allowed_percent`` is how much of its speed the host gives now, ``free_mib`` how much memory
    a job could have there.
    """

    lag_us: int = 0
    progress: int = 0
    heard: tuple[NodeId, ...] = ()
    allowed_percent: int = 100
    free_mib: int = 0


class Woken(msgspec.Struct, frozen=True):
    """The time of a ``WakeAfter`` has passed: look again at what waited for it."""


class PeerConnected(msgspec.Struct, frozen=True):
    """A control connection to ``member`` is open, the handshake done."""

    member: Member


class PeerDisconnected(msgspec.Struct, frozen=True):
    """The control connection to ``peer`` ended. ``reason`` says how, for people."""

    peer: MemberId
    reason: str


class DialFailed(msgspec.Struct, frozen=True):
    """A connection to ``node`` could not be opened."""

    node: NodeId
    reason: str


class VersionDiffers(msgspec.Struct, frozen=True):
    """A node of this cluster is up, and speaks another version of the protocol.

    ``name`` is empty where only this node has dialled.
    """

    node: NodeId
    version: int
    name: str = ""


class MessageReceived(msgspec.Struct, frozen=True):
    """A peer's message; ``lineage`` is the one in its envelope."""

    sender: MemberId
    lineage: LineageId
    message: ControlMessage


class AttemptFinished(msgspec.Struct, frozen=True):
    """This node holds the attempt's whole result, and its digest is the one that the root named.

    Only the root gets ``contributions``, ``reports`` and ``links``, of all participants. Of a
    stretch there are so many ``rounds``, their ``losses``, and the ``evaluations`` that were due.
    ``last_loss`` is the last of them, unrounded: it may end the job. ``weights`` are as in an
    entry.
    """

    index: EntryIndex
    ballot: Ballot
    digest: ContentDigest
    outcome: Tally
    contributions: tuple[Contribution, ...] = ()
    reports: tuple[RoundReport, ...] = ()
    links: tuple[LinkCell, ...] = ()
    rounds: int = 1
    evaluations: tuple[Evaluation, ...] = ()
    losses: bytes = b""
    last_loss: float | None = None
    weights: bytes = b""


class AttemptBroken(msgspec.Struct, frozen=True):
    """The attempt cannot end: a tree edge broke, or a peer sent what the plan does not allow.

    ``phase`` says what the node was doing ("reduce, waiting for chunk 3 of lab-2").
    """

    index: EntryIndex
    ballot: Ballot
    peer: NodeId
    phase: str
    reason: str


class TrafficSeen(msgspec.Struct, frozen=True):
    """What this node's bulk connections carried in an attempt, or in a part of a long one.

    Or in a series of short ones, pauses included: that only shows what is possible at least.
    """

    windows: tuple[Window, ...]
    is_series: bool = False


class RoundTripsSeen(msgspec.Struct, frozen=True):
    """The least round trips, in microseconds, that the kernel has seen to connected peers of late.

    They are shorter than those of heartbeats: no process has to wake up for them.
    """

    rtt_us: tuple[tuple[NodeId, int], ...]
    dials_only: bool = False
    """Whether nobody can dial this node, as peers say who were asked to."""


class DeliveryRateSeen(msgspec.Struct, frozen=True):
    """The rate at which the kernel last saw bytes that waited arrive at a peer; 0 if unknown.

    Comes before the peer's answer to a probe. No process has to run in time for it.
    """

    peer: NodeId
    bytes_per_s: int


class ResultFetched(msgspec.Struct, frozen=True):
    """The bytes of a result that was to be fetched are here. Its figures come with its entry."""

    index: EntryIndex
    digest: ContentDigest


class ResultNotFetched(msgspec.Struct, frozen=True):
    """``holder`` did not give the bytes of a result that was to be fetched of it."""

    index: EntryIndex
    digest: ContentDigest
    holder: NodeId
    reason: str


class JobLoaded(msgspec.Struct, frozen=True):
    """The worker has the job's data and compiled code, and this node holds the initial state.

    ``state`` is the digest of the initial state's bytes. For the node where the job was submitted,
    ``spec`` is complete now (data digest, sizes). ``note`` is what its user should know of this
    machine, after its name. A round takes it ``round_us`` by itself, 0 where that is not known.
    """

    spec: JobSpec
    state: StateDigest
    note: str = ""
    round_us: int = 0


class JobRefused(msgspec.Struct, frozen=True):
    """This node cannot run the job: data missing or different, code that fails, no memory."""

    job: JobId
    reason: str


class JobMayLoad(msgspec.Struct, frozen=True):
    """What a node lacked when it refused a job that runs is there now, such as its owner's word."""

    job: JobId


class DataMissing(msgspec.Struct, frozen=True):
    """A job's data is not on this machine, or there is another one at its path: ``reason`` says so.

    ``holder`` is a node that has it, or this one where none is known. Answered by FetchData.
    """

    job: JobId
    holder: NodeId
    reason: str


class DataComing(msgspec.Struct, frozen=True):
    """So many bytes have come of the data that this machine lacks, of ``nbytes`` in all."""

    job: JobId
    came: int
    nbytes: int


class DataNotFetched(msgspec.Struct, frozen=True):
    """``holder`` did not give the data; or gave other data than the job's, if it ``is_wrong``."""

    job: JobId
    holder: NodeId
    reason: str
    is_wrong: bool


class DataSettled(msgspec.Struct, frozen=True):
    """A job has opened the data that was missing, or does not want it any more."""

    job: JobId


DataEvent = DataMissing | DataComing | DataNotFetched | DataSettled


class WorkerFailed(msgspec.Struct, frozen=True):
    """The worker process raised or died; ``reason`` includes its last lines."""

    job: JobId
    reason: str


class StateApplied(msgspec.Struct, frozen=True):
    """The second copy of the state now holds the state after ``entry_id``, with this digest."""

    entry_id: EntryId
    state: StateDigest


class StateInstalled(msgspec.Struct, frozen=True):
    """The worker holds the state that was asked for; it is the committed copy now.

    ``elapsed_us`` is how long its bytes took to come, 0 where they were here.
    """

    job: JobId
    state: StateDigest
    elapsed_us: int


class StateNotInstalled(msgspec.Struct, frozen=True):
    """The state did not come: the holder is gone, or has it no more."""

    job: JobId
    state: StateDigest
    holder: NodeId
    reason: str


class WorkerLost(msgspec.Struct, frozen=True):
    """The worker died or does not move. JobLoaded says that it, or another one, is there again.

    The state's two copies and the results live in the daemon's memory and are not lost with it.
    """

    job: JobId
    reason: str


class CheckpointEnded(msgspec.Struct, frozen=True):
    """A checkpoint is on the disk, or is not and ``error`` says why."""

    index: EntryIndex
    error: str


class Recover(msgspec.Struct, frozen=True):
    """An operator gives up a quorum that is gone for good; or asks what that would mean."""

    request: int
    is_confirmed: bool


class Restart(msgspec.Struct, frozen=True):
    """All members are to restart after this entry, to go over to newer code."""

    after: EntryIndex


class SubmitJob(msgspec.Struct, frozen=True):
    """A user asks for a job. ``spec`` is complete: the local worker has loaded it.

    A round takes this node ``round_us`` by itself, 0 where that is not known.
    """

    request: int
    spec: JobSpec
    state: StateDigest
    round_us: int = 0


class StopJob(msgspec.Struct, frozen=True):
    """A user asks to stop a job after the round in progress."""

    request: int
    job: JobId


class EvictMember(msgspec.Struct, frozen=True):
    """An operator asks to remove a member that is gone for good; ``who`` is its name or id."""

    request: int
    who: str


class Leave(msgspec.Struct, frozen=True):
    """A user or a signal asks this node to leave after the round in progress.

    The shell stops the node when ``Stopped`` comes out.
    """

    request: int | None


Event = (
    Ticked
    | Woken
    | PeerConnected
    | PeerDisconnected
    | DialFailed
    | VersionDiffers
    | MessageReceived
    | AttemptFinished
    | ResultFetched
    | AttemptBroken
    | TrafficSeen
    | RoundTripsSeen
    | DeliveryRateSeen
    | ResultNotFetched
    | JobLoaded
    | JobRefused
    | JobMayLoad
    | DataEvent
    | WorkerFailed
    | StateApplied
    | StateInstalled
    | StateNotInstalled
    | WorkerLost
    | CheckpointEnded
    | Recover
    | Restart
    | SubmitJob
    | StopJob
    | EvictMember
    | Leave
)
