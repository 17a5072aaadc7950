"""Optimizer and learning rate schedule settings, as stored in the job spec."""

from enum import StrEnum
from typing import Annotated, Final

import msgspec

from greedw_p2p.ids import Counter
from greedw_p2p.record import Record


class OptimizerKind(StrEnum):
    """The update rule; ``SGD`` has no momentum."""

    SGD = "sgd"
    MOMENTUM = "momentum"
    NESTEROV = "nesterov"
    ADAM = "adam"
    ADAMW = "adamw"


WITH_MOMENTUM: Final = frozenset({OptimizerKind.MOMENTUM, OptimizerKind.NESTEROV})
ADAPTIVE: Final = frozenset({OptimizerKind.ADAM, OptimizerKind.ADAMW})

DEFAULT_SCHEDULE_STEPS: Final = 3
"""Default number of distinct learning rates in a step schedule."""

LEARNING_RATE_MAX: Final = 1e5
WEIGHT_DECAY_MAX: Final = 1e3

WeightDecay = Annotated[float, msgspec.Meta(ge=0, le=WEIGHT_DECAY_MAX)]
Beta = Annotated[float, msgspec.Meta(ge=0, lt=1)]
"""Decay rate of an exponential moving average."""

Epsilon = Annotated[float, msgspec.Meta(ge=1e-30, le=1)]
"""Adam's epsilon. It must be positive in float32 too, or parameters with a zero gradient would
become NaN."""

ClipNorm = Annotated[float, msgspec.Meta(ge=0, le=1e30)]
StepFactor = Annotated[float, msgspec.Meta(gt=0, le=1)]


class OptimizerSettings(Record, frozen=True):
    """An optimizer and its hyperparameters, except for the learning rate and the momentum.

    ``weight_decay`` times the parameters is added to the gradient; AdamW instead subtracts that
    term, times the learning rate, from the parameters. ``beta1``, ``beta2`` and ``epsilon`` apply
    to Adam and AdamW. A mean gradient whose Euclidean norm exceeds ``clip_norm`` is first scaled
    down to that norm; 0 disables clipping.
    """

    kind: OptimizerKind = OptimizerKind.MOMENTUM
    weight_decay: WeightDecay = 0.0
    beta1: Beta = 0.9
    beta2: Beta = 0.999
    epsilon: Epsilon = 1e-8
    clip_norm: ClipNorm = 0.0

    @property
    def slots(self) -> tuple[str, ...]:
        """Names of the optimizer state vectors, each as long as the parameters."""
        if self.kind in ADAPTIVE:
            return ("first_moment", "second_moment")
        return ("velocity",) if self.kind in WITH_MOMENTUM else ()


class ScheduleKind(StrEnum):
    """The shape of the learning rate schedule after the warm-up."""

    CONSTANT = "constant"
    STEP = "step"
    COSINE = "cosine"


class ScheduleSettings(Record, frozen=True):
    """A learning rate schedule over the rounds of the whole job.

    The rate grows linearly during the first ``warmup_rounds``. With ``step`` it is multiplied by
    ``step_factor`` every ``step_rounds`` rounds. With ``cosine`` it follows half a cosine period
    from the end of the warm-up to zero after the last round.
    """

    kind: ScheduleKind = ScheduleKind.CONSTANT
    warmup_rounds: Counter = 0
    step_rounds: Annotated[int, msgspec.Meta(ge=1, lt=2**62)] = 1
    step_factor: StepFactor = 0.1
