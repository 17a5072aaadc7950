import math
import random
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from numpy.typing import NDArray

from greedw_p2p.compute.optim.arithmetic import power
from greedw_p2p.compute.optim.optimizer import Optimizer, Step, adam_factors
from greedw_p2p.description.optimizer_settings import OptimizerKind, OptimizerSettings
from greedw_p2p.kernels.adam import adam, adam_reference
from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.sgd_update import sgd, sgd_momentum, sgd_momentum_reference, sgd_reference

no_deadline = settings(deadline=None, max_examples=50)
kinds = pytest.mark.parametrize("kind", list(OptimizerKind))
floats32 = st.floats(width=32, allow_nan=False, allow_infinity=False)
positive = st.floats(0, 10, width=32)


def normal(seed: int, *shape: int) -> Floats:
    return np.random.default_rng(seed).standard_normal(shape, dtype=np.float32)


def initial_state(optimizer: Optimizer, parameters: Floats) -> Floats:
    state = np.zeros((optimizer.rows, len(parameters)), np.float32)
    state[0] = parameters
    return state


def same_bits(left: Floats, right: Floats) -> bool:
    # The compiler chooses which of two NaNs an operation propagates.
    both = np.isnan(left) & np.isnan(right)
    return bool((both | (left.view(np.uint32) == right.view(np.uint32))).all())


# -- kernels ---------------------------------------------------------------------------------------


@no_deadline
@given(data=st.data(), rate=positive, scale=positive, decay=st.just(0.0) | positive)
def test_sgd_kernels_are_bit_identical_to_reference_for_any_values(
    data: st.DataObject, rate: float, scale: float, decay: float
) -> None:
    gradient = data.draw(hnp.arrays(np.float32, 37, elements=floats32))
    first, second, third = np.float32(rate), np.float32(scale), np.float32(decay)
    state = data.draw(hnp.arrays(np.float32, (2, 37), elements=floats32))
    momentum = np.float32(data.draw(st.floats(0, 1, width=32)))
    found, expected = np.empty_like(state), np.empty_like(state)
    with np.errstate(all="ignore"):
        sgd_reference(state[:1], gradient, first, second, third, expected[:1], 0, 37)
    sgd(state[:1], gradient, first, second, third, found[:1], 0, 37)
    assert same_bits(found[:1], expected[:1])
    for nesterov in (False, True):
        rest = momentum, second, third, nesterov
        with np.errstate(all="ignore"):
            sgd_momentum_reference(state, gradient, first, *rest, expected, 0, 37)
        sgd_momentum(state, gradient, first, *rest, found, 0, 37)
        assert same_bits(found, expected)


@no_deadline
@given(data=st.data(), number=st.integers(1, 10**6), rate=positive, decay=st.just(0.0) | positive)
def test_adam_is_bit_identical_to_reference_for_any_values(
    data: st.DataObject, number: int, rate: float, decay: float
) -> None:
    gradient = data.draw(hnp.arrays(np.float32, 37, elements=floats32))
    state = data.draw(hnp.arrays(np.float32, (3, 37), elements=floats32))
    kind = data.draw(st.sampled_from([OptimizerKind.ADAM, OptimizerKind.ADAMW]))
    factors = adam_factors(OptimizerSettings(kind, decay), Step(number, rate), np.float32(0.5))
    found, expected = np.empty_like(state), np.empty_like(state)
    with np.errstate(all="ignore"):
        adam_reference(state, gradient, factors, expected, 0, 37)
    adam(state, gradient, factors, found, 0, 37)
    assert same_bits(found, expected)


@pytest.mark.parametrize("n", [1, 15, 16, 17, 1000])
def test_kernels_are_bit_identical_to_reference_at_every_length(n: int) -> None:
    state, gradient = np.abs(normal(n, 3, n)), normal(n + 1, n)
    found, expected = np.empty_like(state), np.empty_like(state)
    numbers = np.float32(0.1), np.float32(0.9), np.float32(0.5), np.float32(0.01)
    sgd_momentum_reference(state[:2], gradient, *numbers, True, expected[:2], 0, n)
    sgd_momentum(state[:2], gradient, *numbers, True, found[:2], 0, n)
    assert found[:2].tobytes() == expected[:2].tobytes()
    factors = adam_factors(OptimizerSettings(OptimizerKind.ADAM, 0.01), Step(3, 0.1), np.float32(1))
    adam_reference(state, gradient, factors, expected, 0, n)
    adam(state, gradient, factors, found, 0, n)
    assert found.tobytes() == expected.tobytes()


def test_sgd_momentum_does_not_fuse_product_and_sum() -> None:
    # (1 + 2^-12)^2 needs 25 bits. Rounding before the sum drops its last term; an FMA keeps it.
    factor, one, zero = np.float32(1 + 2**-12), np.float32(1), np.float32(0)
    state = np.full((2, 64), factor, np.float32)
    new_state = np.empty_like(state)
    gradient = np.full(64, -1, np.float32)
    sgd_momentum(state, gradient, factor, factor, one, zero, False, new_state, 0, 64)
    assert (new_state[1] == np.float32(2**-11)).all()


# -- optimizers ------------------------------------------------------------------------------------


