import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from greedw_p2p.kernels.softmax import exponential, logarithm


@given(x=st.floats(-700, 700))
def test_exponential_matches_libm_up_to_rounding(x: float) -> None:
    assert math.isclose(exponential(x), math.exp(x), rel_tol=5e-16)


@given(x=st.floats(1e-300, 1e300))
def test_logarithm_matches_libm_up_to_rounding(x: float) -> None:
    assert math.isclose(logarithm(x), math.log(x), rel_tol=5e-16, abs_tol=5e-16)


@pytest.mark.parametrize(
    ("x", "expected"),
    [(0.0, 1.0), (-1e9, 0.0), (-math.inf, 0.0), (math.inf, math.inf), (710.0, math.inf)],
)
def test_exponential_is_exact_at_zero_and_at_range_limits(x: float, expected: float) -> None:
    assert exponential(x) == expected


def test_nan_input_gives_nan() -> None:
    assert math.isnan(exponential(math.nan))
    assert math.isnan(logarithm(math.nan))


def test_logarithm_of_one_is_zero() -> None:
    assert logarithm(1.0) == 0
