"""In-place optimizer kernels for a PyTorch model, with parameters and moments in separate vectors.

They are bit-identical to the kernels in ``adam.py`` and ``sgd_update.py``. Those kernels cannot be
called with one state as both input and output, because LLVM then falls back to a scalar loop.
"""

from typing import Final

import numpy as np

from greedw_p2p.kernels.adam import AdamFactors
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled


def _sgd(
    parameters: Floats, gradient: Floats, rate: np.float32, scale: np.float32, decay: np.float32
) -> None:
    for i in range(len(parameters)):
        parameter, grad = parameters[i], scale * gradient[i]
        if decay != 0:
            grad = grad + decay * parameter
        parameters[i] = parameter - rate * grad


sgd_in_place: Final = compiled(_sgd)
"""In-place version of :func:`greedw_p2p.kernels.sgd_update.sgd_reference`."""


def _sgd_momentum(
    parameters: Floats,
    gradient: Floats,
    velocities: Floats,
    rate: np.float32,
    momentum: np.float32,
    scale: np.float32,
    decay: np.float32,
    nesterov: bool,  # noqa: FBT001 - numba takes no keywords
) -> None:
    for i in range(len(parameters)):
        parameter, grad = parameters[i], scale * gradient[i]
        if decay != 0:
            grad = grad + decay * parameter
        velocity = momentum * velocities[i] + grad
        step = grad + momentum * velocity if nesterov else velocity
        velocities[i] = velocity
        parameters[i] = parameter - rate * step


sgd_momentum_in_place: Final = compiled(_sgd_momentum)
"""In-place version of :func:`greedw_p2p.kernels.sgd_update.sgd_momentum_reference`."""


def _adam(
    parameters: Floats, gradient: Floats, firsts: Floats, seconds: Floats, factors: AdamFactors
) -> None:
    for i in range(len(parameters)):
        parameter, grad = parameters[i], factors.scale * gradient[i]
        if factors.decay != 0:
            grad = grad + factors.decay * parameter
        first = factors.beta1 * firsts[i] + factors.one_minus_beta1 * grad
        second = factors.beta2 * seconds[i] + factors.one_minus_beta2 * (grad * grad)
        root = np.sqrt(second) / factors.sqrt_bias_correction2
        step = factors.rate * (first / (root + factors.epsilon))
        parameters[i] = factors.decay_factor * parameter - step
        firsts[i] = first
        seconds[i] = second


adam_in_place: Final = compiled(_adam)
"""In-place version of :func:`greedw_p2p.kernels.adam.adam_reference`."""
