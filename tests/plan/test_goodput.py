"""The cost model of local SGD, against its documented formula and against real training."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.plan.goodput import break_even_noise, local_sgd, samples_permille

MS = 1_000_000
STEP_NS = (300 * MS, 300 * MS, 600 * MS, 600 * MS)


@given(st.integers(0, 999), st.integers(1_000, 200_000), st.integers(1, 1_000_000))
def test_integers_follow_the_documented_formula(noise, speedup_permille, steps):
    b, k = noise / (1_000 - noise), speedup_permille / 1_000
    expected = (b + k) / (b + 1) * steps ** (0.165 - 0.165 / k)
    found = samples_permille(noise, speedup_permille, steps) / 1_000
    assert found == pytest.approx(expected, rel=0.002)


def test_model_covers_real_training_at_batch_sizes_outside_its_fit():
    # The fastest machine's steps to the target loss with 16 local steps, divided by those of one
    # machine (benchmarks/local_sgd_methods.py): cnn with batches of 256, and lm with 128.
    cnn, lm = 63 / 85, 180 / 144
    assumed, worst = (samples_permille(noise, 3_000, 16) / 3_000 for noise in (750, 0))
    assert assumed == pytest.approx(cnn, rel=0.15)
    assert 1 < lm < worst


def test_overlap_hides_the_exchange_and_costs_samples():
    blocking, overlapping = (local_sgd(STEP_NS, 2_400 * MS, 750, 12, n) for n in (0, 7))
    assert (blocking.round_ns, overlapping.round_ns) == (7_200 * MS, 4_800 * MS)
    assert overlapping.samples_permille / blocking.samples_permille == pytest.approx(1.15, rel=0.01)


def test_fallback_starts_where_the_fastest_member_alone_is_as_fast():
    noise = break_even_noise(local_sgd(STEP_NS, 480 * MS, 750, 12), STEP_NS)
    below, at = (local_sgd(STEP_NS, 480 * MS, n, 12).progress_ns for n in (noise - 1, noise))
    assert below > 310 * MS >= at  # a step of 300 ms, and one exchange per 48 steps
