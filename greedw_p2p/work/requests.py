"""Requests to a worker that has opened its job, and its reports.

Requests are carried out one after the other, in order. Gradients, results and states never travel
here: they are in memory that both sides have, and go by the numbers of their regions.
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
from greedw_p2p.reduction.parts import FaultText, Tally, UnitRun
from greedw_p2p.view import Percent

RANGES_MAX: Final = CONTRIBUTIONS_MAX
"""Runs of samples in one request."""

VectorField = Annotated[int, msgspec.Meta(ge=0, lt=2)]
"""One of the two vectors that sums of gradients are written to."""

ResultField = Annotated[int, msgspec.Meta(ge=0, lt=ENTRIES_KEPT)]
"""The number of a region that holds a result."""

Ranges = Annotated[tuple[UnitRun, ...], msgspec.Meta(max_length=RANGES_MAX)]


class Cut(Record, frozen=True):
    """How a share is computed that may change meanwhile.

    ``block`` samples at a time, and at least ``last`` in the end; ``ticket`` tells it from others.
    """

    ticket: Counter
    block: Annotated[int, msgspec.Meta(ge=1)]
    last: Annotated[int, msgspec.Meta(ge=1)]


class Stage(StrEnum):
    """How far a worker is with a job."""

    LOADING = "loading"
    COMPILING = "compiling"
    READY = "ready"
    COMPUTING = "computing"
    """It is in the middle of a share, and says so until that is done."""

    SCORING = "scoring"
    """It trains alone, and says nothing more until it has scored all held-out samples."""


# -- requests ---------------------------------------------------------------------------------


class DigestState(Record, frozen=True, tag="digest-state"):
    """Asks for the digest of the current copy of the state; answered by StateDigested."""


class Compute(Record, frozen=True, tag="compute"):
    """Asks for the gradient of a share; answered by BucketReady for each bucket and Computed.

    With ``extends`` it is added to what ``own`` holds, and the figures are those of the addition.
    The other vector is written as well.
    Without ``cut`` each range is computed at once.
    The host allows ``allowed_percent`` of its speed; the worker rests accordingly.
    """

    index: EntryIndexField
    ballot: Ballot
    round_number: Counter
    ranges: Ranges
    extends: bool
    cut: Cut | None = None
    allowed_percent: Percent = 100
    own: VectorField = 0


class Evaluate(Record, frozen=True, tag="evaluate"):
    """Asks to score held-out samples; answered by Computed."""

    index: EntryIndexField
    ballot: Ballot
    ranges: Ranges


class Apply(Record, frozen=True, tag="apply"):
    """Asks for the state after ``entry_id`` in the other copy; answered by Applied.

    ``result`` is the number of the region that holds the entry's result. If it came in for a round
    that was begun early, ``early`` is the ticket of that, else 0. The result of a stretch
    ``is_state`` itself, and is copied.
    """

    entry_id: EntryIdField
    round_number: Counter
    result: ResultField
    early: Counter = 0
    is_state: bool = False


class Flip(Record, frozen=True, tag="flip"):
    """Makes the copy that holds the state after ``entry_id`` the current one. No answer."""

    entry_id: EntryIdField


class Adopt(Record, frozen=True, tag="adopt"):
    """Makes the other copy, which somebody else has filled, the current one. No answer."""


class BeginEarly(Record, frozen=True, tag="begin-early"):
    """Begins the round after ``round_number`` while the result of that one comes in.

    Of the result the buckets ``arrived`` are whole, and ``BucketArrived`` names the others. On the
    state that it gives, the gradient of ``samples`` is written to ``own``. No answer. Whatever else
    is asked than to go on with just that calls it off.
    """

    ticket: Annotated[int, msgspec.Meta(ge=1)]
    round_number: Counter
    result: ResultField
    arrived: tuple[Counter, ...]
    samples: UnitRun
    own: VectorField

    def is_begun_of(self, share: Compute) -> bool:
        """Tell whether a share of the round after this result begins with these samples."""
        return (
            not share.extends
            and share.own == self.own
            and share.round_number == self.round_number + 1
            and bool(share.ranges)
            and share.ranges[0].start == self.samples.start
            and share.ranges[0].units >= self.samples.units
        )

    def rest_of(self, share: Compute) -> tuple[UnitRun, ...]:
        """Return what is left of such a share."""
        first, done = share.ranges[0], self.samples.units
        rest = UnitRun(first.start + done, first.units - done)
        return (rest, *share.ranges[1:]) if rest.units else share.ranges[1:]


class BucketArrived(Record, frozen=True, tag="bucket-arrived"):
    """A bucket of the result that ``BeginEarly`` has named is whole. No answer."""

    ticket: Counter
    bucket: Counter


class TrainAlone(Record, frozen=True, tag="train-alone"):
    """Asks to train whole rounds from ``round_number`` on; answered by TrainedAlone.

    That is to take ``least_us``, unless the job is done before or anything else is asked. The state
    is written to the region ``result``. The worker then trains on, and the next request goes on
    from there if it ``follows`` the ``ticket`` of this one; with 0 it begins with the current copy
    of the state.
    """

    ticket: Annotated[int, msgspec.Meta(ge=1)]
    follows: Counter
    round_number: Counter
    least_us: Counter
    result: ResultField
    allowed_percent: Percent = 100


class HandOver(Record, frozen=True, tag="hand-over"):
    """Asks to answer a TrainAlone as soon as there is a round, if it is not yet. No answer."""


class CallOff(Record, frozen=True, tag="call-off"):
    """Nobody wants any more what the worker is computing. No answer.

    What it trains alone ends at once, as with any other request, and a long share after a step.
    """


Request = (
    DigestState
    | Compute
    | Evaluate
    | Apply
    | Flip
    | Adopt
    | BeginEarly
    | BucketArrived
    | TrainAlone
    | HandOver
    | CallOff
)

# -- reports ----------------------------------------------------------------------------------


class StageReached(Record, frozen=True, tag="stage-reached"):
    """The job came a stage further; one that rests or computes for long says so again and again."""

    stage: Stage


class StateDigested(Record, frozen=True, tag="state-digested"):
    """The digest of the current copy of the state."""

    state: StateDigestField


class BucketReady(Record, frozen=True, tag="bucket-ready"):
    """A bucket of ``own`` is final."""

    index: EntryIndexField
    ballot: Ballot
    bucket: Counter


class Computed(Record, frozen=True, tag="computed"):
    """A request is done: the fields of its ``Tally``, and how long it took.

    ``apply_us`` is the time to apply the newest result, or 0 if none came since the last share.
    ``compute_us`` includes ``waited_us`` of waiting for a core; ``apply_us`` includes no such time.
    """

    index: EntryIndexField
    ballot: Ballot
    samples: Counter
    loss_sum: float
    correct: Counter
    compute_us: Counter
    apply_us: Counter = 0
    waited_us: Counter = 0
    weight: float = 0.0
    skipped: Counter = 0
    fault: FaultText = ""

    @property
    def tally(self) -> Tally:
        """The figures without the times."""
        sums = self.samples, self.loss_sum, self.correct
        return Tally(*sums, self.weight, self.skipped, self.fault)


class Applied(Record, frozen=True, tag="applied"):
    """The other copy holds the state after ``entry_id``, with this digest."""

    entry_id: EntryIdField
    state: StateDigestField


class TrainedAlone(Record, frozen=True, tag="trained-alone"):
    """What was trained alone: so many rounds, and what became of all their samples together.

    ``result`` names the state in the region. Without any round there is none: the training was
    called off, or the first round's loss or gradient is not finite, which the tally shows. Of
    ``compute_us`` the worker waited ``waited_us`` for a core. Held-out samples were scored whenever
    that was due, which is not in these times. ``last_loss`` is the last of ``losses``, unrounded.
    """

    rounds: Counter
    tally: Tally
    result: ContentDigestField
    compute_us: Counter
    waited_us: Counter
    evaluations: Evaluations = ()
    losses: Losses = b""
    last_loss: float = 0.0
    weights: Losses = b""


class WorkedEarly(Record, frozen=True, tag="worked-early"):
    """What was done for a round before it was asked for, and whether that is of use now.

    ``spells`` are (start, length) in microseconds by the host's clock; between them it waited.
    """

    spells: tuple[tuple[Counter, Counter], ...]
    is_kept: bool


Report = (
    StageReached | StateDigested | BucketReady | Computed | Applied | TrainedAlone | WorkedEarly
)
