"""A job's execution mode: how the members divide its steps and combine their results."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import Counter
from greedw_p2p.limits import MATRIX_RANK_MAX, MEMBERS_MAX
from greedw_p2p.record import Record

MICRO_BATCH_MAX: Final = 65_536
LOCAL_STEPS_MAX: Final = 1_000_000

MatrixRank = Annotated[int, msgspec.Meta(ge=0, le=MATRIX_RANK_MAX)]
MicroBatchSize = Annotated[int, msgspec.Meta(ge=1, le=MICRO_BATCH_MAX)]


class PlanStyle(StrEnum):
    """The reduction plans that a job's rounds may use.

    ``AUTO`` picks the plan that is predicted to be fastest. ``GREEDY`` uses one greedily built
    reduction tree, and ``STRIPED`` one such tree per stripe. The others are standard topologies
    that serve as baselines.
    """

    AUTO = "auto"
    GREEDY = "greedy"
    STRIPED = "striped"
    STAR = "star"
    SHARDED_STAR = "sharded-star"
    RING = "ring"
    CHAIN = "chain"
    MST = "mst"


class Shares(StrEnum):
    """How a round's samples are divided: by measured throughput, or equally as a baseline."""

    ADAPTIVE = "adaptive"
    EQUAL = "equal"


class Reduction(StrEnum):
    """How gradients are summed.

    ``FLOAT32`` adds in float32, and sends the gradients of bfloat16 parameters as bfloat16.
    ``EXACT`` uses fixed point, so the result is independent of the order.
    ``INT8`` uses int8 block quantization with one scale per 60 values.
    """

    FLOAT32 = "float32"
    EXACT = "exact"
    INT8 = "int8"


class LocalSgd(Record, frozen=True):
    """Local SGD: each node takes steps with its own optimizer state, and rounds average the models.

    A round has ``round_steps`` steps in total, which ``members`` nodes are expected to share.
    ``overlap_steps`` and ``fallback_noise`` are reserved. Their stored values are ignored.
    """

    round_steps: Annotated[int, msgspec.Meta(ge=1, lt=2**31)]
    members: Annotated[int, msgspec.Meta(ge=1, le=MEMBERS_MAX)] = 1
    overlap_steps: Counter = 0
    fallback_noise: Counter = 0
    scales_own_optimizer: bool = False
    """Whether the step scaling for Adam also applies to a program's own Adam optimizers."""

    splits_batches: bool = False
    """Whether each node divides its batches, so that it takes about ``round_steps`` steps."""


class RoundIntervals(Record, frozen=True):
    """The intervals of the schedule and of the evaluations, converted to the rounds of a mode."""

    warmup_rounds: Counter
    step_rounds: Annotated[int, msgspec.Meta(ge=1, lt=2**62)]
    evaluate_rounds: Counter


class OpenChoice(Record, frozen=True):
    """The parts of a mode that the user has left to greedw, besides the number of local steps.

    With ``--fastest``, the user's values describe the training on one machine, where a round is one
    step. Otherwise, they count rounds of local SGD.
    """

    may_quantize: bool = False
    has_whole_local_steps: bool = False
    """Whether a local step is one pass, so that batch normalization sees the user's batch."""

    rounds_min: Counter = 0
    """The fewest rounds of the local SGD that the user has requested; 0 without ``--local-steps``.

    A warm-up that is given in rounds needs more than one.
    """

    @property
    def requests_local_sgd(self) -> bool:
        """Whether the user accepts local SGD for any model, even if it raises the loss."""
        return self.rounds_min > 0


class ExecutionMode(Record, frozen=True):
    """How a job is executed. Changing the mode changes none of the user's training values.

    ``micro_batch_size`` is the number of samples per forward pass. No node computes more than
    ``max_share_percent`` of a round, provided that enough nodes take part. ``solo_enabled`` allows
    single-node mode and standby where they are faster. If ``streams_buckets`` is false, no part of
    a gradient is sent until all of it is computed.
    """

    reduction: Reduction = Reduction.FLOAT32
    local: LocalSgd | None = None
    micro_batch_size: MicroBatchSize = 1
    plan: PlanStyle = PlanStyle.AUTO
    shares: Shares = Shares.ADAPTIVE
    max_share_percent: Annotated[int, msgspec.Meta(ge=1, le=100)] = 100
    solo_enabled: bool = False
    streams_buckets: bool = True
    stealing: bool | None = None
    """Work stealing. None enables it for local SGD, whose long rounds make it cheap."""

    intervals: RoundIntervals | None = None
    """None if the user's intervals already count the rounds of this mode."""

    choice: OpenChoice | None = None
    """None once the mode is final."""

    is_fastest: bool = False
    """Whether the user has given ``--fastest``, which allows the result to differ slightly."""

    rank: MatrixRank = 0
    """The rank to which gradient matrices are compressed; 0 if they are sent whole."""


def normalization_note(micro_batch: int, batch: int) -> str:
    """Return the note for a mode that splits the batches of a model with batch normalization."""
    return (
        f"batch normalization sees {micro_batch} samples at a time (--micro-batch), not {batch}. "
        f"--micro-batch {batch} gives a plain loop's result, but one machine computes each step"
    )
