"""TextCNN: an embedding, filters over 3, 4 and 5 words with 100 maps each, and softmax.

Each filter's answer is the largest over the text, through ReLU. While the model trains, half of
those are dropped; each class's weights are kept within a norm of 3.

Source: Y. Kim, "Convolutional Neural Networks for Sentence Classification", EMNLP 2014.

Memory is one flat vector in the order of backward, ``W b | W5 b5 | W4 b4 | W3 b3 | embedding`` with
a bar between buckets. A gradient has of the embedding only the rows that its round touches.

The texts of a batch stand in one matrix, a row for each word, and are neighbours: so a convolution
is one product for many texts, whatever their lengths. A few texts at a time go through it and the
pooling, so that what lies between stays in the second cache.

Threads share the work of a phase: each writes the values of other texts or filters than the others
(:mod:`greedw_p2p.kernels.team`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import as_strided

from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.contraction import contract
from greedw_p2p.kernels.convolution import Lists
from greedw_p2p.kernels.dropout import Keys, drop_half
from greedw_p2p.kernels.embedding import Numbers, add_to_rows, take_rows
from greedw_p2p.kernels.norm import limit_columns
from greedw_p2p.kernels.over_time import (
    Spans,
    add_filter_gradient,
    add_row_gradient,
    pool_over_time,
)
from greedw_p2p.kernels.team import HERE, cut
from greedw_p2p.kernels.texts import PADDING
from greedw_p2p.kernels.transposition import transpose
from greedw_p2p.models.classifier import Classifier
from greedw_p2p.models.layout import Layout, Shapes
from greedw_p2p.models.text_settings import TextSettings

WIDTHS: Final = (5, 4, 3)
"""Words that a filter sees, in the order of backward."""

MAPS: Final = 100
HIDDEN: Final = len(WIDTHS) * MAPS

BORDER: Final = max(WIDTHS) - 1
"""Rows of padding on both sides of a text, so that filters see each word in each of their places.
Neighbours share them."""

NORM_MAX: Final = 3.0
"""Of the last layer's weights of each class."""

SAMPLES_MAX: Final = 64
"""Texts that go through the model at once."""

_EMBEDDING: Final = "embedding"
_EMBEDDING_BOUND: Final = 0.05
_GROUP_ROWS: Final = 256
"""Rows that go through a convolution and its pooling together: 100 KB before, 100 KB after."""

_FILTERS_AT_ONCE: Final = 25
"""Whose gradients are one task: some tens of microseconds."""

_TEXTS_MIN: Final = 8
"""Whose part of all filters' gradients is worth a thread."""


@dataclass(frozen=True, slots=True)
class Texts:
    """A batch: ``tokens`` has the texts one after the other, each with its borders in ``spans``.

    For a gradient ``rows`` has the row of the gradient's embedding for each token, ``NOWHERE`` for
    padding, and ``keys`` what decides about each text's dropout.
    """

    tokens: Numbers
    spans: Spans
    rows: Numbers
    keys: Keys


@dataclass(frozen=True, slots=True)
class TextCnnArrays:
    """The model's arrays as views of a flat vector, in the shapes of :func:`shapes_of`."""

    w: Floats
    b: Floats
    w5: Floats
    b5: Floats
    w4: Floats
    b4: Floats
    w3: Floats
    b3: Floats
    embedding: Floats | None = None

    def filters(self) -> tuple[tuple[Floats, Floats], ...]:
        """Return filters and bias of each width."""
        return (self.w5, self.b5), (self.w4, self.b4), (self.w3, self.b3)


def shapes_of(settings: TextSettings) -> Shapes:
    """Return names and shapes of the parameters.

    The last layer's weights are (inputs, outputs), filters (out, words * dimension), and the
    embedding has a row for each token; that of padding stays zero.
    """
    return (
        *_shapes_without_embedding(settings),
        (_EMBEDDING, (settings.vocabulary, settings.dimension)),
    )


def buckets_of(settings: TextSettings) -> tuple[int, ...]:
    """Return the elements of each bucket of a gradient."""
    shapes = _gradient_shapes(settings)
    pairs = [Layout(shapes[first : first + 2]).elements for first in range(0, len(shapes), 2)]
    return tuple(pairs)


def _gradient_shapes(settings: TextSettings) -> Shapes:
    shapes = _shapes_without_embedding(settings)
    if not settings.touched:
        return shapes
    return (*shapes, (_EMBEDDING, (settings.touched, settings.dimension)))


