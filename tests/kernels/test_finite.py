"""Detection of infinities and NaN."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.finite import is_finite, is_finite_reference


@given(hnp.arrays(np.float32, st.integers(0, 70), elements=st.floats(width=32)))
def test_is_finite_matches_numpy(vector: Floats) -> None:
    assert is_finite(vector) == is_finite_reference(vector)


@pytest.mark.parametrize("value", [np.inf, -np.inf, np.nan, -np.nan])
@pytest.mark.parametrize("place", [0, 31, 63, 64])
def test_single_non_finite_element_is_detected(value: float, place: int) -> None:
    vector = np.full(65, np.finfo(np.float32).max)
    assert is_finite(vector)
    vector[place] = value
    assert not is_finite(vector)