def test_three_momentum_steps_match_hand_calculation() -> None:
    optimizer = Optimizer(OptimizerSettings(), momentum=0.25)
    state, new_state = np.array([[1], [0]], np.float32), np.empty((2, 1), np.float32)
    history: list[list[float]] = []
    for number, gradient in enumerate((2, 4, -8), start=1):
        optimizer.apply(state, np.array([gradient], np.float32), new_state, Step(number, 0.5))
        state, new_state = new_state, state
        history.append([float(state[0, 0]), float(state[1, 0])])
    # v: 2, 0.25 * 2 + 4, 0.25 * 4.5 - 8; p: 1 - v / 2 and so on. All exact in binary.
    assert history == [[0, 2], [-2.25, 4.5], [1.1875, -6.875]]


def formula(
    settings: OptimizerSettings, momentum: float, rates: list[float], gradients: list[Floats]
) -> NDArray[np.float64]:
    """Return the parameters after steps from zero, using the papers' formulas in float64."""
    p = np.zeros(len(gradients[0]))
    v, m, s = np.zeros_like(p), np.zeros_like(p), np.zeros_like(p)
    kind, decay, b1, b2 = settings.kind, settings.weight_decay, settings.beta1, settings.beta2
    for t, (rate, gradient) in enumerate(zip(rates, gradients, strict=True), start=1):
        g = gradient.astype(np.float64)
        if kind is OptimizerKind.ADAMW:
            p = p * (1 - rate * decay)
        else:
            g = g + decay * p
        if kind in {OptimizerKind.ADAM, OptimizerKind.ADAMW}:
            m, s = b1 * m + (1 - b1) * g, b2 * s + (1 - b2) * g**2
            p = p - rate * (m / (1 - b1**t)) / (np.sqrt(s / (1 - b2**t)) + settings.epsilon)
        elif kind is OptimizerKind.SGD:
            p = p - rate * g
        else:
            v = momentum * v + g
            p = p - rate * (g + momentum * v if kind is OptimizerKind.NESTEROV else v)
    return p


@kinds
@pytest.mark.parametrize("decay", [0.0, 0.1])
def test_many_steps_stay_close_to_the_formula_in_float64(kind: OptimizerKind, decay: float) -> None:
    chosen = OptimizerSettings(kind, weight_decay=decay)
    optimizer, gradients = Optimizer(chosen, 0.9), [normal(seed, 48) for seed in range(60)]
    rates = [0.01 / (1 + number % 7) for number in range(len(gradients))]
    state = initial_state(optimizer, np.zeros(48, np.float32))
    for number, (rate, gradient) in enumerate(zip(rates, gradients, strict=True), start=1):
        new_state = np.empty_like(state)
        optimizer.apply(state, gradient, new_state, Step(number, rate))
        state = new_state
    expected = formula(chosen, 0.9, rates, gradients)
    np.testing.assert_allclose(state[0], expected, rtol=0, atol=3e-6 * np.abs(expected).max())


@kinds
def test_step_does_not_modify_its_inputs(kind: OptimizerKind) -> None:
    optimizer, gradient = Optimizer(OptimizerSettings(kind), 0.9), normal(2, 50)
    state = initial_state(optimizer, normal(1, 50))
    before = state.tobytes(), gradient.tobytes()
    optimizer.apply(state, gradient, np.empty_like(state), Step(1, 0.1))
    assert (state.tobytes(), gradient.tobytes()) == before


def test_in_place_step_is_rejected() -> None:
    state = normal(1, 2, 50)
    with pytest.raises(AssertionError):
        Optimizer(OptimizerSettings(), 0.9).apply(state, normal(2, 50), state, Step(1, 0.1))


@kinds
def test_padding_of_zeros_stays_zero(kind: OptimizerKind) -> None:
    optimizer = Optimizer(OptimizerSettings(kind, 0.1, epsilon=1e-30), 0.9)
    state, gradient = initial_state(optimizer, normal(1, 64)), normal(2, 64)
    state[:, 40:] = gradient[40:] = 0
    new_state = np.full_like(state, np.nan)
    optimizer.apply(state, gradient, new_state, Step(1, 0.1))
    assert not new_state[:, 40:].any()
    assert np.isfinite(new_state).all()


@given(base=st.floats(0, 1), exponent=st.integers(0, 2000))
def test_power_matches_libm_within_error_bound(base: float, exponent: int) -> None:
    bound = (exponent + 1) * 2**-52
    assert math.isclose(power(base, exponent), base**exponent, rel_tol=bound, abs_tol=1e-300)


@no_deadline
@given(
    kind=st.sampled_from(list(OptimizerKind)),
    decay=st.sampled_from([0.0, 0.1]),
    cuts=st.lists(st.integers(0, 100), max_size=6),
    shuffle=st.randoms(use_true_random=False),
)
def test_partial_steps_in_any_order_are_bit_identical_to_whole_step(
    kind: OptimizerKind, decay: float, cuts: list[int], shuffle: random.Random
) -> None:
    optimizer = Optimizer(OptimizerSettings(kind, weight_decay=decay), 0.9)
    state, gradient, step = np.abs(normal(1, optimizer.rows, 100)), normal(2, 100), Step(3, 0.1)
    whole, parts = np.empty_like(state), np.full_like(state, np.nan)
    optimizer.apply(state, gradient, whole, step)
    bounds = [0, *sorted(cuts), 100]
    spans = [slice(*span) for span in pairwise(bounds)]
    shuffle.shuffle(spans)
    for span in spans:
        others = np.ones(100, bool)
        others[span] = False
        missing = np.where(others, np.float32(np.nan), gradient)  # not yet received
        optimizer.apply_part(state, missing, parts, step, span)
    assert parts.tobytes() == whole.tobytes()


def test_optimizer_with_clipping_is_not_elementwise() -> None:
    assert not Optimizer(OptimizerSettings(clip_norm=1.0)).is_elementwise
