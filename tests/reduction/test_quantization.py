"""Int8 block quantization: its precision, and sums that do not depend on chunking."""

import math
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from greedw_p2p.kernels import quantization
from greedw_p2p.kernels.arrays import ALIGNED_FLOATS, aligned_floats
from greedw_p2p.kernels.compiled import count_kernels

Vector = NDArray[np.float32]

ONE = np.float32(1)
SPECIAL = (math.nan, math.inf, -math.inf)
SIZES = (*range(1, 4), 59, 60, 61, 119, 120, 121, 1000, 5000)

floats = st.floats(-(2.0**126), 2.0**126, width=32)
few_examples = settings(deadline=None, max_examples=60)


@pytest.fixture(scope="module", autouse=True)
def compiled() -> None:
    quantization.warm()


def numbers(size: int, seed: int) -> Vector:
    """Return random floats with widely varying exponents."""
    rng = np.random.default_rng(seed)
    return (rng.standard_normal(size) * np.exp2(rng.integers(-40, 40, size))).astype(np.float32)


def quantized(values: Vector) -> Vector:
    found = aligned_floats(ALIGNED_FLOATS * quantization.block_count(len(values)))
    quantization.quantize(values, found)
    return found


def dequantized(vector: Vector, size: int) -> Vector:
    found = np.empty(size, np.float32)
    quantization.dequantize(vector, found)
    return found


