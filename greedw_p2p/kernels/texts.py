"""Packing of variable-length texts into one token sequence, and counts of distinct tokens."""

from typing import Final

import numpy as np

from greedw_p2p.kernels.compiled import compiled
from greedw_p2p.kernels.embedding import NOWHERE, Numbers
from greedw_p2p.kernels.pixels import Order

PADDING: Final = 0
"""The padding token that surrounds each text."""


def pack_reference(
    tokens: Numbers,
    starts: Order,
    order: Order,
    border: int,
    packed: Numbers,
    firsts: Numbers,
    stops: Numbers,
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
    place = border
    for number, text in enumerate(order):
        words = tokens[starts[text] : starts[text + 1]]
        firsts[number] = place - border
        packed[place : place + len(words)] = words
        place += len(words)
        packed[place : place + border] = PADDING
        place += border
        stops[number] = place
    return place


def _pack(
    tokens: Numbers,
    starts: Order,
    order: Order,
    border: int,
    packed: Numbers,
    firsts: Numbers,
    stops: Numbers,
) -> int:
    for place in range(border):
        packed[place] = PADDING
    place = border
    for number in range(order.shape[0]):
        firsts[number] = place - border
        for source in range(starts[order[number]], starts[order[number] + 1]):
            packed[place] = tokens[source]
            place += 1
        for _ in range(border):
            packed[place] = PADDING
            place += 1
        stops[number] = place
    return place


pack: Final = compiled(_pack)
"""Compiled version of :func:`pack_reference`, with identical results."""


def find_rows_reference(row_of: Numbers, tokens: Numbers, rows: Numbers) -> int:
    """Write row_of[tokens] to ``rows``, and return the number of mapping errors.

    An error is a word without a row, or a padding token with one.
    """
    rows[...] = row_of[tokens]
    return int(((rows == NOWHERE) != (tokens == PADDING)).sum())


def _find_rows(row_of: Numbers, tokens: Numbers, rows: Numbers) -> int:
    missing = 0
    for place in range(tokens.shape[0]):
        rows[place] = row_of[tokens[place]]
        if (rows[place] == NOWHERE) != (tokens[place] == PADDING):
            missing += 1
    return missing


find_rows: Final = compiled(_find_rows)
"""Compiled version of :func:`find_rows_reference`, with identical results."""


def most_distinct_reference(
    tokens: Numbers, starts: Order, order: Order, batch: int, seen: Order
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
    most = 0
    for first in range(0, len(order), batch):
        texts = [tokens[starts[text] : starts[text + 1]] for text in order[first : first + batch]]
        most = max(most, len(np.unique(np.concatenate(texts))))
    return most


def _most_distinct(tokens: Numbers, starts: Order, order: Order, batch: int, seen: Order) -> int:
    most = 0
    seen[:] = -1
    for first in range(0, order.shape[0], batch):
        distinct = 0
        for number in range(first, min(first + batch, order.shape[0])):
            for place in range(starts[order[number]], starts[order[number] + 1]):
                if seen[tokens[place]] != first:
                    seen[tokens[place]] = first
                    distinct += 1
        most = max(most, distinct)
    return most


most_distinct: Final = compiled(_most_distinct)
"""Compiled version of :func:`most_distinct_reference`, with identical results."""
