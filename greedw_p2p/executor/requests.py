"""Requests to a worker that has opened its job, and its reports.

The worker executes requests one at a time, in order. Gradients, results and states are never part
of a message: they are in shared memory, and messages refer to their regions by index.
"""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import (
    Ballot,
    ContentDigestField,
    Counter,
    EntryIdField,
    EntryIndexField,
    StateDigestField,
)
from greedw_p2p.limits import ENTRIES_KEPT
from greedw_p2p.log.entry import CONTRIBUTIONS_MAX, Evaluations, Losses
from greedw_p2p.record import Record
from greedw_p2p.reduction.parts import FaultText, MetricSums, UnitRun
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


class Stage(StrEnum):
    """A worker's current stage in a job."""

    LOADING = "loading"
    COMPILING = "compiling"
    READY = "ready"
    COMPUTING = "computing"
    """The worker is computing a share, and reports this periodically until it is done."""

    SCORING = "scoring"
    """The worker is evaluating within a solo segment, and is silent until it has finished."""


# -- requests ---------------------------------------------------------------------------------


class DigestState(Record, frozen=True, tag="digest-state"):
    """Hash the current copy of the state; answered by StateDigested."""


class Compute(Record, frozen=True, tag="compute"):
    """Compute the gradient of a share; answered by BucketReady for each bucket, then Computed.

    With ``extends`` the gradient is added to the vector ``own_vector``, and the reply's metrics
    cover only the added samples. The other partial-sum vector may be overwritten as scratch memory.
    Without ``blocks`` each range is computed in one piece. The worker enforces the CPU limit
    ``allowed_percent`` with duty-cycle sleeps.
    """

    index: EntryIndexField
    ballot: Ballot
    round_number: Counter
    ranges: Ranges
    extends: bool
    blocks: ShareBlocks | None = None
    allowed_percent: Percent = 100
    own_vector: VectorField = 0


class Evaluate(Record, frozen=True, tag="evaluate"):
    """Score held-out samples; answered by Computed."""

    index: EntryIndexField
    ballot: Ballot
    ranges: Ranges


class Apply(Record, frozen=True, tag="apply"):
    """Compute the state after ``entry_id`` into the spare copy; answered by Applied.

    ``result`` is the region that holds the entry's result. ``speculation_ticket`` is the ticket of
    the speculative round that was started on this result, or 0. ``is_state`` means that the result
    is the state after a solo segment, which is simply copied.
    """

    entry_id: EntryIdField
    round_number: Counter
    result: ResultField
    speculation_ticket: Counter = 0
    is_state: bool = False


class Flip(Record, frozen=True, tag="flip"):
    """Make the copy that holds the state after ``entry_id`` the current one. No reply."""

    entry_id: EntryIdField


class Adopt(Record, frozen=True, tag="adopt"):
    """Make the spare copy, which already holds a complete state, the current one. No reply."""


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
        first, done = share.ranges[0], self.samples.units
        rest = UnitRun(first.start + done, first.units - done)
        return (rest, *share.ranges[1:]) if rest.units else share.ranges[1:]


class BucketArrived(Record, frozen=True, tag="bucket-arrived"):
    """Announce a complete bucket of the result that ``BeginSpeculation`` refers to. No reply."""

    ticket: Counter
    bucket: Counter


class TrainSegment(Record, frozen=True, tag="train-alone"):
    """Train a solo segment that starts at ``round_number``; answered by SegmentTrained.

    The segment lasts at least ``min_duration_us``, unless the job ends or another request arrives
    first. The worker writes the state to the region ``result`` and then continues speculatively.
    The next segment continues that work if its ``previous_ticket`` is this ``ticket``; with 0 it
    starts from the current copy of the state.
    """

    ticket: Annotated[int, msgspec.Meta(ge=1)]
    previous_ticket: Counter
    round_number: Counter
    min_duration_us: Counter
    result: ResultField
    allowed_percent: Percent = 100


class FinishSegment(Record, frozen=True, tag="hand-over"):
    """End a pending TrainSegment as soon as it has completed a round. No reply."""


class CancelComputation(Record, frozen=True, tag="call-off"):
    """Cancel the worker's current computation. No reply.

    A solo segment ends immediately, as on any other request. A long share ends after the current
    step.
    """


Request = (
    DigestState
    | Compute
    | Evaluate
    | Apply
    | Flip
    | Adopt
    | BeginSpeculation
    | BucketArrived
    | TrainSegment
    | FinishSegment
    | CancelComputation
)

# -- reports ----------------------------------------------------------------------------------


class StageReached(Record, frozen=True, tag="stage-reached"):
    """The worker reached a stage. The report is repeated during long sleeps and shares."""

    stage: Stage


class StateDigested(Record, frozen=True, tag="state-digested"):
    """The digest of the current copy of the state."""

    state: StateDigestField


class BucketReady(Record, frozen=True, tag="bucket-ready"):
    """A bucket of this node's partial sum is final."""

    index: EntryIndexField
    ballot: Ballot
    bucket: Counter


class Computed(Record, frozen=True, tag="computed"):
    """A computation has finished; the fields are its metrics (``MetricSums``) and timings.

    ``apply_us`` is the time to apply the newest result, or 0 if none arrived since the last share.
    ``compute_us`` includes ``run_queue_us``, the time spent waiting for a CPU; ``apply_us``
    includes no such wait.
    """

    index: EntryIndexField
    ballot: Ballot
    samples: Counter
    loss_sum: float
    correct: Counter
    compute_us: Counter
    apply_us: Counter = 0
    run_queue_us: Counter = 0
    weight: float = 0.0
    skipped: Counter = 0
    fault: FaultText = ""

    @property
    def metric_sums(self) -> MetricSums:
        """The metrics without the timings."""
        sums = self.samples, self.loss_sum, self.correct
        return MetricSums(*sums, self.weight, self.skipped, self.fault)


class Applied(Record, frozen=True, tag="applied"):
    """The spare copy holds the state after ``entry_id``, whose digest is ``state``."""

    entry_id: EntryIdField
    state: StateDigestField


class SegmentTrained(Record, frozen=True, tag="trained-alone"):
    """A solo segment has finished; the metrics cover the samples of all its rounds.

    ``result`` is the digest of the state in the region. With zero rounds there is no state: the
    segment was canceled, or the first round's loss or gradient was not finite, which the metrics
    show. ``compute_us`` includes ``run_queue_us``, the time spent waiting for a CPU. Both exclude
    the scheduled evaluations within the segment. ``last_loss`` is the last of ``losses``,
    unrounded.
    """

    rounds: Counter
    metric_sums: MetricSums
    result: ContentDigestField
    compute_us: Counter
    run_queue_us: Counter
    evaluations: Evaluations = ()
    losses: Losses = b""
    last_loss: float = 0.0
    weights: Losses = b""


class SpeculationReport(Record, frozen=True, tag="worked-early"):
    """The time spent on a speculative round, and whether its work was kept.

    ``busy_intervals`` holds (start, duration) pairs in microseconds on the host's clock. The worker
    was idle between these intervals.
    """

    busy_intervals: tuple[tuple[Counter, Counter], ...]
    is_kept: bool


Report = (
    StageReached
    | StateDigested
    | BucketReady
    | Computed
    | Applied
    | SegmentTrained
    | SpeculationReport
)
