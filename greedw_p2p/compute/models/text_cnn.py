"""TextCNN: an embedding, filters over 3, 4 and 5 words with 100 maps each, and softmax.

Each filter's output is max-pooled over the text and passed through ReLU. Training applies dropout
with probability 0.5 to these features, and limits the norm of each class's weights to 3.

Source: Y. Kim, "Convolutional Neural Networks for Sentence Classification", EMNLP 2014.

The parameters are one flat vector in backward order, ``W b | W5 b5 | W4 b4 | W3 b3 | embedding``,
where bars separate the buckets. A gradient contains only the embedding rows that its round uses.

The texts of a batch are concatenated in one matrix with a row per word, so a convolution is one
product for many texts of any lengths. A few texts at a time pass through the convolution and
pooling, so that the intermediate values stay in the L2 cache.

Each phase runs on several threads, which write disjoint texts or filters
(:mod:`greedw_p2p.kernels.thread_pool`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import as_strided

from greedw_p2p.compute.models.classifier import Classifier
from greedw_p2p.compute.models.layout import Layout, Shapes
from greedw_p2p.description.text_settings import TextSettings
from greedw_p2p.kernels.arrays import Floats, aligned_floats
from greedw_p2p.kernels.contraction import contract
from greedw_p2p.kernels.convolution import SparseLists
from greedw_p2p.kernels.dropout import Keys, drop_half
from greedw_p2p.kernels.embedding import Indices, add_to_rows, take_rows
from greedw_p2p.kernels.norm import limit_columns
from greedw_p2p.kernels.texts import PADDING
from greedw_p2p.kernels.thread_pool import PROCESS_DEFAULTS, split_range
from greedw_p2p.kernels.time_pooling import (
    Spans,
    add_filter_gradient,
    add_row_gradient,
    pool_over_time,
)
from greedw_p2p.kernels.transposition import transpose

WIDTHS: Final = (5, 4, 3)
"""Filter widths in words, in backward order."""

MAPS: Final = 100
HIDDEN: Final = len(WIDTHS) * MAPS

BORDER: Final = max(WIDTHS) - 1
"""Rows of padding on each side of a text, so that every word is seen at every filter offset.
Adjacent texts share their padding."""

NORM_MAX: Final = 3.0
"""Maximum norm of each class's weights in the output layer."""

SAMPLES_MAX: Final = 64
"""Maximum number of texts in one pass."""

_EMBEDDING: Final = "embedding"
_EMBEDDING_BOUND: Final = 0.05
_GROUP_ROWS: Final = 256
"""Number of rows that pass through a convolution and its pooling together: 100 KB of input and 100
KB of output."""

_FILTERS_PER_TASK: Final = 25
"""Filters per gradient task; a task takes a few tens of microseconds."""

_TEXTS_MIN: Final = 8
"""Minimum number of texts per thread for computing the filter gradients."""


@dataclass(frozen=True, slots=True)
class Texts:
    """A batch of texts, concatenated in ``tokens``; ``spans`` has their padded ranges.

    Two fields are needed only for gradients. ``rows`` maps each token to its row in the embedding
    gradient, or to ``NO_INDEX`` for padding. ``keys`` holds each text's dropout key.
    """

    tokens: Indices
    spans: Spans
    rows: Indices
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
        """Return the filters and the bias for each width."""
        return (self.w5, self.b5), (self.w4, self.b4), (self.w3, self.b3)


def shapes_of(settings: TextSettings) -> Shapes:
    """Return the names and shapes of the parameters.

    The output layer's weights have shape (inputs, outputs), and filters (out, words * dimension).
    The embedding has one row per token; the padding token's row stays zero.
    """
    return (
        *_shapes_without_embedding(settings),
        (_EMBEDDING, (settings.vocabulary, settings.dimension)),
    )


