from itertools import accumulate

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from greedw_p2p.kernels import summation

Vector = NDArray[np.float32]

SIZES = (*range(20), 31, 32, 33, 65, summation.BLOCK, summation.BLOCK + 1, 2 * summation.BLOCK + 17)
ONE = np.float32(1)


@pytest.fixture(scope="module", autouse=True)
def compiled() -> None:
    summation.warm()


def numbers(*shape: int, seed: int) -> Vector:
    """Return random floats with widely varying exponents."""
    rng = np.random.default_rng(seed)
    scale = np.exp2(rng.integers(-30, 30, shape))
    return (rng.standard_normal(shape) * scale).astype(np.float32)


@pytest.mark.slow_variants
@pytest.mark.parametrize("parts", range(9))
@pytest.mark.parametrize("divisor", [1, 3, 16_777_217])
def test_sum_is_bit_equal_to_numpy_for_all_small_sizes_odd_offsets_and_several_blocks(
    parts: int, divisor: int
) -> None:
    for size in SIZES:
        for offset in (0, 1, 7):
            slots = numbers(parts, 3, size + 2, seed=size + 1)
            own = numbers(offset + size + 3, seed=size)
            total, expected = np.zeros((2, own.size), np.float32)
            place = 2, offset, offset + size, np.float32(divisor)
            summation.sum_slots(total, own, slots, *place)
            summation.sum_slots_reference(expected, own, slots, *place)
            assert total.tobytes() == expected.tobytes(), f"size {size} at {offset}"


def test_elements_outside_the_range_are_unchanged() -> None:
    total = np.full(10, 7, np.float32)
    ones = np.ones(10, np.float32)
    summation.sum_slots(total, ones, np.ones((1, 1, 4), np.float32), 0, 3, 6, ONE)
    assert total.tolist() == [7, 7, 7, 2, 2, 2, 7, 7, 7, 7]


def test_sum_adds_the_parts_in_the_given_order() -> None:
    big, one = 2.0**24, 1.0
    total, own = np.zeros(1, np.float32), np.full(1, big, np.float32)
    for order, expected in (([one, -big], 0.0), ([-big, one], 1.0)):
        slots = np.array(order, np.float32).reshape(2, 1, 1)
        summation.sum_slots(total, own, slots, 0, 0, 1, ONE)
        assert total[0] == expected
        summation.sum_parts(total, own, [slots[0, 0], slots[1, 0]])
        assert total[0] == expected


def test_in_place_sum_gives_the_same_result() -> None:
    own, slots = numbers(65, seed=1), numbers(5, 1, 65, seed=2)
    expected = np.empty_like(own)
    summation.sum_slots(expected, own, slots, 0, 0, 65, np.float32(3))
    summation.sum_slots(own, own, slots, 0, 0, 65, np.float32(3))
    assert own.tobytes() == expected.tobytes()


@pytest.mark.parametrize("divisor", [3, 32, 60_000, 16_777_217])
def test_division_rounds_once(divisor: int) -> None:
    own, nothing = numbers(500, seed=3), np.empty((0, 2, 0), np.float32)
    total = np.empty_like(own)
    summation.sum_slots(total, own, nothing, 1, 0, 500, np.float32(divisor))
    assert total.tobytes() == (own / np.float32(divisor)).tobytes()


def test_nan_and_infinity_propagate() -> None:
    own = np.array([np.nan, np.inf, np.inf, 1], np.float32)
    other = np.array([[[1, -np.inf, 1, 1]]], np.float32)
    total = np.empty(4, np.float32)
    summation.sum_slots(total, own, other, 0, 0, 4, ONE)
    assert np.isnan(total[:2]).all()
    assert total[2] == np.inf


@pytest.mark.parametrize(
    ("total", "own", "slot", "start", "stop"),
    [(3, 4, 0, 0, 4), (4, 3, 0, 0, 4), (9, 9, 0, 0, 5), (9, 9, 2, 0, 4), (9, 9, 0, -1, 3)],
)
def test_a_range_beyond_any_operand_is_refused(
    total: int, own: int, slot: int, start: int, stop: int
) -> None:
    slots = np.zeros((2, 2, 4), np.float32)
    with pytest.raises(AssertionError):
        summation.sum_slots(
            np.zeros(total, np.float32), np.zeros(own, np.float32), slots, slot, start, stop, ONE
        )


@pytest.mark.parametrize("lengths", [(4, 3, 4), (4, 4, 5)])
def test_whole_vectors_of_unequal_length_are_refused(lengths: tuple[int, ...]) -> None:
    total, own, part = (np.zeros(n, np.float32) for n in lengths)
    with pytest.raises(AssertionError):
        summation.sum_parts(total, own, [part])


def integers(*shape: int, seed: int) -> Vector:
    """Return random int64 values of any magnitude, viewed as float32."""
    shifts = np.random.default_rng(seed).integers(0, 63, shape)
    drawn = np.random.default_rng(seed + 1).integers(-(2**63), 2**63 - 1, shape, endpoint=True)
    return (drawn >> shifts).view(np.float32)


@pytest.mark.parametrize("parts", range(6))
def test_integer_sum_is_equal_to_numpy_for_all_small_sizes_and_several_blocks(parts: int) -> None:
    for size in SIZES:
        for offset in (0, 1, 7):
            slots = integers(parts, 3, size + 2, seed=size + 1)
            own = integers(offset + size + 3, seed=size)
            total, expected = np.zeros((2, own.size), np.float32)
            place = 2, 2 * offset, 2 * (offset + size)
            summation.sum_integer_slots(total, own, slots, *place)
            summation.sum_integer_slots_reference(expected, own, slots, *place)
            assert total.tobytes() == expected.tobytes(), f"size {size} at {offset}"


@given(st.lists(st.integers(-(2**63), 2**63 - 1), min_size=1, max_size=5))
def test_integer_sum_is_exact_or_permanently_marked_as_overflowed(numbers: list[int]) -> None:
    vectors = [np.array([number], np.int64).view(np.float32) for number in numbers]
    total = np.empty(2, np.float32)
    summation.sum_integer_parts(total, vectors[0], vectors[1:])
    sums = list(accumulate(numbers))
    fits = all(abs(value) < 2**63 for value in (*numbers, *sums))
    assert total.view(np.int64)[0] == (sums[-1] if fits else summation.OVERFLOWED)


@pytest.mark.parametrize(("start", "stop"), [(1, 4), (0, 3), (0, 10)])
def test_range_that_splits_an_integer_or_exceeds_the_buffer_is_refused(
    start: int, stop: int
) -> None:
    eight = np.zeros(8, np.float32)
    with pytest.raises(AssertionError):
        summation.sum_integer_slots(eight, eight, eight.reshape(1, 1, 8), 0, start, stop)
