"""The optimizers, with PyTorch's definitions.

Sources: I. Sutskever et al., ICML 2013 (momentum and Nesterov momentum), in the form of
``torch.optim.SGD``: the learning rate multiplies the velocity when it is applied, not when it is
accumulated, and there is no dampening. D. P. Kingma, J. Ba, ICLR 2015 (Adam). I. Loshchilov, F.
Hutter, ICLR 2019 (AdamW).

All scalars of a step are derived from the settings and the step number, so the optimizer state
holds only vectors. Per-step scalars are computed in float64 and rounded to float32.
"""

import math
from dataclasses import dataclass
from typing import Final

import numpy as np

from greedw_p2p.compute.optim.arithmetic import power
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.kernels.adam import AdamFactors, adam
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, Floats, aligned_floats
from greedw_p2p.kernels.norm import norm
from greedw_p2p.kernels.sgd_update import sgd, sgd_momentum
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_elements

_FLOAT_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class Step:
    """Per-step inputs of an update, other than the state and the mean gradient.

    ``number`` counts the steps since the optimizer state was zero, starting at 1.
    """

    number: int
    learning_rate: float


class Optimizer:
    """An update rule with its settings. Only momentum SGD and Nesterov use ``momentum``."""

    def __init__(self, settings: OptimizerSettings, momentum: float = 0.0) -> None:
        self._settings = settings
        self._momentum = np.float32(momentum)
        self._thread_pool = PROCESS_DEFAULTS.thread_pool
        self.rows = 1 + len(settings.slots)
        """Number of vectors in a state: the parameters, followed by the optimizer state."""

    def apply(self, state: Floats, gradient: Floats, new_state: Floats, step: Step) -> None:
        """Write the state after one step with the mean gradient ``gradient``, shape (n,).

        Both states have shape (rows, n): the parameters, then the vectors named by
        ``OptimizerSettings.slots``, which start at zero. The states must not share memory, so that
        an aborted step leaves the old state unchanged.
        """
        scale = np.float32(clip_factor(gradient, self._settings.clip_norm))
        self._step(state, gradient, new_state, step, scale, slice(0, len(gradient)))

    def apply_part(
        self, state: Floats, gradient: Floats, new_state: Floats, step: Step, part: slice
    ) -> None:
        """Compute only the elements ``part`` of ``apply``, without reading other elements.

        Applying all parts of a step, in any order, is bit-identical to ``apply``. Requires
        ``is_elementwise``.
        """
        assert self.is_elementwise
        self._step(state, gradient, new_state, step, np.float32(1), part)

    @property
    def is_elementwise(self) -> bool:
        """Whether the update is elementwise; gradient clipping needs the global norm."""
        return self._settings.clip_norm == 0

    def _step(
        self,
        state: Floats,
        gradient: Floats,
        new_state: Floats,
        step: Step,
        scale: np.float32,
        part: slice,
    ) -> None:
        assert state.shape == new_state.shape == (self.rows, len(gradient))
        assert 0 <= part.start <= part.stop <= len(gradient)
        assert not np.may_share_memory(state, new_state)
        settings = self._settings
        rate, decay = np.float32(step.learning_rate), np.float32(settings.weight_decay)
        runs = split_elements(
            self._thread_pool, part.stop - part.start, _FLOAT_BYTES * (2 * self.rows + 1)
        )

        def write(_thread_index: int, number: int) -> None:
            span = part.start + runs[number].start, part.start + runs[number].stop
            match settings.kind:
                case OptimizerKind.SGD:
                    sgd(state, gradient, rate, scale, decay, new_state, *span)
                case OptimizerKind.MOMENTUM | OptimizerKind.NESTEROV:
                    rest = self._momentum, scale, decay, settings.kind is OptimizerKind.NESTEROV
                    sgd_momentum(state, gradient, rate, *rest, new_state, *span)
                case OptimizerKind.ADAM | OptimizerKind.ADAMW:
                    adam(state, gradient, adam_factors(settings, step, scale), new_state, *span)

        self._thread_pool.run(len(runs), write)


def clip_factor(gradient: Floats, norm_max: float) -> float:
    """Return the factor, at most 1, that clips the gradient's norm to ``norm_max``.

    The factor is 1 if ``norm_max`` is 0 (no limit) or the norm is NaN. An infinite norm gives 0,
    which turns the infinite elements into NaN. In both cases the NaN then shows in the loss.
    """
    if norm_max == 0:
        return 1.0
    length = norm(gradient)
    return norm_max / length if length > norm_max else 1.0


def adam_factors(settings: OptimizerSettings, step: Step, scale: np.float32) -> AdamFactors:
    """Return the coefficients of one Adam or AdamW step on ``scale`` times the gradient."""
    assert step.number >= 1
    is_decoupled = settings.kind is OptimizerKind.ADAMW
    decay = settings.weight_decay
    first_correction = 1 - power(settings.beta1, step.number)
    second_correction = 1 - power(settings.beta2, step.number)
    return AdamFactors(
        scale=scale,
        decay=np.float32(0 if is_decoupled else decay),
        decay_factor=np.float32(1 - step.learning_rate * decay if is_decoupled else 1),
        beta1=np.float32(settings.beta1),
        one_minus_beta1=np.float32(1 - settings.beta1),
        beta2=np.float32(settings.beta2),
        one_minus_beta2=np.float32(1 - settings.beta2),
        rate=np.float32(step.learning_rate / first_correction),
        sqrt_bias_correction2=np.float32(math.sqrt(second_correction)),
        epsilon=np.float32(settings.epsilon),
    )


def warm() -> None:
    """Compile the kernels of all optimizers, or load them from the cache."""
    for kind in OptimizerKind:
        optimizer = Optimizer(OptimizerSettings(kind, clip_norm=1.0))
        states = aligned_floats(2, optimizer.rows, ALIGNED_FLOATS)
        optimizer.apply(states[0], states[0, 0], states[1], Step(1, 1.0))
