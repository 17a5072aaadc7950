"""Packing of variable-length texts into one token sequence, and counts of distinct tokens."""

from typing import Final

import numpy as np

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.embedding import NO_INDEX, Indices
from greedw_p2p.kernels.pixels import Order

PADDING: Final = 0
"""The padding token that surrounds each text."""


def pack_reference(
    tokens: Indices,
    starts: Order,
    order: Order,
    border: int,
    packed: Indices,
    firsts: Indices,
    stops: Indices,
) -> int:
    """Concatenate texts, with padding before, between and after them.

    Args:
        tokens: tokens of all texts; text i is [starts[i], starts[i + 1]).
        starts: shape (texts + 1,).
        order: indices of the texts to write, shape (n,).
        border: number of padding tokens; adjacent texts share their padding.
        packed: output tokens.
        firsts: output start of each text in ``packed``, including its padding; shape (n,).
        stops: output exclusive end of each text, including its padding.

    Returns:
        The number of tokens written.
    """
    packed[:border] = PADDING
    position = border
    for number, text in enumerate(order):
        words = tokens[starts[text] : starts[text + 1]]
        firsts[number] = position - border
        packed[position : position + len(words)] = words
        position += len(words)
        packed[position : position + border] = PADDING
        position += border
        stops[number] = position
    return position


def _pack(
    tokens: Indices,
    starts: Order,
    order: Order,
    border: int,
    packed: Indices,
    firsts: Indices,
    stops: Indices,
) -> int:
    for position in range(border):
        packed[position] = PADDING
    position = border
    for number in range(order.shape[0]):
        firsts[number] = position - border
        for source in range(starts[order[number]], starts[order[number] + 1]):
            packed[position] = tokens[source]
            position += 1
        for _ in range(border):
            packed[position] = PADDING
            position += 1
        stops[number] = position
    return position


pack: Final = compiled(_pack)
"""Compiled version of :func:`pack_reference`, with identical results."""


def find_rows_reference(row_of: Indices, tokens: Indices, rows: Indices) -> int:
    """Write row_of[tokens] to ``rows``, and return the number of mapping errors.

    An error is a word without a row, or a padding token with one.
    """
    rows[...] = row_of[tokens]
    return int(((rows == NO_INDEX) != (tokens == PADDING)).sum())


def _find_rows(row_of: Indices, tokens: Indices, rows: Indices) -> int:
    errors = 0
    for position in range(tokens.shape[0]):
        rows[position] = row_of[tokens[position]]
        if (rows[position] == NO_INDEX) != (tokens[position] == PADDING):
            errors += 1
    return errors


find_rows: Final = compiled(_find_rows)
"""Compiled version of :func:`find_rows_reference`, with identical results."""


def max_distinct_reference(
    tokens: Indices, starts: Order, order: Order, batch: int, seen: Order
) -> int:
    """Return the maximum number of distinct tokens in any batch of an epoch.

    Args:
        tokens: tokens of all texts, as for :func:`pack_reference`.
        starts: shape (texts + 1,).
        order: the epoch's permutation of the texts.
        batch: texts per batch; the last batch may have fewer.
        seen: scratch memory with one element per token of the vocabulary.
    """
    del seen
    largest = 0
    for first in range(0, len(order), batch):
        texts = [tokens[starts[text] : starts[text + 1]] for text in order[first : first + batch]]
        largest = max(largest, len(np.unique(np.concatenate(texts))))
    return largest


def _max_distinct(tokens: Indices, starts: Order, order: Order, batch: int, seen: Order) -> int:
    largest = 0
    seen[:] = -1
    for first in range(0, order.shape[0], batch):
        distinct = 0
        for number in range(first, min(first + batch, order.shape[0])):
            for position in range(starts[order[number]], starts[order[number] + 1]):
                if seen[tokens[position]] != first:
                    seen[tokens[position]] = first
                    distinct += 1
        largest = max(largest, distinct)
    return largest


max_distinct: Final = compiled(_max_distinct)
"""Compiled version of :func:`max_distinct_reference`, with identical results."""
