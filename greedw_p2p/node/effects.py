"""What a node asks its shell to do. Effects are carried out in order, each before the next.

They are msgspec's structs: one is made for every message, in a fraction of a dataclass's time.
"""

from enum import IntEnum

import msgspec

from greedw_p2p.config import Address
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
from greedw_p2p.jobs.spec import JobSpec, JobState
from greedw_p2p.links.cell import LinkCell
from greedw_p2p.log.checkpoint import Checkpoint
from greedw_p2p.log.durable import Durable
from greedw_p2p.log.entry import Entry, EntryKind
from greedw_p2p.plan.plan import Plan
from greedw_p2p.reduction.parts import UnitRun
from greedw_p2p.view import Speed
from greedw_p2p.wire.messages import ControlMessage, RequestFault


class Send(msgspec.Struct, frozen=True):
    """Send a message on the control connection to ``to``; dropped if there is none."""

    to: MemberId
    message: ControlMessage


class Dial(msgspec.Struct, frozen=True):
    """Open a control connection, unless one is open or being opened."""

    node: NodeId
    address: Address


class WakeAfter(msgspec.Struct, frozen=True):
    """Say so when this time has passed: something waits for it that is shorter than a tick."""

    delay_us: int


class GiveUpOn(msgspec.Struct, frozen=True):
    """Nothing more is expected of this life: end the fetches from it and its bulk connections.

    An attempt that needs one of them is broken at once, not after a time-out of its own.
    ``hang_up``: the life is over for sure, so its control connection is closed, too.
    """

    peer: MemberId
    reason: str
    hang_up: bool


class Persist(msgspec.Struct, frozen=True):
    """Write the durable part of the node's state and sync it, before the next effect."""

    durable: Durable


class LoadJob(msgspec.Struct, frozen=True):
    """Start a worker for the job, load data and code, fetch the initial state from ``holder``.

    Answered by JobLoaded or JobRefused. A worker that already has this job answers at once. Where
    ``state`` is empty, none is fetched: InstallState will bring one.
    """

    spec: JobSpec
    state: StateDigest
    holder: NodeId


class FetchData(msgspec.Struct, frozen=True):
    """Fetch the data of a job from ``holder``; None: nobody gives it, and ``reason`` says why not.

    Answered by DataNotFetched, or by DataSettled when a worker has opened the data.
    """

    job: JobId
    holder: NodeId | None
    reason: str = ""


class KeepState(msgspec.Struct, frozen=True):
    """Copy the committed state now, and serve the copy by digest as long as somebody fetches it.

    The last state of a job that has ended is in a checkpoint here.
    """

    state: StateDigest


class InstallState(msgspec.Struct, frozen=True):
    """Fetch a state from ``holder``, or from a checkpoint here, into the committed copy.

    Answered by StateInstalled or StateNotInstalled. A later one replaces an earlier one. Where the
    state ``is_last``, its job has ended and has no worker any more: it comes into memory of its
    own, for the WriteCheckpoint that follows.
    """

    spec: JobSpec
    state: StateDigest
    holder: NodeId
    is_last: bool = False


class WriteCheckpoint(msgspec.Struct, frozen=True):
    """Copy the committed state now and write it to disk in the background.

    Answered by CheckpointEnded. How many older ones of the job stay is this machine's own affair.
    """

    checkpoint: Checkpoint


class UnloadJob(msgspec.Struct, frozen=True):
    """End the job's worker and forget its memory. ``final`` is the job's last state, if any."""

    job: JobId
    final: JobState | None


class BeginAttempt(msgspec.Struct, frozen=True):
    """Compute this node's units and take part in the all-reduce of ``plan``.

    ``start`` and ``stop`` bound the whole round's samples within the epoch's permutation (for an
    evaluation: within the held-out set). ``links`` ride up with this node's report, and so does
    ``round_us``, the time of the newest round here. Chunks of a lower ballot of the entry are not
    used any more. ``speeds`` are what participants tell by who is late, none where nobody may steal
    from another (``stealing``). ``next_samples`` are those that this node will most likely have in
    the next round, None where there are none or something else comes between.

    A stretch goes on for ``least_us`` at least, unless the job pauses before.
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
    next_samples: UnitRun | None = None
    least_us: int = 0


class CancelAttempt(msgspec.Struct, frozen=True):
    """Give up the attempt, if it is in progress; its result bytes, if whole, stay."""

    index: EntryIndex
    ballot: Ballot


class EndStretch(msgspec.Struct, frozen=True):
    """Hand over what is being trained alone after the round in progress: something waits for it."""

    job: JobId


class FetchResult(msgspec.Struct, frozen=True):
    """Fetch a result's bytes by digest from ``holder``; of a stretch that ``is_state``.

    Answered by ResultFetched, or by ResultNotFetched.
    """

    index: EntryIndex
    digest: ContentDigest
    holder: NodeId
    is_state: bool = False


class ApplyResult(msgspec.Struct, frozen=True):
    """Compute the state after ``entry_id`` into the second copy; answered by StateApplied.

    The result of a stretch ``is_state`` itself.
    """

    entry_id: EntryId
    digest: ContentDigest
    samples: int
    spec: JobSpec
    round_number: int
    is_state: bool = False


class FlipState(msgspec.Struct, frozen=True):
    """The entry is chosen: the second copy becomes the state."""

    entry_id: EntryId


class Reply(msgspec.Struct, frozen=True):
    """Answer a user's request; ``error`` empty means done, else ``fault`` is its kind.

    ``text`` is what a user is to read of a request that was done, a line for each thing.
    """

    request: int
    error: str = ""
    job: JobId | None = None
    fault: RequestFault = RequestFault.FAILED
    text: str = ""


class Severity(IntEnum):
    """How much an operator should care."""

    DEBUG = 10
    INFO = 20
    WARNING = 30
    ERROR = 40


class Note(msgspec.Struct, frozen=True):
    """Something to log: a past-tense phrase and its figures."""

    severity: Severity
    event: str
    fields: dict[str, str | int | float | None] = msgspec.field(
        default_factory=dict[str, "str | int | float | None"]
    )


class Committed(msgspec.Struct, frozen=True):
    """An entry was committed: the shell may tell those who follow. No answer."""

    entry: Entry

    @property
    def index(self) -> EntryIndex:
        """The entry's index."""
        return self.entry.index

    @property
    def kind(self) -> EntryKind:
        """What the entry decided."""
        return self.entry.kind

    @property
    def job(self) -> JobState | None:
        """The newest job after the entry."""
        return self.entry.job


class Stopped(msgspec.Struct, frozen=True):
    """The node has left, or must stop: the shell ends it. ``failed`` says that it broke.

    ``reborn``: this life gives up its votes; its state is on the disk. The shell begins the next
    life, whose number it raises on disk first. ``restarts``: in a new process, of what is installed
    by then.
    """

    reason: str
    failed: bool = False
    reborn: bool = False
    restarts: bool = False


Effect = (
    Send
    | Dial
    | WakeAfter
    | GiveUpOn
    | Persist
    | LoadJob
    | UnloadJob
    | FetchData
    | KeepState
    | InstallState
    | WriteCheckpoint
    | BeginAttempt
    | CancelAttempt
    | EndStretch
    | FetchResult
    | ApplyResult
    | FlipState
    | Reply
    | Note
    | Committed
    | Stopped
)
