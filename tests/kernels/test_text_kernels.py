"""Compiled text kernels compared with their reference implementations."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.kernels.arrays import aligned_floats
from greedw_p2p.kernels.convolution import SparseLists
from greedw_p2p.kernels.dropout import drop_half, drop_half_reference, sample_keys
from greedw_p2p.kernels.embedding import (
    NO_INDEX,
    add_to_rows,
    add_to_rows_reference,
    take_rows,
    take_rows_reference,
)
from greedw_p2p.kernels.norm import limit_columns, limit_columns_reference
from greedw_p2p.kernels.texts import (
    PADDING,
    find_rows,
    find_rows_reference,
    max_distinct,
    max_distinct_reference,
    pack,
    pack_reference,
)
from greedw_p2p.kernels.time_pooling import (
    Spans,
    add_filter_gradient,
    add_row_gradient,
    filter_gradient_reference,
    pool_over_time,
    pool_over_time_reference,
    row_gradient_reference,
)


@given(
    lengths=st.lists(st.integers(1, 6), min_size=1, max_size=12),
    border=st.integers(0, 3),
    batch=st.integers(1, 5),
    seed=st.integers(0, 99),
)
@settings(deadline=None, max_examples=40)
def test_packing_and_distinct_word_count_match_reference(
    lengths: list[int], border: int, batch: int, seed: int
) -> None:
    rng = np.random.default_rng(seed)
    starts = np.cumsum([0, *lengths])
    tokens = rng.integers(1, 9, sum(lengths), dtype=np.int32)
    order = rng.permutation(len(lengths))
    found, expected = (
        (np.zeros(999, np.int32), *np.zeros((2, len(order)), np.int32)) for _ in "ab"
    )
    count = pack(tokens, starts, order, border, *found)
    assert count == pack_reference(tokens, starts, order, border, *expected)
    assert all((one == other).all() for one, other in zip(found, expected, strict=True))
    firsts, stops = found[1:]
    assert (firsts[1:] == stops[:-1] - border).all()
    seen = np.empty(9, np.int64)
    assert max_distinct(tokens, starts, order, batch, seen) == max_distinct_reference(
        tokens, starts, order, batch, seen
    )


def test_row_lookup_and_missing_word_count_match_reference() -> None:
    row_of = np.array([NO_INDEX, 2, NO_INDEX, 0], np.int32)
    tokens = np.array([PADDING, 3, 1, 2, PADDING, 2], np.int32)
    found, expected = np.empty((2, 6), np.int32)
    assert find_rows(row_of, tokens, found) == find_rows_reference(row_of, tokens, expected) == 2
    assert found.tolist() == expected.tolist() == [NO_INDEX, 0, 2, NO_INDEX, NO_INDEX, NO_INDEX]


@pytest.mark.parametrize("units", [1, 63, 64, 65, 300])
def test_dropout_is_bit_identical_to_reference_and_drops_half(units: int) -> None:
    found, expected = np.ones((2, 500, units), np.float32)
    keys = sample_keys(7, 3, np.arange(500))
    drop_half(found, keys)
    drop_half_reference(expected, keys)
    assert (found == expected).all()
    assert set(found.ravel().tolist()) == {0, 2}
    assert abs(float(found.mean()) - 1) < 4 / (500 * units) ** 0.5


def test_dropout_mask_depends_only_on_seed_round_and_sample() -> None:
    samples = np.array([5, 9, 2])
    keys = sample_keys(1, 2, samples)
    assert (sample_keys(1, 2, samples[::-1]) == keys[::-1]).all()
    others = [
        sample_keys(2, 2, samples),
        sample_keys(1, 3, samples),
        sample_keys(1, 2, samples + 1),
    ]
    assert len({int(key) for part in (keys, *others) for key in part}) == 12
    # This value must never change: jobs resumed after an upgrade must use the same masks.
    assert int(sample_keys(1, 2, np.array([3]))[0]) == 15020427595393229491


def test_row_gather_and_scatter_add_match_reference() -> None:
    rng = np.random.default_rng(1)
    table, numbers = rng.random((9, 5), np.float32), rng.integers(-1, 9, 40, dtype=np.int32)
    values = np.zeros((2, 40, 5), np.float32)
    there = np.maximum(numbers, 0)
    take_rows(table, there, values[0])
    take_rows_reference(table, there, values[1])
    assert (values[0] == values[1]).all()
    sums = np.zeros((2, 9, 5), np.float32)
    add_to_rows(values[0], numbers, sums[0])
    add_to_rows_reference(values[0], numbers, sums[1])
    assert (sums[0] == sums[1]).all()
    assert (numbers == NO_INDEX).any()


def test_column_norm_limit_matches_reference() -> None:
    found = np.random.default_rng(1).standard_normal((30, 7)).astype(np.float32)
    expected = found.copy()
    limit_columns(found, 5.5)
    limit_columns_reference(expected, 5.5)
    assert (found == expected).all()


@pytest.mark.parametrize("dimension", [3, 100])
def test_pooling_forward_and_backward_match_reference(dimension: int) -> None:
    rng, width, filters = np.random.default_rng(2), 3, 20
    spans = Spans(np.array([4, 9, 20], np.int32), np.array([12, 20, 31], np.int32))
    values = rng.standard_normal((27, filters)).astype(np.float32)
    values[7, 3] = np.nan
    values[8:10] = values[7]  # a tie: the first value is selected
    bias = rng.standard_normal(filters).astype(np.float32) - 1
    pooled, places = np.zeros((2, 3, filters), np.float32), np.zeros((2, 3, filters), np.int32)
    ends = spans.firsts, spans.stops
    pool_over_time(values, 4, ends, width, bias, pooled[0], places[0])
    pool_over_time_reference(values, 4, ends, width, bias, pooled[1], places[1])
    np.testing.assert_array_equal(pooled[0], pooled[1])
    assert (places[0] == places[1]).all()
    assert (places[0] == NO_INDEX).any()
    assert np.isnan(pooled[0]).any()

    rows, weights = aligned_floats(31, dimension), aligned_floats(filters, width * dimension)
    rows[...], weights[...] = rng.random(rows.shape), rng.random(weights.shape)
    gradient = rng.standard_normal((3, filters)).astype(np.float32)
    lists = SparseLists.allocate(11, filters)
    sums, biases = np.ones((2, *weights.shape), np.float32), np.ones((2, filters), np.float32)
    add_filter_gradient(rows, gradient, places[0], sums[0], biases[0], lists)
    filter_gradient_reference(rows, gradient, places[0], sums[1], biases[1])
    np.testing.assert_allclose(sums[0], sums[1], atol=1e-5)
    np.testing.assert_allclose(biases[0], biases[1], atol=1e-5)
    back = np.ones((2, *rows.shape), np.float32)
    add_row_gradient(weights, gradient, places[0], spans, back[0], lists)
    row_gradient_reference(weights, gradient, places[0], back[1])
    np.testing.assert_allclose(back[0], back[1], atol=1e-5)
