"""The in-place optimizer kernels are bit-identical to the out-of-place ones."""

import numpy as np
import pytest

from greedw_p2p.compute.optim.optimizer import Step, adam_factors
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.kernels.adam import adam
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.in_place_updates import adam_in_place, sgd_in_place, sgd_momentum_in_place
from greedw_p2p.kernels.sgd_update import sgd, sgd_momentum

RATE, MOMENTUM = np.float32(0.03), np.float32(0.9)

pytestmark = [
    pytest.mark.parametrize("elements", [0, 1, 37, 4099]),
    pytest.mark.parametrize("scale", [np.float32(1), np.float32(0.37)]),
    pytest.mark.parametrize("decay", [np.float32(0), np.float32(0.01)]),
]


def draw(rows: int, elements: int) -> tuple[Floats, Floats, Floats]:
    """Return a state, a gradient and an output. The values include zeros and subnormal numbers."""
    rng = np.random.default_rng(elements)
    shape = rows + 1, elements
    values = (rng.normal(size=shape) * 10.0 ** rng.integers(-48, 6, shape)).astype(np.float32)
    state, gradient = values[:rows], values[rows]
    state[2:] = np.abs(state[2:])  # Adam's second moment
    return state, gradient, np.empty_like(state)


def test_sgd(elements: int, scale: np.float32, decay: np.float32) -> None:
    state, gradient, expected = draw(1, elements)
    before = gradient.tobytes()
    sgd(state, gradient, RATE, scale, decay, expected, 0, elements)
    sgd_in_place(state[0], gradient, RATE, scale, decay)
    assert (state.tobytes(), gradient.tobytes()) == (expected.tobytes(), before)


@pytest.mark.parametrize("nesterov", [False, True])
def test_momentum(elements: int, scale: np.float32, decay: np.float32, nesterov: bool) -> None:
    state, gradient, expected = draw(2, elements)
    before, scalars = gradient.tobytes(), (RATE, MOMENTUM, scale, decay, nesterov)
    sgd_momentum(state, gradient, *scalars, expected, 0, elements)
    sgd_momentum_in_place(state[0], gradient, state[1], *scalars)
    assert (state.tobytes(), gradient.tobytes()) == (expected.tobytes(), before)


@pytest.mark.parametrize("kind", [OptimizerKind.ADAM, OptimizerKind.ADAMW])
def test_adam(elements: int, scale: np.float32, decay: np.float32, kind: OptimizerKind) -> None:
    state, gradient, expected = draw(3, elements)
    before = gradient.tobytes()
    factors = adam_factors(OptimizerSettings(kind, weight_decay=float(decay)), Step(3, 0.03), scale)
    adam(state, gradient, factors, expected, 0, elements)
    adam_in_place(state[0], gradient, state[1], state[2], factors)
    assert (state.tobytes(), gradient.tobytes()) == (expected.tobytes(), before)
