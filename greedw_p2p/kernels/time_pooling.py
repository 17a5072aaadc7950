"""Max-pooling over time: each filter's largest response within a text.

Texts are concatenated in one matrix with a row per word, so each text is a span of rows. A filter
of width k covers k rows, which are contiguous in memory. Its weights, stored as (filters, k *
dimension), are contiguous too. The backward pass therefore adds a few contiguous ranges, at the
positions of the maxima (:mod:`greedw_p2p.kernels.sparse_rows`).

Source: R. Collobert et al., JMLR 12 (2011).
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from greedw_p2p.kernels.arrays import Floats
from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.convolution import SparseLists
from greedw_p2p.kernels.embedding import NO_INDEX, Indices
from greedw_p2p.kernels.simd import LANES
from greedw_p2p.kernels.sparse_rows import Offsets, add_rows_at


@dataclass(frozen=True, slots=True)
class Spans:
    """Row ranges of texts: text i is [firsts[i], stops[i]). Ranges may overlap at the ends."""

    firsts: Indices
    stops: Indices

    def __len__(self) -> int:
        return len(self.firsts)


def pool_over_time_reference(
    values: Floats,
    first_row: int,
    spans: tuple[Indices, Indices],
    width: int,
    bias: Floats,
    pooled: Floats,
    argmax_rows: Indices,
) -> None:
    """Write relu(maximum over a text + bias) for each filter, and the row of the maximum.

    Ties go to the first value, and NaN counts as larger than any number. Where ReLU outputs zero,
    the row is ``NO_INDEX``.

    Args:
        values: filter responses for the rows from ``first_row`` on, shape (rows, filters).
        first_row: the row to which ``values[0]`` belongs.
        spans: start rows and exclusive end rows of the texts, shape (n,) each.
        width: filter width in rows; the last position of a text is its end minus ``width``.
        bias: shape (filters,).
        pooled: shape (n, filters).
        argmax_rows: shape (n, filters).
    """
    for text, (first, stop) in enumerate(zip(*spans, strict=True)):
        responses = values[first - first_row : stop - width + 1 - first_row]
        argmax = responses.argmax(axis=0)  # the first NaN, if there is one
        best = responses[argmax, np.arange(responses.shape[1])] + bias
        pooled[text] = np.where(best <= 0, np.float32(0), best)
        argmax_rows[text] = np.where(best <= 0, NO_INDEX, first + argmax)


def _pool_over_time(
    values: Floats,
    first_row: int,
    spans: tuple[Indices, Indices],
    width: int,
    bias: Floats,
    pooled: Floats,
    argmax_rows: Indices,
) -> None:
    zero = np.float32(0)
    firsts, stops = spans
    filters = values.shape[1]
    for text in range(firsts.shape[0]):
        best, argmax_row = pooled[text], argmax_rows[text]
        first = firsts[text]
        row = values[first - first_row]
        for column in range(filters):
            best[column] = row[column]
            argmax_row[column] = first
        for position in range(first + 1, stops[text] - width + 1):
            row = values[position - first_row]
            for column in range(filters):
                # "not <=" instead of ">", so that the first NaN becomes and stays the maximum.
                value, old = row[column], best[column]
                is_larger = old == old and not value <= old  # noqa: PLR0124
                best[column] = value if is_larger else old
                argmax_row[column] = position if is_larger else argmax_row[column]
        for column in range(filters):
            value = best[column] + bias[column]
            best[column] = zero if value <= zero else value
            argmax_row[column] = NO_INDEX if value <= zero else argmax_row[column]


pool_over_time: Final = compiled(_pool_over_time)
"""Compiled version of :func:`pool_over_time_reference`; bit-identical."""


def filter_gradient_reference(
    rows: Floats,
    gradient: Floats,
    argmax_rows: Indices,
    filters_gradient: Floats,
    bias_gradient: Floats,
) -> None:
    """Compute :func:`add_filter_gradient` with numpy only."""
    filters, filter_floats = filters_gradient.shape
    flat = rows.reshape(-1)
    for text in range(len(gradient)):
        for column in range(filters):
            argmax_row = argmax_rows[text, column]
            if argmax_row != NO_INDEX:
                first = argmax_row * rows.shape[1]
                filters_gradient[column] += (
                    gradient[text, column] * flat[first : first + filter_floats]
                )
                bias_gradient[column] += gradient[text, column]


def _add_filter_gradient(
    rows: Floats,
    gradient: Floats,
    argmax_rows: Indices,
    filters_gradient: Floats,
    bias_gradient: Floats,
    first: int,
    stop: int,
    offsets: Offsets,
    factors: Floats,
) -> None:
    filter_floats = filters_gradient.shape[1]
    row_bytes = rows.shape[1] * 4
    for column in range(first, stop):
        active = 0
        for text in range(gradient.shape[0]):
            # Skip zeros: dropout zeroes half of the gradient.
            if argmax_rows[text, column] != NO_INDEX and gradient[text, column] != 0:
                offsets[active] = argmax_rows[text, column] * row_bytes
                factors[active] = gradient[text, column]
                bias_gradient[column] += gradient[text, column]
                active += 1
        if active:
            add_rows_at(
                filters_gradient.ctypes.data + column * filter_floats * 4,
                rows.ctypes.data,
                offsets.ctypes.data,
                factors.ctypes.data,
                active,
                filter_floats,
            )


_compiled_filter_gradient: Final = compiled(_add_filter_gradient)


def add_filter_gradient(
    rows: Floats,
    gradient: Floats,
    argmax_rows: Indices,
    filters_gradient: Floats,
    bias_gradient: Floats,
    lists: SparseLists,
    filters: slice | None = None,
) -> None:
    """Add the gradients of the filters and their bias, summed over texts.

    Args:
        rows: word embeddings, shape (rows, dimension).
        gradient: gradient of the pooled output, shape (n, filters).
        argmax_rows: positions of the maxima from :func:`pool_over_time`, same shape.
        filters_gradient: shape (filters, width * dimension).
        bias_gradient: shape (filters,).
        lists: scratch memory for one list of n elements.
        filters: the filters whose gradient is accumulated; None for all.
    """
    first, stop = (0, len(bias_gradient)) if filters is None else (filters.start, filters.stop)
    assert 0 <= first <= stop <= len(bias_gradient)
    assert argmax_rows.shape == gradient.shape
    assert gradient.shape[1] == len(filters_gradient) == len(bias_gradient)
    assert rows.flags.c_contiguous
    assert filters_gradient.flags.c_contiguous
    assert lists.offsets.size >= len(gradient)
    if LANES:
        offsets, factors = lists.offsets.reshape(-1), lists.factors.reshape(-1)
        sums = filters_gradient, bias_gradient
        _compiled_filter_gradient(rows, gradient, argmax_rows, *sums, first, stop, offsets, factors)
    else:
        filter_slice = slice(first, stop)
        filter_gradient_reference(
            rows,
            gradient[:, filter_slice],
            argmax_rows[:, filter_slice],
            filters_gradient[filter_slice],
            bias_gradient[filter_slice],
        )


def row_gradient_reference(
    filters: Floats, gradient: Floats, argmax_rows: Indices, rows_gradient: Floats
) -> None:
    """Compute :func:`add_row_gradient` with numpy only."""
    filter_floats = filters.shape[1]
    flat = rows_gradient.reshape(-1)
    for text in range(len(gradient)):
        for column in range(len(filters)):
            argmax_row = argmax_rows[text, column]
            if argmax_row != NO_INDEX:
                first = argmax_row * rows_gradient.shape[1]
                flat[first : first + filter_floats] += gradient[text, column] * filters[column]


def _add_row_gradient(
    filters: Floats,
    gradient: Floats,
    argmax_rows: Indices,
    firsts: Indices,
    stops: Indices,
    rows_gradient: Floats,
    offsets: Offsets,
    factors: Floats,
    counts: Offsets,
) -> None:
    filter_floats = filters.shape[1]
    row_bytes = rows_gradient.shape[1] * 4
    capacity = offsets.shape[1]
    for text in range(gradient.shape[0]):
        first = firsts[text]
        positions = stops[text] - first
        counts[:positions] = 0
        for column in range(filters.shape[0]):
            if argmax_rows[text, column] != NO_INDEX and gradient[text, column] != 0:
                position = argmax_rows[text, column] - first
                offsets[position, counts[position]] = column * filter_floats * 4
                factors[position, counts[position]] = gradient[text, column]
                counts[position] += 1
        for position in range(positions):
            if counts[position]:
                add_rows_at(
                    rows_gradient.ctypes.data + (first + position) * row_bytes,
                    filters.ctypes.data,
                    offsets.ctypes.data + position * capacity * 4,
                    factors.ctypes.data + position * capacity * 4,
                    np.int64(counts[position]),
                    filter_floats,
                )


_compiled_row_gradient: Final = compiled(_add_row_gradient)


def add_row_gradient(
    filters: Floats,
    gradient: Floats,
    argmax_rows: Indices,
    spans: Spans,
    rows_gradient: Floats,
    lists: SparseLists,
) -> None:
    """Add the gradient of the word embeddings, shape (rows, dimension).

    The other arguments are as for :func:`add_filter_gradient`. ``lists`` needs one list for each
    row of the longest text, with one element per filter.
    """
    assert argmax_rows.shape == gradient.shape
    assert gradient.shape == (len(spans), len(filters))
    assert rows_gradient.flags.c_contiguous
    assert filters.flags.c_contiguous
    assert lists.offsets.shape[1] >= len(filters)
    if LANES:
        _compiled_row_gradient(
            filters,
            gradient,
            argmax_rows,
            spans.firsts,
            spans.stops,
            rows_gradient,
            lists.offsets,
            lists.factors,
            lists.counts,
        )
    else:
        row_gradient_reference(filters, gradient, argmax_rows, rows_gradient)
