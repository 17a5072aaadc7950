"""Adam and AdamW updates, computed in one pass over the elements [start, stop)."""

from typing import Final, NamedTuple

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.sgd_update import effective_gradient


class AdamFactors(NamedTuple):
    """Scalar coefficients of one optimizer step, in float32.

    The effective gradient g is ``scale`` times the input gradient, plus ``decay`` times the
    parameters if ``decay`` is not zero. Each moment is an exponential moving average, with weight
    beta for the old value and 1 - beta for the new one. ``decay_factor`` multiplies the parameters
    for AdamW's decoupled weight decay; it is 1 for Adam.
    """

    scale: np.float32
    decay: np.float32
    decay_factor: np.float32
    beta1: np.float32
    one_minus_beta1: np.float32
    beta2: np.float32
    one_minus_beta2: np.float32
    rate: np.float32
    """Learning rate, including the bias correction of the first moment."""

    sqrt_bias_correction2: np.float32
    """Square root of the bias correction of the second moment."""

    epsilon: np.float32


def adam_reference(
    state: Floats,
    gradient: Floats,
    factors: AdamFactors,
    new_state: Floats,
    start: int,
    stop: int,
) -> None:
    """Write the new moments m' and v' and the new parameters p' to ``new_state``.

    p' = ``decay_factor`` * p - ``rate`` * m' / (sqrt(v') / ``sqrt_bias_correction2`` +
    ``epsilon``).

    Both states have shape (3, n), with rows p, m and v, and must not overlap; ``gradient`` has
    shape (n,). All arithmetic is float32, and each operation is rounded separately.
    """
    parameters, first, second = state[:, start:stop]
    grad = effective_gradient(parameters, gradient[start:stop], factors.scale, factors.decay)
    new_first = factors.beta1 * first + factors.one_minus_beta1 * grad
    new_second = factors.beta2 * second + factors.one_minus_beta2 * (grad * grad)
    root = np.sqrt(new_second) / factors.sqrt_bias_correction2
    step = factors.rate * (new_first / (root + factors.epsilon))
    new_state[0, start:stop] = factors.decay_factor * parameters - step
    new_state[1, start:stop] = new_first
    new_state[2, start:stop] = new_second


def _adam(
    state: Floats,
    gradient: Floats,
    factors: AdamFactors,
    new_state: Floats,
    start: int,
    stop: int,
) -> None:
    gradient_slice = gradient[start:stop]  # slices allow vectorization; see ``sgd_update.py``
    parameters, new_parameters = state[0, start:stop], new_state[0, start:stop]
    firsts, new_firsts = state[1, start:stop], new_state[1, start:stop]
    seconds, new_seconds = state[2, start:stop], new_state[2, start:stop]
    for i in range(len(gradient_slice)):
        parameter, grad = parameters[i], factors.scale * gradient_slice[i]
        if factors.decay != 0:
            grad = grad + factors.decay * parameter
        first = factors.beta1 * firsts[i] + factors.one_minus_beta1 * grad
        second = factors.beta2 * seconds[i] + factors.one_minus_beta2 * (grad * grad)
        root = np.sqrt(second) / factors.sqrt_bias_correction2
        step = factors.rate * (first / (root + factors.epsilon))
        new_parameters[i] = factors.decay_factor * parameter - step
        new_firsts[i] = first
        new_seconds[i] = second


adam: Final = compiled(_adam)
"""Compiled version of :func:`adam_reference`; bit-identical on every host."""
