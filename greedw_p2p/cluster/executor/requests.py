"""Requests to a worker that has opened its job.

The worker executes requests one at a time, in order, and owns the job's only live state. Gradients
and results are in shared memory, and messages refer to their regions by index. A state travels as
a snapshot file, whose descriptor accompanies the message that names it.
"""

from typing import Annotated, Final

import msgspec

from greedw_p2p.cluster.log.entry import CONTRIBUTIONS_MAX
from greedw_p2p.description.passes.costs import Deal
from greedw_p2p.ids import (
    Ballot,
    Counter,
    EntryIdField,
    EntryIndexField,
    StateDigestField,
)
from greedw_p2p.limits import ENTRIES_KEPT
from greedw_p2p.plan.view import Percent
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import HeldOutLoss, UnitRun

RANGES_MAX: Final = CONTRIBUTIONS_MAX
"""Maximum number of sample ranges in one request."""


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

    With ``extends`` the gradient is added to the partial sum, and the reply's metrics cover only
    the added samples. Without ``blocks`` each range is computed in one piece. The worker enforces
    the CPU limit ``allowed_percent`` with duty-cycle sleeps. ``evaluation`` is the job's newest
    held-out loss.
    """

    index: EntryIndexField
    ballot: Ballot
    round_number: Counter
    ranges: Ranges
    extends: bool
    blocks: ShareBlocks | None = None
    allowed_percent: Percent = 100
    evaluation: HeldOutLoss | None = None
    deal: Deal = ()


class Evaluate(Record, frozen=True, tag="evaluate"):
    """Score held-out samples; answered by Computed."""

    index: EntryIndexField
    ballot: Ballot
    ranges: Ranges


class TimeShare(Record, frozen=True, tag="time-share"):
    """Compute samples for about ``duration_us``, and discard the result; answered by ShareTimed.

    The worker uses the state that it has loaded, even if that is outdated.
    """

    duration_us: Counter


class Apply(Record, frozen=True, tag="apply"):
    """Apply the result of the committed round ``entry_id`` to the state; answered by Applied.

    ``result`` is the region that holds the result.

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
    step.
    """


Request = (
    Compute
    | Evaluate
    | TimeShare
    | Apply
    | Adopt
    | SaveSnapshot
    | TrainSegment
    | FinishSegment
    | CancelComputation
)
