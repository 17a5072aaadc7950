"""Blocks of bfloat16 and float32 values, compared with arithmetic in numpy."""

import numpy as np
import pytest

from greedw_p2p.kernels import bfloat16
from greedw_p2p.reduction.sparse_chunks import encode_sparse
from tests.support.bfloat16_blocks import assert_same_bits, packed, rounded, unpacked


def test_every_bfloat16_and_its_neighbors_round_to_the_nearest_even_value():
    upper = np.arange(2**16, dtype=np.uint32) << 16
    lower = np.array([0, 1, 0x7FFF, 0x8000, 0x8001, 0xFFFF], np.uint32)
    values = (upper[:, np.newaxis] | lower).reshape(-1).view(np.float32)
    halves, floats = unpacked(packed(values, values), len(values), len(values))
    assert_same_bits(halves, rounded(values))
    assert floats.tobytes() == values.tobytes()


@pytest.mark.parametrize("divisor", [1, 7, 2**31])
@pytest.mark.parametrize("children", [0, 1, 5])
def test_sum_is_computed_in_float32_and_rounded_once(children, divisor):
    rng, count = np.random.default_rng(children), 5_000
    halves, floats = rng.standard_normal((2, 1 + children, count), np.float32)
    floats[0, :100] = floats[-1, 50:200] = 0  # these blocks have no tag
    halves[-1, :4] = floats[-1, -4:] = np.nan, np.inf, -np.inf, 1e-39
    own, *parts = map(packed, halves, floats)
    for start in range(0, len(own), 3_008):
        stop = min(start + 3_008, len(own))
        slots = np.full((children, 2, 3_008), np.nan, np.float32)
        for slot, part in zip(slots, parts, strict=True):
            slot[1, : stop - start] = part[start:stop]
        bfloat16.sum_slots(own, own, slots, 1, start, stop, np.float32(divisor))

    found = unpacked(own, count, count)
    assert_same_bits(found[0], rounded(sum(rounded(halves)) / np.float32(divisor)))
    assert_same_bits(found[1], sum(floats) / np.float32(divisor))


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_non_finite_value_is_found_at_every_position(value):
    finite = np.full(80, 0x3F80_7FC0, np.uint32).view(np.float32)  # the lower half looks like NaN
    assert bfloat16.is_finite(packed(finite[:40], finite[40:]))
    for position in range(len(finite)):
        values = finite.copy()
        values[position] = value
        assert not bfloat16.is_finite(packed(values[:40], values[40:]))


def test_zeros_of_both_formats_are_omitted_from_sparse_chunks_after_a_sum():
    values = np.zeros(3_000, np.float32)
    values[100] = 1
    total = packed(values, values)
    bfloat16.sum_parts(total, total, [total.copy()])
    assert len(encode_sparse(total.view(np.uint8).data)) // 64 == 2