def buckets_of(settings: TextSettings) -> tuple[int, ...]:
    """Return the number of elements in each gradient bucket."""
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
    """TextCNN with scratch memory for batches of up to ``samples_max`` texts.

    Initial filters and weights are uniform within +/- 1 / sqrt(inputs), as in PyTorch, and the
    embedding within +/- ``_EMBEDDING_BOUND``.
    """

    def __init__(
        self,
        settings: TextSettings,
        samples_max: int = SAMPLES_MAX,
        init_embedding: Callable[[Floats], None] | None = None,
    ) -> None:
        """Allocate the model; ``init_embedding`` may load pretrained word vectors."""
        dimension = settings.dimension
        shapes = _gradient_shapes(settings)
        bounds = {f"w{width}": (width * dimension) ** -0.5 for width in WIDTHS}
        super().__init__(
            Layout(shapes_of(settings)),
            buckets_of(settings),
            # W is overwritten, but the padding after it is not, so it must be zeroed too.
            accumulated=tuple(name for name, _ in shapes),
            bounds=bounds | {"w": HIDDEN**-0.5, _EMBEDDING: _EMBEDDING_BOUND},
            samples_max=samples_max,
            gradient_layout=Layout(shapes),
        )
        self._init_embedding = init_embedding
        longest = settings.longest + 2 * BORDER
        rows_max = samples_max * (settings.longest + BORDER) + BORDER
        self._rows = aligned_floats(rows_max, dimension)
        # Each group of texts has its own padding rows, because different threads add to them.
        self._rows_gradient = aligned_floats(rows_max + samples_max * BORDER, dimension)
        self._windows = [_windows(self._rows, width) for width in WIDTHS]
        self._packed = [aligned_floats(1, width * dimension, MAPS) for width in WIDTHS]
        self._pooled = aligned_floats(len(WIDTHS), samples_max, MAPS)
        self._argmax_rows = np.zeros((len(WIDTHS), samples_max, MAPS), np.int32)
        self._hidden = aligned_floats(samples_max, HIDDEN)
        self._thread_pool = PROCESS_DEFAULTS.thread_pool
        threads = self._thread_pool.threads
        self._values = aligned_floats(threads, 1, 1, max(_GROUP_ROWS, longest), MAPS)
        self._lists = [
            SparseLists.allocate(longest, max(MAPS, samples_max)) for _ in range(threads)
        ]

    def initial_parameters(self, seed: int, parameters: Floats) -> None:
        """Initialize uniformly, except for the biases and the padding row, which are zero."""
        super().initial_parameters(seed, parameters)
        embedding = self._layout.views(parameters)[-1]
        if self._init_embedding is not None:
            self._init_embedding(embedding)
        embedding[PADDING] = 0

    def constrain(self, parameters: Floats) -> None:
        """Clip the norm of each class's weights in the output layer to ``NORM_MAX``."""
        limit_columns(self._layout.views(parameters)[0], NORM_MAX)

    def _forward(self, weights: list[Floats], inputs: Texts, *, training: bool) -> Floats:
        """Return the pooled features, shape (n, 300)."""
        params, spans = TextCnnArrays(*weights), inputs.spans
        assert params.embedding is not None
        assert 1 <= len(spans) <= self.samples_max
        assert len(inputs.tokens) <= len(self._rows)
        self._prepare(params, params.embedding, inputs.tokens)
        groups = _groups(spans)

        def convolve(thread_index: int, number: int) -> None:
            group, width_index = divmod(number, len(WIDTHS))
            self._convolve(
                groups[group],
                width_index,
                params.filters()[width_index][1],
                spans,
                self._values[thread_index],
            )

        self._thread_pool.run(len(groups) * len(WIDTHS), convolve)
        hidden = self._hidden[: len(spans)]
        by_width = hidden.reshape(len(spans), len(WIDTHS), MAPS)
        by_width[...] = self._pooled[:, : len(spans)].transpose(1, 0, 2)
        if training:
            drop_half(hidden, inputs.keys)
        return hidden

    def _prepare(self, weights: TextCnnArrays, embedding: Floats, tokens: Indices) -> None:
        """Look up the word embeddings, and transpose the filters for the matrix product."""
        take_rows(embedding, tokens, self._rows[: len(tokens)])
        for (filters, _), packed in zip(weights.filters(), self._packed, strict=True):
            transpose(filters, packed[0])

    def _convolve(
        self, group: slice, width_index: int, bias: Floats, spans: Spans, scratch: Floats
    ) -> None:
        """Run a group of texts through the filters of one width and the pooling."""
        firsts, stops, width = spans.firsts[group], spans.stops[group], WIDTHS[width_index]
        first = int(firsts[0])
        positions = int(stops[-1]) - first - width + 1
        values = scratch[:, :, :positions]
        contract(
            self._windows[width_index][:, :, first : first + positions],
            self._packed[width_index],
            values,
        )
        pool_over_time(
            values[0, 0],
            first,
            (firsts, stops),
            width,
            bias,
            self._pooled[width_index, group],
            self._argmax_rows[width_index, group],
        )

    def _backward(
        self,
        weights: list[Floats],
        inputs: Texts,
        gradient: Floats,
        sums: list[Floats],
        ready: Callable[[int], None],
        *,
        accumulate: bool,
    ) -> None:
        del accumulate  # the remaining gradients always accumulate
        params, grads, count = TextCnnArrays(*weights), TextCnnArrays(*sums), len(inputs.spans)
        rows = self._rows[: len(inputs.tokens)]
        drop_half(gradient, inputs.keys)
        pooled_gradient = self._pooled[:, :count]
        pooled_gradient[...] = gradient.reshape(count, len(WIDTHS), MAPS).transpose(1, 0, 2)
        parts = split_range(MAPS, -(-MAPS // _FILTERS_PER_TASK))

        def write_filters(thread_index: int, number: int) -> None:
            width_index, part = divmod(number, len(parts))
            sums, argmax_rows = grads.filters()[width_index], self._argmax_rows[width_index, :count]
            lists = self._lists[thread_index]
            add_filter_gradient(
                rows, pooled_gradient[width_index], argmax_rows, *sums, lists, parts[part]
            )

        def on_done(number: int) -> None:
            width_index, part = divmod(number, len(parts))
            if part == len(parts) - 1:
                ready(1 + width_index)

        threads_max = -(-count // _TEXTS_MIN)
        self._thread_pool.run(len(WIDTHS) * len(parts), write_filters, on_done, threads_max)
        if grads.embedding is not None:
            self._words_backward(params, inputs, pooled_gradient, grads.embedding)
            ready(1 + len(WIDTHS))

    def _words_backward(
        self, weights: TextCnnArrays, inputs: Texts, gradient: Floats, sums: Floats
    ) -> None:
        """Add the word embeddings' gradient, given the gradient of the pooled output."""
        spans, groups = inputs.spans, _groups(inputs.spans)
        row_ranges = [slice(int(spans.firsts[g][0]), int(spans.stops[g][-1])) for g in groups]

        def write_rows(thread_index: int, number: int) -> None:
            group, own = (
                groups[number],
                Spans(spans.firsts[groups[number]], spans.stops[groups[number]]),
            )
            rows_gradient = self._rows_gradient[BORDER * number :]
            rows_gradient[row_ranges[number]] = 0
            for width_index, (filters, _) in enumerate(weights.filters()):
                add_row_gradient(
                    filters,
                    gradient[width_index, group],
                    self._argmax_rows[width_index, group],
                    own,
                    rows_gradient,
                    self._lists[thread_index],
                )

        self._thread_pool.run(len(groups), write_rows)
        for number, row_range in enumerate(row_ranges):
            add_to_rows(
                self._rows_gradient[BORDER * number :][row_range], inputs.rows[row_range], sums
            )


def _groups(spans: Spans) -> list[slice]:
    """Split a batch into groups of texts that are convolved together."""
    groups, first = list[slice](), 0
    firsts, stops = spans.firsts.tolist(), spans.stops.tolist()
    for text in range(1, len(spans)):
        if stops[text] - firsts[first] > _GROUP_ROWS:
            groups.append(slice(first, text))
            first = text
    return [*groups, slice(first, len(spans))]


def _windows(rows: Floats, width: int) -> Floats:
    """View rows as filter windows, shape (1, 1, positions, 1, width * dimension)."""
    row_bytes, step_bytes = rows.strides
    shape = (1, 1, len(rows) - width + 1, 1, width * rows.shape[1])
    return as_strided(rows, shape, (0, 0, row_bytes, 0, step_bytes))
