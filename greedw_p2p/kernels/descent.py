"""The updates of SGD, without and with momentum, each one pass over memory.

All is computed in float32, each operation rounded by itself. The gradient that counts is ``scale``
times the given one; ``decay`` times the parameters is added to it, but only where decay is not
zero: to add zeros would turn -0 into 0, and parameters that are infinite into NaN.

Each writes the elements [start, stop) alone: a part of a gradient may be there before the others.
Loops go over slices, from 0: numba wraps an index around that might be negative, and then LLVM
makes no vectors of the loop, which takes up to five times as long.
"""

from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled


def sgd_reference(
    state: Floats,
    gradient: Floats,
    rate: np.float32,
    scale: np.float32,
    decay: np.float32,
    new_state: Floats,
    start: int,
    stop: int,
) -> None:
    """Write p' = p - rate * g to ``new_state``; both states have shape (1, n)."""
    parameters = state[0, start:stop]
    slope = decayed(parameters, gradient[start:stop], scale, decay)
    new_state[0, start:stop] = parameters - rate * slope


def _sgd(
    state: Floats,
    gradient: Floats,
    rate: np.float32,
    scale: np.float32,
    decay: np.float32,
    new_state: Floats,
    start: int,
    stop: int,
) -> None:
    given = gradient[start:stop]
    parameters, new_parameters = state[0, start:stop], new_state[0, start:stop]
    for i in range(len(given)):
        parameter, slope = parameters[i], scale * given[i]
        if decay != 0:
            slope = slope + decay * parameter
        new_parameters[i] = parameter - rate * slope


sgd: Final = compiled(_sgd)
"""Compiled twin of :func:`sgd_reference`; the same bits on every host."""


def sgd_momentum_reference(
    state: Floats,
    gradient: Floats,
    rate: np.float32,
    momentum: np.float32,
    scale: np.float32,
    decay: np.float32,
    nesterov: bool,  # noqa: FBT001 - numba takes no keywords
    new_state: Floats,
    start: int,
    stop: int,
) -> None:
    """Write v' = momentum * v + g and p' = p - rate * v' to ``new_state``.

    With ``nesterov``, p' = p - rate * (g + momentum * v'). Both states have shape (2, n), rows p
    and v, and must not overlap; ``gradient`` has (n,).
    """
    parameters, velocity = state[:, start:stop]
    slope = decayed(parameters, gradient[start:stop], scale, decay)
    new_velocity = momentum * velocity + slope
    step = slope + momentum * new_velocity if nesterov else new_velocity
    new_state[0, start:stop] = parameters - rate * step
    new_state[1, start:stop] = new_velocity


def _sgd_momentum(
    state: Floats,
    gradient: Floats,
    rate: np.float32,
    momentum: np.float32,
    scale: np.float32,
    decay: np.float32,
    nesterov: bool,  # noqa: FBT001 - numba takes no keywords
    new_state: Floats,
    start: int,
    stop: int,
) -> None:
    given = gradient[start:stop]
    parameters, new_parameters = state[0, start:stop], new_state[0, start:stop]
    velocities, new_velocities = state[1, start:stop], new_state[1, start:stop]
    for i in range(len(given)):
        parameter, slope = parameters[i], scale * given[i]
        if decay != 0:
            slope = slope + decay * parameter
        velocity = momentum * velocities[i] + slope
        step = slope + momentum * velocity if nesterov else velocity
        new_velocities[i] = velocity
        new_parameters[i] = parameter - rate * step


sgd_momentum: Final = compiled(_sgd_momentum)
"""Compiled twin of :func:`sgd_momentum_reference`; the same bits on every host."""


def decayed(parameters: Floats, gradient: Floats, scale: np.float32, decay: np.float32) -> Floats:
    """Return the gradient that counts; the specification of what each kernel begins with."""
    slope = scale * gradient
    return slope + decay * parameters if decay != 0 else slope