def blocks_in(values: Vector) -> list[Vector]:
    return [values[first : first + 60] for first in range(0, len(values), 60)]


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_quantization_and_dequantization_are_bit_equal_to_numpy(size: int) -> None:
    for seed, special in enumerate((0.0, -0.0, 1e-45, 3e38, *SPECIAL)):
        values = numbers(size, seed)
        values[size // 2] = special
        vector, expected = (
            quantized(values),
            aligned_floats(ALIGNED_FLOATS * quantization.block_count(size)),
        )
        quantization.quantize_reference(values, expected)
        assert vector.tobytes() == expected.tobytes()
        back = np.empty(size, np.float32)
        quantization.dequantize_reference(vector, back)
        assert dequantized(vector, size).tobytes() == back.tobytes()


@few_examples
@given(st.lists(floats, min_size=1, max_size=150))
def test_quantization_error_is_at_most_half_a_step_of_the_block(found: list[float]) -> None:
    values = np.array(found, np.float32)
    back = dequantized(quantized(values), len(values))
    for own, other in zip(blocks_in(values), blocks_in(back), strict=True):
        step = float(np.abs(own.astype(np.float64)).max()) / 127
        error = float(np.abs(own.astype(np.float64) - other).max())
        assert (
            error <= 0.50001 * step or 127 * step == error < 127 * 1.00001 * quantization.SCALE_MIN
        )


def test_extreme_magnitudes_keep_their_precision_and_smaller_ones_become_zero() -> None:
    for magnitude in (1.7e38, 1.0, 1e-30, 2e-36):
        back = dequantized(quantized(np.array([magnitude, -magnitude / 2, 0], np.float32)), 3)
        np.testing.assert_allclose(back, [magnitude, -magnitude / 2, 0], rtol=0.01)
    assert dequantized(quantized(np.array([1e-37, -1e-45], np.float32)), 2).tolist() == [0, 0]


@few_examples
@given(st.lists(floats, min_size=1, max_size=60))
def test_requantizing_dequantized_values_gives_the_same_integers(found: list[float]) -> None:
    once = quantized(np.array(found, np.float32))
    again = quantized(dequantized(once, len(found)))
    assert once.view(np.int8)[4:].tolist() == again.view(np.int8)[4:].tolist()


@few_examples
@given(size=st.integers(1, 400), data=st.data(), special=st.sampled_from(SPECIAL))
def test_non_finite_value_affects_only_its_block_and_propagates_to_sums(
    size: int, data: st.DataObject, special: float
) -> None:
    values, place = numbers(size, size), data.draw(st.integers(0, size - 1))
    finite = quantized(values)
    assert quantization.is_finite(finite)
    values[place] = special
    broken, total = quantized(values), np.empty_like(finite)
    assert not quantization.is_finite(broken)
    for own, part in ((finite, broken), (broken, finite)):
        quantization.sum_quantized_parts(total, own, [part])
        assert not quantization.is_finite(total)
        block = np.arange(size) // 60
        assert (np.isnan(dequantized(total, size)) == (block == place // 60)).all()


def test_sum_above_the_largest_float_is_not_finite() -> None:
    huge = quantized(np.full(60, 1.6e38, np.float32))
    total = np.empty_like(huge)
    quantization.sum_quantized_parts(total, huge, [huge])
    assert not quantization.is_finite(total)


def stacked(size: int, parts: int, seed: int) -> tuple[Vector, Vector]:
    """Return a node's own vector and its children's slots.

    Each vector ends with 20 unquantized floats.
    """
    vectors = []
    for number in range(parts + 1):
        exact = np.empty(2 * ALIGNED_FLOATS, np.float32)
        quantization.store_exact(numbers(20, seed + number), exact)
        vectors.append(np.concatenate([quantized(numbers(size, seed + 99 * number)), exact]))
    slots = np.zeros((parts, 2, vectors[0].size), np.float32)
    for slot, vector in zip(slots, vectors[1:], strict=True):
        slot[1] = vector
    return vectors[0], slots


@pytest.mark.parametrize("parts", range(5))
@pytest.mark.parametrize("divisor", [1, 3, 16_777_217])
def test_a_sum_is_bit_equal_to_numpy(parts: int, divisor: int) -> None:
    for size in SIZES:
        own, slots = stacked(size, parts, size)
        total, expected = np.full((2, own.size), 7, np.float32)
        place = 1, 0, own.size, np.float32(divisor)
        quantization.sum_quantized_slots(total, own, slots, *place)
        quantization.sum_quantized_slots_reference(expected, own, slots, *place)
        assert total.tobytes() == expected.tobytes(), f"{size} numbers"


@few_examples
@given(data=st.data(), size=st.integers(1, 900), parts=st.integers(0, 3))
def test_sum_is_bit_equal_for_any_chunking(data: st.DataObject, size: int, parts: int) -> None:
    own, slots = stacked(size, parts, size)
    whole, cut = np.zeros((2, own.size), np.float32)
    quantization.sum_quantized_slots(whole, own, slots, 1, 0, own.size, np.float32(7))
    ends = data.draw(st.sets(st.integers(1, own.size // 16 - 1)))
    bounds = [0, *(16 * end for end in sorted(ends)), own.size]
    for start, stop in pairwise(bounds):
        chunk = np.ascontiguousarray(slots[:, :, start:stop])
        quantization.sum_quantized_slots(cut, own, chunk, 1, start, stop, np.float32(7))
    assert cut.tobytes() == whole.tobytes()


def test_unquantized_values_are_summed_as_floats() -> None:
    parts = [numbers(20, seed) for seed in range(3)]
    vectors = [np.empty(2 * ALIGNED_FLOATS, np.float32) for _ in parts]
    for values, vector in zip(parts, vectors, strict=True):
        quantization.store_exact(values, vector)
    total = np.empty_like(vectors[0])
    quantization.sum_quantized_parts(total, vectors[0], vectors[1:])
    assert quantization.load_exact(total, 20).tolist() == (parts[0] + parts[1] + parts[2]).tolist()
    vectors[1][5] = np.nan
    assert not quantization.is_finite(vectors[1])


def test_changing_the_number_of_children_compiles_no_new_kernel() -> None:
    before = count_kernels()
    for parts in range(4):
        own, slots = stacked(100, parts, 1)
        quantization.sum_quantized_slots(own, own, slots, 0, 16, 32, np.float32(3))
    assert count_kernels() == before


@pytest.mark.parametrize(
    ("total", "own", "slot", "start", "stop"),
    [(32, 48, 0, 0, 48), (48, 32, 0, 0, 48), (48, 48, 2, 0, 16), (48, 48, 0, 8, 24)],
)
def test_range_beyond_an_operand_or_not_aligned_to_blocks_is_refused(
    total: int, own: int, slot: int, start: int, stop: int
) -> None:
    given_ = (
        np.zeros(total, np.float32),
        np.zeros(own, np.float32),
        np.zeros((1, 2, 48), np.float32),
    )
    with pytest.raises(AssertionError):
        quantization.sum_quantized_slots(*given_, slot, start, stop, ONE)
