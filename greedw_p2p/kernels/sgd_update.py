"""SGD updates, with and without momentum, each in one pass over memory.

All arithmetic is float32, and each operation is rounded separately. The effective gradient is
``scale`` times the input gradient plus ``decay`` times the parameters. The decay term is skipped if
``decay`` is zero, because it would turn -0 into 0 and infinite parameters into NaN.

Each kernel writes only the elements [start, stop), because parts of a gradient can arrive before
others. Loops run over slices, starting at index 0: numba adds wraparound code for an index that
might be negative, which prevents vectorization by LLVM and makes a loop up to five times slower.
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
    grad = effective_gradient(parameters, gradient[start:stop], scale, decay)
    new_state[0, start:stop] = parameters - rate * grad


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
    gradient_slice = gradient[start:stop]
    parameters, new_parameters = state[0, start:stop], new_state[0, start:stop]
    for i in range(len(gradient_slice)):
        parameter, grad = parameters[i], scale * gradient_slice[i]
        if decay != 0:
            grad = grad + decay * parameter
        new_parameters[i] = parameter - rate * grad


sgd: Final = compiled(_sgd)
"""Compiled version of :func:`sgd_reference`; bit-identical on every host."""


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

    With ``nesterov``, p' = p - rate * (g + momentum * v'). Both states have shape (2, n), with rows
    p and v, and must not overlap; ``gradient`` has shape (n,).
    """
    parameters, velocity = state[:, start:stop]
    grad = effective_gradient(parameters, gradient[start:stop], scale, decay)
    new_velocity = momentum * velocity + grad
    step = grad + momentum * new_velocity if nesterov else new_velocity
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
    gradient_slice = gradient[start:stop]
    parameters, new_parameters = state[0, start:stop], new_state[0, start:stop]
    velocities, new_velocities = state[1, start:stop], new_state[1, start:stop]
    for i in range(len(gradient_slice)):
        parameter, grad = parameters[i], scale * gradient_slice[i]
        if decay != 0:
            grad = grad + decay * parameter
        velocity = momentum * velocities[i] + grad
        step = grad + momentum * velocity if nesterov else velocity
        new_velocities[i] = velocity
        new_parameters[i] = parameter - rate * step


sgd_momentum: Final = compiled(_sgd_momentum)
"""Compiled version of :func:`sgd_momentum_reference`; bit-identical on every host."""


def effective_gradient(
    parameters: Floats, gradient: Floats, scale: np.float32, decay: np.float32
) -> Floats:
    """Return the scaled gradient plus weight decay, which each optimizer kernel computes first."""
    grad = scale * gradient
    return grad + decay * parameters if decay != 0 else grad
