"""What can happen to a job's work at a node, and what is to be done then.

What the node says is passed on as it is (``ApplyResult``, ``FlipState``, ``FetchResult``,
``LoadJob``), and so is what the worker reports and what the data plane has finished. The same goes
for effects: requests go to the worker, and events to the node.
"""

import msgspec

from greedw_p2p.ids import StateDigest
from greedw_p2p.jobs.spec import JobSpec
from greedw_p2p.node.effects import (
    ApplyResult,
    BeginAttempt,
    EndStretch,
    FetchResult,
    FlipState,
    LoadJob,
)
from greedw_p2p.node.events import (
    AttemptFinished,
    JobLoaded,
    ResultFetched,
    ResultNotFetched,
    StateApplied,
    WorkerFailed,
    WorkerLost,
)
from greedw_p2p.plan.shares.division import Division
from greedw_p2p.work.requests import Report, Request, TrainedAlone
from greedw_p2p.work.shares import Figures, Runs

# -- events -------------------------------------------------------------------------------------


class Opened(msgspec.Struct, frozen=True):
    """A worker has the job, the first one or one in the place of another.

    There are ``results`` regions for results. It takes ``copy`` of the state for the committed one.
    ``begins_early`` tells whether the job can begin a round on a part of the result before it.
    A whole round was timed at ``round_us``, 0 if none was.
    """

    spec: JobSpec
    results: int
    copy: int = 0
    begins_early: bool = False
    round_us: int = 0


class Loaded(msgspec.Struct, frozen=True):
    """The committed copy holds the job's first state; an empty digest says that there is none."""

    state: StateDigest


class AttemptBegan(msgspec.Struct, frozen=True):
    """The node takes part in an attempt. The one before has ended, and with it its open share.

    A computation costs this node ``fixed_units`` before its first sample, in samples. Its host
    allows ``allowed_percent`` of its speed.
    """

    order: BeginAttempt
    fixed_units: int = 0
    allowed_percent: int = 100


class ResultBucket(msgspec.Struct, frozen=True):
    """A bucket of the running attempt's result is whole in its region."""

    bucket: int


class ShareClosed(msgspec.Struct, frozen=True):
    """The open share consists of these samples, and nobody changes that any more."""

    runs: Runs


class StateBrought(msgspec.Struct, frozen=True):
    """The bytes of a state are here, beside the job's memory, and are to be the committed state."""

    state: StateDigest


class CopyWritten(msgspec.Struct, frozen=True):
    """The bytes of that state are in the copy that ``WriteCopy`` has named."""

    state: StateDigest


class ReadBegan(msgspec.Struct, frozen=True):
    """Somebody reads a copy of the state, which must stay as it is."""

    copy: int


class ReadEnded(msgspec.Struct, frozen=True):
    """Who read a copy of the state is done."""

    copy: int


class Crowded(msgspec.Struct, frozen=True):
    """``BeginEarly`` was not passed on, for others wait for the host's cores."""

    ticket: int


class WorkerGone(msgspec.Struct, frozen=True):
    """The worker has ended, or another one could not be started in its place.

    ``for_good``: any other would end as well, since the job's code has raised.
    """

    reason: str
    for_good: bool = False


class TimePassed(msgspec.Struct, frozen=True):
    """So much time has passed."""

    elapsed_us: int


Event = (
    Opened
    | Loaded
    | AttemptBegan
    | ResultBucket
    | ShareClosed
    | StateBrought
    | CopyWritten
    | ReadBegan
    | ReadEnded
    | Crowded
    | WorkerGone
    | TimePassed
    | Report
    | AttemptFinished
    | ResultFetched
    | ResultNotFetched
    | ApplyResult
    | FlipState
    | FetchResult
    | LoadJob
    | EndStretch
)

# -- effects ------------------------------------------------------------------------------------


class JoinAttempt(msgspec.Struct, frozen=True):
    """Take part in the all-reduce of an attempt: with the vector ``own``, into a result's region.

    Where ``follows``, each bucket of the result is told of (``ResultBucket``). An evaluation has no
    result to be written, and any region will do.
    """

    order: BeginAttempt
    own: int
    region: int
    follows: bool


class OfferShare(msgspec.Struct, frozen=True):
    """Let others have units of the share that is computed from now on (``node.stealing``)."""

    order: BeginAttempt
    division: Division
    ticket: int


class CloseShare(msgspec.Struct, frozen=True):
    """End that: answered by ShareClosed."""


class OwnReady(msgspec.Struct, frozen=True):
    """Let a bucket of the own sums go up: it is final."""

    bucket: int


class AddOwnSums(msgspec.Struct, frozen=True):
    """Add the own figures to the running attempt; ``runs`` are the samples in them."""

    order: BeginAttempt
    runs: Runs
    figures: Figures


class OwnLost(msgspec.Struct, frozen=True):
    """Break the attempt: this node's share does not come."""

    order: BeginAttempt


class StretchEnded(msgspec.Struct, frozen=True):
    """This node's training alone has ended: that is all there is of the attempt."""

    order: BeginAttempt
    report: TrainedAlone


class FetchInto(msgspec.Struct, frozen=True):
    """Fetch a result into a region, and nothing that was to be fetched before.

    Answered by ResultFetched or ResultNotFetched.
    """

    order: FetchResult
    region: int


class WriteCopy(msgspec.Struct, frozen=True):
    """Write the state that was brought into a copy, and nothing that was to be written before.

    Answered by CopyWritten.
    """

    copy: int
    state: StateDigest


class Installed(msgspec.Struct, frozen=True):
    """The state that was brought is the committed one now."""

    state: StateDigest


class StartWorker(msgspec.Struct, frozen=True):
    """Start another worker on the same memory; answered by Opened or WorkerGone."""


class EndWorker(msgspec.Struct, frozen=True):
    """End a worker that hangs; answered by WorkerGone."""

    reason: str


Effect = (
    Request
    | JoinAttempt
    | OfferShare
    | CloseShare
    | OwnReady
    | AddOwnSums
    | OwnLost
    | StretchEnded
    | FetchInto
    | WriteCopy
    | Installed
    | StartWorker
    | EndWorker
    | JobLoaded
    | StateApplied
    | ResultFetched
    | ResultNotFetched
    | WorkerLost
    | WorkerFailed
)
