import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.kernels import pattern
from greedw_p2p.kernels.arrays import aligned_floats, padded
from greedw_p2p.kernels.pattern import (
    ROW,
    Vector,
    fill,
    fill_reference,
    first_mismatch,
    first_mismatch_reference,
    mark,
    mark_reference,
    pattern_reference,
)

SIZES = st.one_of(st.integers(1, 70), st.integers(1, 5 * ROW + 3))
FACTORS = st.integers(0, 300).map(lambda half: np.float32(half / 2))
ROUNDS = st.integers(0, 10_000)


def vector_of(elements: int) -> Vector:
    vector = aligned_floats(padded(elements))
    vector[...] = np.nan
    return vector


@settings(deadline=None)
@given(elements=SIZES, factor=FACTORS, rounds=st.tuples(ROUNDS, ROUNDS))
def test_compiled_kernels_match_reference(
    elements: int, factor: np.float32, rounds: tuple[int, int]
) -> None:
    mine, plain = vector_of(elements), vector_of(elements)
    fill(mine, elements, factor, rounds[0])
    fill_reference(plain, elements, factor, rounds[0])
    assert mine.tobytes() == plain.tobytes()
    mark(mine, elements, factor, rounds[1])
    mark_reference(plain, elements, factor, rounds[1])
    assert mine.tobytes() == plain.tobytes()
    fill_reference(plain, elements, factor, rounds[1])
    assert mine.tobytes() == plain.tobytes(), (
        "updating the markers equals a full fill for that round"
    )


@settings(deadline=None)
@given(data=st.data(), elements=SIZES, round_number=ROUNDS, bad=st.sampled_from([0.5, np.nan, 0.0]))
def test_first_mismatch_is_found_at_any_position(
    data: st.DataObject, elements: int, round_number: int, bad: float
) -> None:
    vector = vector_of(elements)
    fill(vector, elements, np.float32(3), round_number)
    assert first_mismatch(vector, elements, np.float32(3), round_number) == -1
    places = data.draw(
        st.lists(st.integers(0, vector.size - 1), min_size=1, max_size=3, unique=True)
    )
    for place in places:
        vector[place] = np.nan if vector[place] == bad else bad
    found = first_mismatch(vector, elements, np.float32(3), round_number)
    assert found == first_mismatch_reference(vector, elements, np.float32(3), round_number)
    assert found == min(places)


@pytest.mark.parametrize("chunk", [ROW, 2 * ROW, 64 * ROW // 4])
def test_misplaced_or_stale_chunk_differs_from_pattern(chunk: int) -> None:
    elements = 64 * ROW + 16
    vector, before = vector_of(elements), vector_of(elements)
    fill(vector, elements, np.float32(1), 5)
    fill(before, elements, np.float32(1), 4)
    # A chunk of a stripe can start at any multiple of 16.
    for start in range(16, elements - chunk, 3 * chunk + 16):
        piece = slice(start, start + chunk)
        assert (vector[piece] != before[piece]).any()
        assert (vector[piece] != pattern_reference(elements, 5)[:chunk]).any()


def test_pattern_values_are_small_integers() -> None:
    numbers = pattern_reference(10 * ROW, 3)
    assert numbers.min() == 1
    assert numbers.max() == pattern.PERIOD
    assert (numbers == np.round(numbers)).all()
