"""Adam and AdamW updates, computed in one pass over the elements [start, stop)."""

from typing import Final, NamedTuple

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.descent import decayed


class AdamFactors(NamedTuple):
    """Scalar coefficients of one optimizer step, in float32.

    The effective gradient g is ``scale`` times the input gradient, plus ``decay`` times the
    parameters if ``decay`` is not zero. Each moment is an exponential moving average, with weight
    beta for the old value and 1 - beta for the new one. ``shrinking`` multiplies the parameters for
    AdamW's decoupled weight decay; it is 1 for Adam.
    """

    scale: np.float32
    decay: np.float32
    shrinking: np.float32
    first_kept: np.float32
    first_taken: np.float32
    second_kept: np.float32
    second_taken: np.float32
    rate: np.float32
    """Learning rate, including the bias correction of the first moment."""

    root_correction: np.float32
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

    p' = ``shrinking`` * p - rate * m' / (sqrt(v') / root_correction + epsilon).

    Both states have shape (3, n), with rows p, m and v, and must not overlap; ``gradient`` has
    shape (n,). All arithmetic is float32, and each operation is rounded separately.
    """
    parameters, first, second = state[:, start:stop]
    slope = decayed(parameters, gradient[start:stop], factors.scale, factors.decay)
    new_first = factors.first_kept * first + factors.first_taken * slope
    new_second = factors.second_kept * second + factors.second_taken * (slope * slope)
    root = np.sqrt(new_second) / factors.root_correction
    step = factors.rate * (new_first / (root + factors.epsilon))
    new_state[0, start:stop] = factors.shrinking * parameters - step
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
    given = gradient[start:stop]  # slices allow vectorization; see ``descent.py``
    parameters, new_parameters = state[0, start:stop], new_state[0, start:stop]
    firsts, new_firsts = state[1, start:stop], new_state[1, start:stop]
    seconds, new_seconds = state[2, start:stop], new_state[2, start:stop]
    for i in range(len(given)):
        parameter, slope = parameters[i], factors.scale * given[i]
        if factors.decay != 0:
            slope = slope + factors.decay * parameter
        first = factors.first_kept * firsts[i] + factors.first_taken * slope
        second = factors.second_kept * seconds[i] + factors.second_taken * (slope * slope)
        root = np.sqrt(second) / factors.root_correction
        step = factors.rate * (first / (root + factors.epsilon))
        new_parameters[i] = factors.shrinking * parameter - step
        new_firsts[i] = first
        new_seconds[i] = second


adam: Final = compiled(_adam)
"""Compiled version of :func:`adam_reference`; bit-identical on every host."""
