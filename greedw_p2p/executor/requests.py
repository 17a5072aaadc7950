"""Requests to a worker that has opened its job.

The worker executes requests one at a time, in order, and owns the job's only live state. Gradients
and results are in shared memory, and messages refer to their regions by index. A state travels as
a snapshot file, whose descriptor accompanies the message that names it.
"""

from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import (
    Ballot,
    Counter,
    EntryIdField,
    EntryIndexField,
    StateDigestField,
)
from greedw_p2p.limits import ENTRIES_KEPT
from greedw_p2p.log.entry import CONTRIBUTIONS_MAX
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import HeldOutLoss, UnitRun
from greedw_p2p.view import Percent

RANGES_MAX: Final = CONTRIBUTIONS_MAX
"""Maximum number of sample ranges in one request."""

VectorField = Annotated[int, msgspec.Meta(ge=0, lt=2)]
"""The index of one of the two vectors that hold partial sums."""

ResultField = Annotated[int, msgspec.Meta(ge=0, lt=ENTRIES_KEPT)]
"""The index of a result region."""

Ranges = Annotated[tuple[UnitRun, ...], msgspec.Meta(max_length=RANGES_MAX)]


class ShareBlocks(Record, frozen=True):
    """The blocks in which a stealable share is computed.

    Each block has ``block_units`` samples, and the final one at least ``last_block_units``.
    ``ticket`` identifies the share.
    """

    ticket: Counter
    block_units: Annotated[int, msgspec.Meta(ge=1)]
    last_block_units: Annotated[int, msgspec.Meta(ge=1)]


class Compute(Record, frozen=True, tag="compute"):
    """Compute the gradient of a share; answered by BucketReady for each bucket, then Computed.

    With ``extends`` the gradient is added to the vector ``own_vector``, and the reply's metrics
    cover only the added samples. The other partial-sum vector may be overwritten as scratch memory.
    Without ``blocks`` each range is computed in one piece. The worker enforces the CPU limit
    ``allowed_percent`` with duty-cycle sleeps. ``evaluation`` is the job's newest held-out loss.

    ``next_share`` is the expected share of the next round of local SGD. The worker may take its
    first steps after the reply, and keeps them if the next ``Compute`` starts with their samples.
    """

    index: EntryIndexField
    ballot: Ballot
    round_number: Counter
    ranges: Ranges
    extends: bool
    blocks: ShareBlocks | None = None
    allowed_percent: Percent = 100
    own_vector: VectorField = 0
    evaluation: HeldOutLoss | None = None
    next_share: UnitRun | None = None

    def ranges_after(self, units: int) -> tuple[UnitRun, ...]:
        """Return the ranges without the first ``units`` samples of the first range."""
        first = self.ranges[0]
        rest = UnitRun(first.start + units, first.units - units)
        return (rest, *self.ranges[1:]) if rest.units else self.ranges[1:]


class Evaluate(Record, frozen=True, tag="evaluate"):
    """Score held-out samples; answered by Computed."""

    index: EntryIndexField
    ballot: Ballot
    ranges: Ranges


class Apply(Record, frozen=True, tag="apply"):
    """Apply the result of the committed round ``entry_id`` to the state; answered by Applied.

    ``result`` is the region that holds the result. ``speculation_ticket`` is the ticket of the
    speculative round that was started on this result, or 0.

    An optimizer's rounding may depend on the device. With ``publishes``, the reply carries a
    snapshot of the new parameters, for the members that round differently. If another member's
    snapshot accompanies the request and the new state's digest differs from it, the worker takes
    the snapshot's parameters and digest. With ``defers_repair``, the new digest depends only on
    the previous one and on the entry.

    ``includes_share`` is false if the result may lack this node's newest share.
    """

    entry_id: EntryIdField
    round_number: Counter
    result: ResultField
    speculation_ticket: Counter = 0
    evaluation: HeldOutLoss | None = None
    publishes: bool = False
    includes_share: bool = True
    defers_repair: bool = False


class Adopt(Record, frozen=True, tag="adopt"):
    """Make the accompanying snapshot the committed state. No reply.

    The worker loads the snapshot only when a later request needs the state. If the snapshot is the
    result of its own newest solo segment, it keeps the rounds that it has trained since.
    """

    state: StateDigestField


class SaveSnapshot(Record, frozen=True, tag="save-snapshot"):
    """Write a snapshot of the committed state; answered by SnapshotSaved.

    The worker keeps the snapshot, to return to the committed state after a discarded solo segment.
    ``round_number`` is the number of rounds done, for the file's header.
    """

    round_number: Counter


class BeginSpeculation(Record, frozen=True, tag="begin-early"):
    """Start the round after ``round_number`` speculatively, while that round's result arrives.

    The result's buckets in ``arrived`` are complete, and ``BucketArrived`` announces the others.
    The worker computes the gradient of ``samples`` on the resulting state, into the vector
    ``own_vector``. No reply. Any request that does not continue this round cancels it.
    """

    ticket: Annotated[int, msgspec.Meta(ge=1)]
    round_number: Counter
    result: ResultField
    arrived: tuple[Counter, ...]
    samples: UnitRun
    own_vector: VectorField

    def is_prefix_of(self, share: Compute) -> bool:
        """Return whether a share belongs to the speculative round and starts with its samples."""
        return (
            not share.extends
            and share.own_vector == self.own_vector
            and share.round_number == self.round_number + 1
            and bool(share.ranges)
            and share.ranges[0].start == self.samples.start
            and share.ranges[0].units >= self.samples.units
        )

    def remainder_of(self, share: Compute) -> tuple[UnitRun, ...]:
        """Return a share's ranges without the speculative samples; requires ``is_prefix_of``."""
        return share.ranges_after(self.samples.units)


class BucketArrived(Record, frozen=True, tag="bucket-arrived"):
    """Announce a complete bucket of the result that ``BeginSpeculation`` refers to. No reply."""

    ticket: Counter
    bucket: Counter


class TrainSegment(Record, frozen=True, tag="train-alone"):
    """Train a solo segment that starts at ``round_number``; answered by SegmentTrained.

    The segment lasts at least ``min_duration_us``, unless the job ends or another request arrives
    first. The worker writes a snapshot and then continues speculatively. The next segment continues
    that work if its ``previous_ticket`` is this ``ticket``; with 0 it starts from the committed
    state. Training overwrites the live state, so the worker must have a snapshot of the committed
    state, from ``Adopt`` or ``SaveSnapshot``.
    """

    ticket: Annotated[int, msgspec.Meta(ge=1)]
    previous_ticket: Counter
    round_number: Counter
    min_duration_us: Counter
    allowed_percent: Percent = 100
    evaluation: HeldOutLoss | None = None


class FinishSegment(Record, frozen=True, tag="hand-over"):
    """End a pending TrainSegment as soon as it has completed a round. No reply."""


class CancelComputation(Record, frozen=True, tag="call-off"):
    """Cancel the worker's current computation. No reply.

    A solo segment ends immediately, as on any other request. A long share ends after the current
    step. Overlapped local steps are discarded.
    """


Request = (
    Compute
    | Evaluate
    | Apply
    | Adopt
    | SaveSnapshot
    | BeginSpeculation
    | BucketArrived
    | TrainSegment
    | FinishSegment
    | CancelComputation
)