def _shapes_without_embedding(settings: TextSettings) -> Shapes:
    shapes: list[tuple[str, tuple[int, ...]]] = [
        ("w", (HIDDEN, settings.classes)),
        ("b", (settings.classes,)),
    ]
    for width in WIDTHS:
        shapes += [(f"w{width}", (MAPS, width * settings.dimension)), (f"b{width}", (MAPS,))]
    return tuple(shapes)


class TextCnn(Classifier[Texts]):
    """TextCNN with scratch memory for batches of up to ``samples_max``.

    Initial filters and weights are within 1 / sqrt(inputs), as PyTorch's, the embedding within
    0.25, as Kim's.
    """

    def __init__(
        self,
        settings: TextSettings,
        samples_max: int = SAMPLES_MAX,
        begin: Callable[[Floats], None] | None = None,
    ) -> None:
        """Allocate it; ``begin`` may write better vectors over the embedding's random ones."""
        dimension = settings.dimension
        shapes = _gradient_shapes(settings)
        bounds = {f"w{width}": (width * dimension) ** -0.5 for width in WIDTHS}
        super().__init__(
            Layout(shapes_of(settings)),
            buckets_of(settings),
            # W is overwritten, but the gap behind it is not.
            added_to=tuple(name for name, _ in shapes),
            bounds=bounds | {"w": HIDDEN**-0.5, _EMBEDDING: _EMBEDDING_BOUND},
            samples_max=samples_max,
            gradient_layout=Layout(shapes),
        )
        self._begin = begin
        longest = settings.longest + 2 * BORDER
        rows_max = samples_max * (settings.longest + BORDER) + BORDER
        self._rows = aligned_floats(rows_max, dimension)
        # Groups of texts have their own borders here: their threads add to them.
        self._rows_gradient = aligned_floats(rows_max + samples_max * BORDER, dimension)
        self._windows = [_windows(self._rows, width) for width in WIDTHS]
        self._packed = [aligned_floats(1, width * dimension, MAPS) for width in WIDTHS]
        self._pooled = aligned_floats(len(WIDTHS), samples_max, MAPS)
        self._places = np.zeros((len(WIDTHS), samples_max, MAPS), np.int32)
        self._hidden = aligned_floats(samples_max, HIDDEN)
        self._team = HERE.team
        threads = self._team.threads
        self._values = aligned_floats(threads, 1, 1, max(_GROUP_ROWS, longest), MAPS)
        self._lists = [Lists.of(longest, max(MAPS, samples_max)) for _ in range(threads)]

    def initial_parameters(self, seed: int, parameters: Floats) -> None:
        """Fill with uniform numbers, but for biases and the row of padding."""
        super().initial_parameters(seed, parameters)
        embedding = self._layout.views(parameters)[-1]
        if self._begin is not None:
            self._begin(embedding)
        embedding[PADDING] = 0

    def constrain(self, parameters: Floats) -> None:
        """Scale the last layer's weights of each class down to a norm of 3."""
        limit_columns(self._layout.views(parameters)[0], NORM_MAX)

    def _forward(
        self,
        weights: list[Floats],
        inputs: Texts,
        needs: Callable[[int], None],
        *,
        trains: bool,
    ) -> Floats:
        """Return what the filters found, shape (n, 300)."""
        for bucket in range(len(self._buckets)):
            needs(bucket)  # filters and vectors are used from the first word on
        own, spans = TextCnnArrays(*weights), inputs.spans
        assert own.embedding is not None
        assert 1 <= len(spans) <= self.samples_max
        assert len(inputs.tokens) <= len(self._rows)
        self._prepare(own, own.embedding, inputs.tokens)
        groups = _groups(spans)

        def convolve(who: int, number: int) -> None:
            group, kind = divmod(number, len(WIDTHS))
            self._convolve(groups[group], kind, own.filters()[kind][1], spans, self._values[who])

        self._team.each(len(groups) * len(WIDTHS), convolve)
        hidden = self._hidden[: len(spans)]
        by_width = hidden.reshape(len(spans), len(WIDTHS), MAPS)
        by_width[...] = self._pooled[:, : len(spans)].transpose(1, 0, 2)
        if trains:
            drop_half(hidden, inputs.keys)
        return hidden

    def _prepare(self, weights: TextCnnArrays, embedding: Floats, tokens: Numbers) -> None:
        """Look up the words' vectors, and bring the filters into the order of a product."""
        take_rows(embedding, tokens, self._rows[: len(tokens)])
        for (filters, _), packed in zip(weights.filters(), self._packed, strict=True):
            transpose(filters, packed[0])

    def _convolve(
        self, group: slice, kind: int, bias: Floats, spans: Spans, scratch: Floats
    ) -> None:
        """Take some texts through the filters of one width, and through the pooling."""
        firsts, stops, width = spans.firsts[group], spans.stops[group], WIDTHS[kind]
        first = int(firsts[0])
        places = int(stops[-1]) - first - width + 1
        values = scratch[:, :, :places]
        contract(self._windows[kind][:, :, first : first + places], self._packed[kind], values)
        pool_over_time(
            values[0, 0],
            first,
            (firsts, stops),
            width,
            bias,
            self._pooled[kind, group],
            self._places[kind, group],
        )

    def _backward(
        self,
        weights: list[Floats],
        inputs: Texts,
        gradient: Floats,
        sums: list[Floats],
        ready: Callable[[int], None],
        *,
        adds: bool,
    ) -> None:
        del adds  # all sums from here on are added to
        own, own_sums, count = TextCnnArrays(*weights), TextCnnArrays(*sums), len(inputs.spans)
        rows = self._rows[: len(inputs.tokens)]
        drop_half(gradient, inputs.keys)
        pooled_gradient = self._pooled[:, :count]
        pooled_gradient[...] = gradient.reshape(count, len(WIDTHS), MAPS).transpose(1, 0, 2)
        parts = cut(MAPS, -(-MAPS // _FILTERS_AT_ONCE))

        def write_filters(who: int, number: int) -> None:
            kind, part = divmod(number, len(parts))
            sums, places = own_sums.filters()[kind], self._places[kind, :count]
            lists = self._lists[who]
            add_filter_gradient(rows, pooled_gradient[kind], places, *sums, lists, parts[part])

        def told(number: int) -> None:
            kind, part = divmod(number, len(parts))
            if part == len(parts) - 1:
                ready(1 + kind)

        most = -(-count // _TEXTS_MIN)
        self._team.each(len(WIDTHS) * len(parts), write_filters, told, most)
        if own_sums.embedding is not None:
            self._words_backward(own, inputs, pooled_gradient, own_sums.embedding)
            ready(1 + len(WIDTHS))

    def _words_backward(
        self, weights: TextCnnArrays, inputs: Texts, gradient: Floats, sums: Floats
    ) -> None:
        """Add the gradient of the words' vectors; ``gradient`` is that of the pooled output."""
        spans, groups = inputs.spans, _groups(inputs.spans)
        places = [slice(int(spans.firsts[g][0]), int(spans.stops[g][-1])) for g in groups]

        def write_rows(who: int, number: int) -> None:
            group, own = (
                groups[number],
                Spans(spans.firsts[groups[number]], spans.stops[groups[number]]),
            )
            rows_gradient = self._rows_gradient[BORDER * number :]
            rows_gradient[places[number]] = 0
            for kind, (filters, _) in enumerate(weights.filters()):
                add_row_gradient(
                    filters,
                    gradient[kind, group],
                    self._places[kind, group],
                    own,
                    rows_gradient,
                    self._lists[who],
                )

        self._team.each(len(groups), write_rows)
        for number, place in enumerate(places):
            add_to_rows(self._rows_gradient[BORDER * number :][place], inputs.rows[place], sums)


def _groups(spans: Spans) -> list[slice]:
    """Cut a batch into runs of texts that go through a convolution together."""
    groups, first = list[slice](), 0
    firsts, stops = spans.firsts.tolist(), spans.stops.tolist()
    for text in range(1, len(spans)):
        if stops[text] - firsts[first] > _GROUP_ROWS:
            groups.append(slice(first, text))
            first = text
    return [*groups, slice(first, len(spans))]


def _windows(rows: Floats, width: int) -> Floats:
    """View rows as what filters see, from each: shape (1, 1, places, 1, width * dimension)."""
    row_bytes, step_bytes = rows.strides
    shape = (1, 1, len(rows) - width + 1, 1, width * rows.shape[1])
    return as_strided(rows, shape, (0, 0, row_bytes, 0, step_bytes))
