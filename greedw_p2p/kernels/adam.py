"""The update of Adam and AdamW, one pass over the elements [start, stop) of memory."""

from typing import Final, NamedTuple

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.descent import decayed


class AdamFactors(NamedTuple):
    """The numbers of one step, in float32.

    The gradient g that counts is ``scale`` times the given one, and ``decay`` times the parameters
    unless that is zero. An average keeps ``kept`` of itself and takes ``taken`` of what is new.
    ``shrinking`` is what AdamW leaves of the parameters, 1 for Adam.
    """

    scale: np.float32
    decay: np.float32
    shrinking: np.float32
    first_kept: np.float32
    first_taken: np.float32
    second_kept: np.float32
    second_taken: np.float32
    rate: np.float32
    """The learning rate, corrected for the first moment that began with zeros."""

    root_correction: np.float32
    """Square root of the correction of the second moment."""

    epsilon: np.float32


def adam_reference(
    state: Floats,
    gradient: Floats,
    factors: AdamFactors,
    new_state: Floats,
    start: int,
    stop: int,
) -> None:
    """Write the moments m' and v', and p' = shrinking * p - rate * m' / (root + epsilon).

    ``root`` is sqrt(v') / root_correction. Both states have shape (3, n), rows p, m and v, and must
    not overlap; ``gradient`` has (n,). All in float32, each operation rounded by itself.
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
    given = gradient[start:stop]  # slices, for the reason that ``descent`` gives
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
"""Compiled twin of :func:`adam_reference`; the same bits on every host."""
